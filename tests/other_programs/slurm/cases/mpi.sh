#!/usr/bin/env bash
# Open MPI takes the number of its processes from the job.
# shellcheck disable=SC2016 # the jobs expand the variables
export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 OMPI_MCA_oob_tcp_if_include=lo
for tasks in --ntasks=3 --ntasks-per-node=2 --nodes=1; do
    sbatch -W "$tasks" -o out --wrap 'mpirun --bind-to none sh -c "echo \$OMPI_COMM_WORLD_RANK of \$OMPI_COMM_WORLD_SIZE"' >/dev/null
    echo "exit $?"
    sort out
done
