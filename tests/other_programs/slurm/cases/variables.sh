#!/usr/bin/env bash
# The variables of a script and of a step.
# shellcheck disable=SC2016 # the jobs expand the variables
cat >show <<'END'
#!/bin/sh
for name in NTASKS NPROCS NTASKS_PER_NODE TASKS_PER_NODE JOB_CPUS_PER_NODE CPUS_ON_NODE GTIDS PROCID LOCALID NODEID NNODES \
    JOB_NUM_NODES JOB_PARTITION JOB_ACCOUNT STEP_ID STEPID STEP_NUM_TASKS STEP_NUM_NODES STEP_TASKS_PER_NODE "$@"; do
    printenv "SLURM_$name" | sed "s/^/$name=/"
done | xargs
END
chmod +x show
job() {
    echo "== $*"
    sbatch -W -o out "$@" >/dev/null 2>&1
    cat out
}
job show
job -N 1 show
job -n 2 -c 3 --mem-per-cpu=150 show CPUS_PER_TASK MEM_PER_CPU MEM_PER_NODE
job --tasks-per-node=2 --mem=1G -p long show MEM_PER_NODE MEM_PER_CPU
job -n 2 --ntasks-per-node=4 show
job -c 4 show CPUS_PER_TASK
job --mincpus=3 show
job -n 4 -O show
job -p long,flockwork -C 'ssd' --wrap 'echo ran'
job -C 'ssd|hdd' --wrap 'echo ran'
job --array=3-7:2 -o 'out%a' show ARRAY_TASK_ID ARRAY_TASK_MIN ARRAY_TASK_MAX ARRAY_TASK_STEP ARRAY_TASK_COUNT
cat out5
job --array=1,2,9 -o 'out%a' show ARRAY_TASK_STEP
cat out9
job -n 2 -c 2 --wrap 'srun -c 2 ./show CPUS_PER_TASK | sort; srun -n 1 -c 3 ./show CPUS_PER_TASK'
job --wrap '[ "${SLURM_JOB_NODELIST%%.*} $SLURM_TASK_PID $SLURM_JOB_UID" = "$(hostname -s) $$ $(id -u)" ] && echo right'
(umask 027 && job --wrap 'umask; srun sh -c umask')
A=1 B=2 job --export=A,C=3 --wrap 'echo "$A/$B/$C"; D=4 srun /bin/sh -c "echo \$A/\$C/\$D"'
A=1 job --export=none --wrap 'echo "$A/$SLURM_EXPORT_ENV"; D=4 srun /bin/sh -c "echo \$D"'
A=1 job --export=all,A=2,L='"x,y"' --wrap 'echo "$A/$L"'
SLURM_OWN=1 job --wrap 'echo "$SLURM_OWN"'
