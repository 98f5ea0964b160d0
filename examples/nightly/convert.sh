#!/bin/sh
# Usage: convert.sh FOLDER
# Unpacks each FOLDER/NAME.gz that has no FOLDER/converted/NAME yet, on all nodes. Put your converter in place of gunzip.
# As a job, this script holds one slot, so the cluster needs at least two.
set -eu
cd "$1"
new=$(for file in *.gz; do [ ! -f "$file" ] || [ -e "converted/${file%.gz}" ] || printf '%s\n' "$file"; done)
[ -n "$new" ] || exit 0
# A task names its output only after a success, so the next night tries a failed file again.
code=0
# shellcheck disable=SC2016 # the shell of the task expands the arguments
array=$(printf '%s\n' "$new" | flockwork submit -a - --name 'convert {}' --in '{}' --out '{#stem}' --wait \
    -- sh -c 'gunzip -c "./$1" > .part && mv .part "./$2"' sh '{}' '{#stem}') || code=$?
# There is nothing to fetch if all tasks have failed.
flockwork fetch "$array" --to converted || [ $code != 0 ]
exit $code
