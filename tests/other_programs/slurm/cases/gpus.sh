#!/usr/bin/env bash
# GPUs and licenses.
# shellcheck disable=SC2016 # the jobs expand the variables
export CUDA_VISIBLE_DEVICES=0
# The two jobs run at the same time.
both='touch "job-$SLURM_ARRAY_TASK_ID"; until [ -e job-1 ] && [ -e job-2 ]; do sleep 0.1; done'
sbatch -W -a 1-2 --gres=gpu:1 -o 'out-%a' --wrap "$both; printenv CUDA_VISIBLE_DEVICES" >/dev/null
sort out-1 out-2
job() {
    echo "== $*"
    sbatch -W -o out "$@" >/dev/null 2>&1 && cat out || echo refused
}
job -G 2 --cpus-per-gpu=2 --mem-per-gpu=200 --wrap 'echo $SLURM_GPUS_ON_NODE $SLURM_JOB_GPUS $SLURM_CPUS_ON_NODE $SLURM_MEM_PER_GPU'
job -n 2 --gpus-per-task=1 --wrap 'srun -l printenv CUDA_VISIBLE_DEVICES | sort'
cat >steps <<'END'
#!/bin/bash
for i in 1 2; do
    srun -n 1 --exact --mem=10 --gres=gpu:1 sh -c "printenv CUDA_VISIBLE_DEVICES >step-$i
        until [ -s step-1 ] && [ -s step-2 ]; do sleep 0.1; done" &
done
wait
sort step-1 step-2
END
job -n 2 --mem=1000 --gres=gpu:2 steps
job -L solver:1 --wrap 'echo ran'
job -L unknown --wrap 'echo ran'
job --gres=gpu:1,unknown:2 --wrap 'echo ran'
