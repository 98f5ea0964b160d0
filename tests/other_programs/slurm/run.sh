#!/usr/bin/env bash
# Runs unmodified programs that submit work through Slurm's commands, on three nodes.
#
# Usage: tests/other_programs/slurm/run.sh [--more] [FLOCKWORK]. Without the path of a program, the debug build is made and used.
# - Without --more: submitit, dask-jobqueue, Snakemake, and the commands that Nextflow sends. Each kills one node.
# - With --more: PSI/J, Parsl, batchspawner and simple_slurm. Each submits, watches and cancels jobs.
#
# Needs python3 with venv and pip. If they or the packages are missing, a line that begins with "skipped:" says so, and
# the exit code is 77.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
programs=(with_submitit with_dask_jobqueue with_snakemake like_nextflow)
requirements=requirements.txt
if [[ ${1:-} == --more ]]; then
    programs=(with_psij with_parsl with_batchspawner with_simple_slurm)
    requirements="requirements-more.txt"
    shift
fi
source "$here/../../common/local_cluster.sh"
if ! python3 -m venv "$dir/venv" ||
    ! "$dir/venv/bin/pip" install --quiet --disable-pip-version-check -r "$here/$requirements"; then
    echo "skipped: programs for Slurm, because python3 -m venv or pip install failed"
    exit 77
fi

# The programs find the cluster through the state directory below HOME, like those of a user.
export PYTHONDONTWRITEBYTECODE=1 HOME=$dir USER=${USER:-tester} PATH=$dir/venv/bin:$PATH
unset "${!FLOCKWORK_@}" "${!SLURM_@}" "${!XDG_@}"
"$flockwork" slurm install "$dir/commands"
export PATH=$dir/commands:$PATH
for program in "${programs[@]}"; do
    start_cluster --slots 4 --gpus 7
    # A program may kill this node. The first two nodes stay, so that commands always reach one.
    victim=$(grep -o '"pid":[0-9]*' "$dir/cluster.json" | tail -1 | cut -d: -f2)
    mkdir "$dir/$program"
    begun=$SECONDS
    (cd "$dir/$program" && timeout 300 python3 "$here/$program.py" "$victim")
    echo "$program: ok, $((SECONDS - begun)) s"
    stop_cluster
done
