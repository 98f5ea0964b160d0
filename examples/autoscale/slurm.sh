#!/bin/sh
# Runs nodes as jobs of Slurm. Run it on a machine where `sbatch` works, as an administrator of the flockwork cluster:
#
#   PERMANENT=3 flockwork autoscale --min 3 --max 20 --hook ./slurm.sh
#
# PERMANENT is the number of nodes that run outside of Slurm, with `--label autoscale=keep`. They store the jobs. The
# others are part-time, and leave by themselves when they are idle, which ends their Slurm job.
set -eu
: "${PERMANENT:?set it to the number of nodes outside of Slurm}"
nodes=$1
[ $# -eq 1 ] || exit 0
# In a pipe, a failure of squeue would look like an empty queue.
queued=$(squeue --me --noheader --format %i --name flockwork-node --states PENDING,RUNNING,CONFIGURING)
missing=$((nodes - PERMANENT - $(echo "$queued" | wc -w)))
[ "$missing" -gt 0 ] || exit 0
# Invites end, so each call makes a new one. It must last while the jobs wait in the queue of Slurm.
FLOCKWORK_JOIN=$(flockwork invite --for 7days -o id)
export FLOCKWORK_JOIN
unset FLOCKWORK_TOKEN
while [ "$missing" -gt 0 ]; do
  # Several nodes can get one machine, so each has free ports and a directory of its own.
  # shellcheck disable=SC2016 # the batch job expands the variables
  sbatch --job-name flockwork-node --export ALL --wrap \
    'exec flockwork node --idle-exit 10m --part-time --name "slurm-$SLURM_JOB_ID" --listen :0 --http :0 --data-dir "$(mktemp -d)"'
  missing=$((missing - 1))
done
