"""A loop with split batches and a scheduler, whose second worker dies within a step: split_loop.py KIND [VARIANT].

The variant "unequal" has shares, and "whole" has a SyncBatchNorm and a gathered loss.
"""

import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, IterableDataset

import nnlo
from nnlo.comm import world_comm

torch.manual_seed(0)
x = torch.randn(60, 4, dtype=torch.float64)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(x)


def train(comm):
    torch.manual_seed(0)
    sees_whole = "whole" in sys.argv
    layers = [torch.nn.SyncBatchNorm(4)] if sees_whole else []
    model = torch.nn.Sequential(*layers, torch.nn.Linear(4, 1)).double()
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    shares = [3, 2, 1][: comm.size] if "unequal" in sys.argv else None
    run = nnlo.init(comm=comm, split_batches=True, batch_shares=shares, verbose=False)
    run.prepare(model, optimizer, scheduler)

    def train_on(batch, is_last):
        if comm.rank == 1 and run.step == 2 and is_last:
            os.kill(os.getpid(), signal.SIGKILL)
        if shares and run.num_workers == 2:
            assert len(batch) in ((6, 2), (2,))[run.worker]  # of a full batch and of the last
        with run.no_sync(not is_last):
            run.backward(run.gather(model(batch)).var() if sees_whole else model(batch).square().mean())
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()

    if sys.argv[1] == "drawn":
        for _ in run.steps(6):
            train_on(x[run.split(torch.randint(60, (8,)))], True)
    else:
        loader = run.prepare(DataLoader(Stream(), 8) if sys.argv[1] == "stream" else DataLoader(x, 8, shuffle=True))
        for _ in run.epochs(2):
            for batch in loader:
                train_on(batch, run.batch_index % 2 == 1)
    return run, model[-1].weight


world = world_comm()
_, expected = train(world.Split(world.rank))
run, weight = train(world)
torch.testing.assert_close(weight, expected, atol=1e-9, rtol=0)
run.print(f"{run.num_workers} workers have the weights of one process")
