#!/usr/bin/env bash
# Trains a model with PyTorch on three of four nodes in network namespaces, and kills one: `tests/other_programs/mpi_and_torch/run.sh`.
#
# The job must continue from its checkpoint, and reach the loss of an undisturbed run. Needs root. Without `torchrun` in
# PATH, it installs Debian's PyTorch.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

if ! command -v torchrun >/dev/null || ! command -v nft >/dev/null || ! command -v ip >/dev/null; then
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends python3-torch iproute2 nftables
fi
TORCHRUN=$(command -v torchrun) .ci/tiers.py run ".ci/long training" -- --nocapture
