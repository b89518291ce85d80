"""Custom loops whose schedules are sized for one process: one without `run.epochs`, and one with a server."""

import torch
from torch.utils.data import DataLoader

import nnlo
from tests.support.seeded_runs import DATA, build

for mode in ("allreduce", "downpour"):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with nnlo.init(mode=mode, verbose=False) as run:
        loader = run.prepare(model, optimizer, DataLoader(DATA, 2))[2]
        scheduler = run.prepare(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 24))
        for _ in range(2) if mode == "allreduce" else run.epochs(2):
            for x, _ in loader:
                optimizer.zero_grad()
                run.backward(model(x).square().mean())
                optimizer.step()
                scheduler.step()
