#!/usr/bin/env bash
# The header of a script, and the values of its options.
# shellcheck disable=SC2016 # the jobs expand the variables
name() {
    printf '%s\n' '#!/bin/sh' "$@" 'echo "[$SLURM_JOB_NAME]"' >job
    if sbatch -W -o out job >/dev/null 2>&1; then cat out; else echo refused; fi
}
name '  # a comment' '' '#SBATCH -J after-comment'
name '#SBATCH--job-name=close'
name ' #SBATCH -J indented' '# SBATCH -J spaced' '##SBATCH -J twice'
name '#SBATCH -J early' 'true' '#SBATCH -J late'
name '#SBATCH -J a#b'
name "#SBATCH -J 'a #b'\"c d\" # it's a comment"
name '#SBATCH -J' '#SBATCH next-line'
name '#SBATCH --job-name -x'
name '#SBATCH --job=short -t 00:00:00'
name '#SBATCH -J x word'
name "#SBATCH -J 'open"
name '#SBATCH --mem=1G --mem-per-cpu=1G'
name '#SBATCH -c 0'
name '#SBATCH -n 0'
name '#SBATCH --nonsense'
name '#SBATCH -t -1 --tmp=0 --time-min=1 --contiguous --ntasks-per-socket=1 -b now'
printf '%s\n' '#!/bin/sh' '#SBATCH --mem=64' 'echo "$SLURM_MEM_PER_NODE" "$@"' >job
sbatch -W --mem=320 -o out job -J 'a b' -- >/dev/null
cat out
