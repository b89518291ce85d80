"""Trains one worker on the stand-in with early parts and without, and prints what has left early."""

import json

import torch
from torch import nn

import nnlo
from nnlo.comm import world_comm
from tests.support.slow_hosts import count_early_parts, slow_hosts
from tests.support.standin import work

world = world_comm()


def take_time(_):
    work(0.2)


class Slow(nn.Module):
    """Its backward pass keeps the device busy, long after the host has queued it."""

    def forward(self, x):
        if x.requires_grad and not x.is_cpu:
            x.register_hook(take_time)
        return x


def train():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 20), Slow(), nn.Linear(20, 20), nn.BatchNorm1d(20), nn.Linear(20, 4))
    data = (torch.randn(40, 8), torch.randint(4, (40,)))
    options = {"mode": "downpour", "synchronous": False, "optimizer": "sgd", "lr": 0.1, "seed": 1, "verbose": False}
    nnlo.fit(model, data, n_servers=world.size - 1, transport="mpi", device="standin", batch=8, epochs=1, **options)
    return torch.cat([tensor.cpu().flatten() for tensor in model.state_dict().values()])


with slow_hosts(), count_early_parts() as counts:
    early = train()
whole = train()
counts = world.reduce(counts)
if world.rank == 0:
    print(json.dumps({"is_equal": torch.equal(early, whole), **counts}))
