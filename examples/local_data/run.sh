#!/bin/sh
# Counts the long reads in the FASTQ files that each host has in FOLDER, and moves none of them. The hosts need seqtk.
set -eu
folder=${1:?usage: run.sh /ABSOLUTE/FOLDER [NUMBER_OF_HOSTS]}
hosts=${2:-$(flockwork nodes -o id | wc -l)}
cd "$(dirname "$0")"
# Each line begins with the name of its node. Size and time change the row of a changed file, and so its cache key.
files=$(flockwork run --each-node -- find "$folder" -name '*.fq' -printf '%p\t%s\t%T@\n')
# That command fails if a member is down, but the cluster forgets a host after a day.
listed=$(flockwork ps last -o id | wc -l)
if [ "$listed" -ne "$hosts" ]; then
    echo "run.sh: $listed of $hosts hosts have listed their files" >&2
    exit 1
fi
{
    printf 'node\tfile\tsize\tchanged\n'
    printf '%s\n' "$files" | sort
} >files.tsv
flockwork submit -f flow.toml --cache --wait >/dev/null
flockwork logs last
