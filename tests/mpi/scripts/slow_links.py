"""Trains three workers with three servers and with one, on six ranks, and prints whether the weights are equal."""

import json
from unittest import mock

import torch
from torch import nn

import nnlo
from nnlo.comm import world_comm
from nnlo.comm.mpi.segments import SegmentOutbox


def train(comm, servers):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(200, 400), nn.ReLU(), nn.Linear(400, 4))
    data = (torch.randn(240, 200), torch.randint(4, (240,)))
    options = {"mode": "downpour", "synchronous": True, "optimizer": "sgd", "lr": 0.1, "seed": 1, "verbose": False}
    nnlo.fit(model, data, comm=comm, n_servers=servers, transport="mpi", batch=8, epochs=1, **options)
    return nn.utils.parameters_to_vector(model.parameters())


world = world_comm()
with mock.patch.object(SegmentOutbox, "send", autospec=True, side_effect=SegmentOutbox.send) as send:
    with_three = train(world, 3)
segmented_ranks = world.allreduce(int(send.called))
first_four = world.Split(world.rank < 4, world.rank)
if world.rank < 4:
    with_one = train(first_four, 1)
if world.rank == 0:
    print(json.dumps({"segmented_ranks": segmented_ranks, "is_equal": torch.equal(with_three, with_one)}))
