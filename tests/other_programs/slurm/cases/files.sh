#!/usr/bin/env bash
# The names and contents of the files of a job.
# shellcheck disable=SC2016 # the jobs expand the variables
mkdir sub
echo input >sub/in
n=$(sbatch -W --parsable -J x -D sub -i in -o 'o-%x-%j-%J-%s-%t-%n-%a-%%-%q' -e e --wrap 'cat; echo bad >&2')
a=$(sbatch -W --parsable -a 1-2 -o 'task-%A-%3a' --wrap 'echo $SLURM_JOB_ID; touch "id-$SLURM_JOB_ID"')
sbatch -W -o 'a\%j' --wrap true >/dev/null
sbatch -W -o none -e none --wrap 'echo lost' >/dev/null
sbatch -W -Q -o same -e ./same --wrap 'echo one' 
for _ in 1 2; do sbatch -W --open-mode=append -o log --wrap 'echo line' >/dev/null; done
cat sub/o-* sub/e log
echo "different numbers: $(cat task-* | grep -x '[0-9]*' | sort -u | wc -l)"
rm id-*
find . -type f | sed -E "s/-$n-$n/-N-N/; s/task-$a/task-A/" | sort
sbatch -W --no-requeue -o requeue --wrap "scontrol requeue \$SLURM_JOB_ID" >/dev/null
grep -o 'Requested operation is presently disabled' requeue
