"""A rank exits with 3, while others are in a barrier or in a long save: exiting_alone.py WAY RANK STALL_TIMEOUT."""

import sys
import time
from contextlib import suppress

import torch
from mpi4py import MPI

import nnlo
from nnlo.comm.mpi import world

WAY = sys.argv[1]
IS_CHOSEN = MPI.COMM_WORLD.rank == int(sys.argv[2])
world.REMINDER_DELAY = 0.0

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = nnlo.init(split_batches=True, stall_timeout=float(sys.argv[3]), checkpoint="cp", verbose=False)
_, _, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.ones(18, 2), 6))


def train():
    for epoch in run.epochs(3):
        if WAY == "top" and epoch == 2:
            break
        for x in loader:
            if run.step == 4 and (WAY == "together" or (IS_CHOSEN and WAY in ("within", "epoch", "caught"))):
                sys.exit(3)
            if run.step == 4 and IS_CHOSEN and WAY == "staggered":
                return
            optimizer.zero_grad()
            run.backward(model(x).square().mean())
            if not (WAY == "pending" and run.step == 2):  # the pass ends with gradients that get no step
                optimizer.step()
        if WAY == "epoch":
            MPI.COMM_WORLD.Barrier()
        if WAY in ("break", "pending"):
            break


def save():
    if run.is_main:
        time.sleep(5)
        torch.save(model.state_dict(), "weights.pt")


if WAY == "together":
    try:
        with run:
            train()
    finally:
        save()
elif WAY == "caught":
    with suppress(SystemExit), run:
        train()
    save()
    nnlo.init(verbose=False)
elif WAY in ("staggered", "break", "pending", "top", "done"):
    train()
    save()
    sys.exit(3)
else:
    train()
    MPI.COMM_WORLD.Barrier()
