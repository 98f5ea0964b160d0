#!/bin/sh
# Runs train.py for each row of params.csv on any node, and prints the results as CSV.
# Add a row and run this again: with --cache, only the new row runs.
cd "$(dirname "$0")" || exit
sweep=$(flockwork submit --name sweep --table params.csv --in train.py --out result.json --cache --wait \
    -- python3 train.py '{lr}' '{steps}')
code=$?
# The results also show the rows that have failed.
[ -z "$sweep" ] || flockwork results "$sweep" || exit
exit $code
