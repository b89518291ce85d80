"""One rank exits with a message: giving_up.py with|open|held|range PLACE MODE RANK barrier|collective|train.

The last argument says what the other ranks do at that place.
`held` keeps the iterator of `run.epochs` alive, and `range` gives `init` the epochs of a plain loop.
"""

import sys
from contextlib import nullcontext

import torch
from mpi4py import MPI

import nnlo

BLOCK, PLACE, MODE, RANK, OTHERS = sys.argv[1:]


def reach(place):
    if place != PLACE:
        return
    if MPI.COMM_WORLD.rank == int(RANK):
        sys.exit("the data are bad")
    if OTHERS == "barrier":
        MPI.COMM_WORLD.Barrier()
    if OTHERS == "collective":
        run.barrier()


model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = nnlo.init(mode=MODE, epochs=2, stall_timeout=8 if OTHERS == "barrier" else 1800, verbose=False)
with run if BLOCK == "with" else nullcontext():
    reach("init")
    _, _, loader = run.prepare(model, optimizer, torch.utils.data.DataLoader(torch.ones(18, 2), 2))
    reach("prepared")
    held = enumerate(run.epochs()) if BLOCK == "held" else None
    for _ in held or (range(2) if BLOCK == "range" else run.epochs()):
        for x in loader:
            optimizer.zero_grad()
            run.backward(model(x).square().mean())
            optimizer.step()
            reach("step")
        reach("epoch")
    reach("end")
