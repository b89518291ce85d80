"""Trains on all ranks, and then ends in the way that the argument names."""

import atexit
import sys
import time

import torch
from mpi4py import MPI

import nnlo
from nnlo.comm.mpi import attendance

WAY = sys.argv[1]
WORLD = MPI.COMM_WORLD
X = torch.ones(12, 2)
attendance._SHORT_STAY = 0.1


def predict() -> None:
    torch.testing.assert_close(nnlo.predict(model, X), model(X))
    sys.stdout.write("predicted\n")


model = torch.nn.Linear(2, 2)
nnlo.fit(model, (X, torch.zeros(12).long()), batch=6, epochs=1, split_batches=True, verbose=False)
if WAY == "late":
    if WORLD.rank:
        time.sleep(1)
        predict()
        predict()
elif WAY == "handler":
    atexit.register(predict)
    part = WORLD.Split(WORLD.rank > 0)
    if WORLD.rank:
        run = nnlo.init(comm=part, split_batches=True, verbose=False)
        run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
elif WORLD.rank:
    WORLD.Barrier()
elif WAY == "raise":
    raise SystemExit(3)
else:
    sys.exit(3)
