"""The loop is left before the script exits: exiting_from_main.py epochs|steps|range|held|sampled PLACE WAY.

`held` keeps the iterator of `run.epochs` alive, as a progress bar does. `sampled` trains without a loader.
With the ways `except` and `return`, rank 1 fails at the place, while the others wait in a barrier.
With `budget`, all ranks break there and validate. With `preview`, they fetch a batch after the loop. Rank 0 then saves.
"""

import sys
import time
from itertools import cycle

import torch
from mpi4py import MPI
from torch.utils.data import DataLoader

import nnlo

LOOP, PLACE, WAY = sys.argv[1:]

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = nnlo.init(mode="allreduce", stall_timeout=10, verbose=False)
_, _, loader, val_loader = run.prepare(
    model, optimizer, DataLoader(torch.ones(24, 2), 2), DataLoader(torch.ones(6, 2), 2)
)
held = run.epochs(2) if LOOP == "held" else None


def fails(place, number):
    if (place, number) != (PLACE, 1) or WAY == "budget":
        return False
    if MPI.COMM_WORLD.rank != 1:
        MPI.COMM_WORLD.Barrier()
    if WAY == "except":
        raise OSError("the disk is full")
    return True


def step(x):
    optimizer.zero_grad()
    run.backward(model(x).square().mean())
    optimizer.step()


def train_steps():
    batches = cycle(loader)
    for number in run.steps(3):
        x = next(batches)
        if fails("batch", number):
            return 1
        step(x)
        fails("step", number)
    return 0


def train_epochs():
    for epoch in held or (range(2) if LOOP == "range" else run.epochs(2, finish=False)):
        for number, x in enumerate(torch.ones(4, 2, 2) if LOOP == "sampled" else loader):
            if fails("batch", epoch):
                return 1
            step(x)
            if fails("last step" if number == len(loader) - 1 else "step", epoch):
                return 1
            if WAY == "budget" and epoch == 1:
                break
        with torch.no_grad():
            for x in val_loader:
                run.log(val_loss=model(x).square().mean())
        fails("pass", epoch)
        if WAY == "budget" and epoch == 1:
            break
    if WAY == "preview":
        next(iter(loader))
    if run.is_main:
        time.sleep(6.5)  # longer than the limit of an exit, and shorter than a stall
        torch.save(model.state_dict(), "weights.pt")
    return 3


try:
    code = train_steps() if LOOP == "steps" else train_epochs()
except OSError as error:
    sys.exit(str(error))
sys.exit(code)
