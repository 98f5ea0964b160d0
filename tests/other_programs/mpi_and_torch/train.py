"""Trains a small model on all ranks of a job, and continues from the job's checkpoint."""

import argparse
import io
import os
import subprocess

import torch
from torch import distributed, nn

STEPS = 60
STEPS_PER_CHECKPOINT = 10

parser = argparse.ArgumentParser()
parser.add_argument("--stall-at", type=int, help="in the first round, only exchange messages from this step on")
stall_at = parser.parse_args().stall_at

distributed.init_process_group("gloo")
rank = distributed.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
first = 0
if os.path.exists(os.environ["FLOCKWORK_CHECKPOINT_FILE"]):
    first, weights, momentum = torch.load(os.environ["FLOCKWORK_CHECKPOINT_FILE"])
    model.load_state_dict(weights)
    optimizer.load_state_dict(momentum)
print("begins at step", first)
parallel = nn.parallel.DistributedDataParallel(model)


def loss_of(module, seed):
    inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(seed))
    return nn.functional.mse_loss(module(inputs), inputs.sin().sum(1, keepdim=True))


for step in range(first, STEPS):
    if step == stall_at and first == 0:
        print("stalls")
        # This fails when a rank dies, as the next step would.
        while True:
            distributed.barrier()
    optimizer.zero_grad()
    loss_of(parallel, 1 + step * 1000 + rank).backward()
    optimizer.step()
    if rank == 0 and (step + 1) % STEPS_PER_CHECKPOINT == 0:
        saved = io.BytesIO()
        torch.save((step + 1, model.state_dict(), optimizer.state_dict()), saved)
        subprocess.run(["flockwork", "pod", "checkpoint", "-"], input=saved.getvalue(), check=True)

print(f"loss {loss_of(model, 0).item():.5f}")
distributed.barrier()
