#!/usr/bin/env bash
# squeue, scontrol and sinfo describe jobs that run, wait and have ended.
# shellcheck disable=SC2016 # the jobs expand the variables
until_listed() { until squeue -h "$@" | grep -q .; do sleep 0.2; done; }
printf '#!/bin/sh\necho $SLURM_JOB_ID >id-$SLURM_ARRAY_TASK_ID\nexec sleep 600\n' >nap.sh
failed=$(sbatch --parsable -W -J list-failed --wrap 'exit 3')
array=$(sbatch --parsable -J list-array -a 1-4%1 -t 90 --mem 200 -e 'err-%a' nap.sh)
after=$(sbatch --parsable -J list-after -d "afterok:${array}_1" --wrap true)
late=$(sbatch --parsable -J list-late --begin now+1hour --wrap true)
until [ -s id-1 ]; do sleep 0.2; done
until_listed -j "${array}_1" -t R
until_listed -j "$failed" -t F
until squeue -h -j "$array" -o %r | grep -q JobArrayTaskLimit; do sleep 0.2; done
task=$(cat id-1)
node=$(squeue -h -j "$task" -o %B)
names=list-failed,list-array,list-after,list-late

# Prints the words of a command, without the values that differ between clusters.
show() {
    echo "--- $*" | words
    "$@" 2>&1 | words
}
words() {
    sed -E "s/[0-9]+:[0-9]{2} +1 /TIME 1 /; s|$PWD|DIR|g; s/\b$node\b/NODE/g; s/\b$(id -un | cut -c1-8)\b/USER/g; s/ +/ /g; s/^ //; s/ $//" |
        sed -E "s/@$task\b/@TASK/; s/@$array(\b|_)/@ARRAY\1/g; s/@$failed\b/@FAILED/; s/@$after\b/@AFTER/; s/@$late\b/@LATE/"
}
squeue -n list-array | words | sed "s/^${array}_/ARRAY_/"
show squeue --me -t all -n $names -S j,t -o '@%i %j %t %T %r %R %B %D %l'
show squeue -h -r -n list-array -S i -o '@%i @%F %K %m %b %o'
show squeue -h -n list-array -t R -O 'State:10,NumCPUs:.3|,TimeLimit'
squeue -h -j "${array}_3,${array}_4" -r -o '@%i' | words
squeue -h -j "$task" -o '@%A @%i' | words
squeue -h -j "$after" -o %E | sed "s/:${array}_/:ARRAY_/"
squeue -h -j "$failed"
show squeue -j 999999
squeue -t nonsense 2>/dev/null || echo refused
scontrol -a show job "$task" | grep -oE '\b(ArrayTaskId|JobName|JobState|TimeLimit|NumCPUs|WorkDir|StdErr)=\S*|Command=.*' | words
scontrol -o show jobid="$failed" | grep -oE '\b(JobState|Reason|ExitCode|Command|StdOut)=\S*' | sed "s/-$failed\./-N./" | words
show scontrol show job 999999
show scontrol show hostlist a1,a2,a3,b
show sinfo -p flockwork -o '%P %a %l'
sinfo -a -N -o %C | sed -E 's/[0-9]+/N/g' | uniq
for option in -a -N -s; do sinfo $option | head -1 | words; done

# A filter cancels only the tasks that it selects.
scancel -t PENDING -n list-array
scancel -Q "$after,$late" 999999
while squeue -h -n $names -t PD | grep -q .; do sleep 0.2; done
show squeue -h -n $names -o '@%i %t'
scancel "$task" && echo "the plain number of a task is accepted"
# Slurm 22.05 may let the task go on.
scancel "$array"
while squeue -h -n $names -t PD,R | grep -q .; do sleep 0.2; done
