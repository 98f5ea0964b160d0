#!/usr/bin/env bash
# Runs the test of MPI with Open MPI 4, Open MPI 5 and MPICH from conda-forge: `tests/other_programs/mpi_and_torch/mpi.sh`.
#
# Needs root and micromamba. Without the latter, the exit code is 77.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
command -v micromamba >/dev/null || { echo "skipped: three kinds of MPI, because there is no micromamba" && exit 77; }

for package in openmpi=4 openmpi=5 mpich; do
    prefix=$PWD/target/tools/${package/=/}
    [[ -x $prefix/bin/mpirun ]] || micromamba create -y -q -p "$prefix" -c conda-forge "$package"
    "$prefix/bin/mpirun" --version | sed -n 1,2p
    MPI_BIN=$prefix/bin OMPI_CC=cc MPICH_CC=cc cargo test --locked --test cluster mpi_program_sums -- --ignored --nocapture
done
