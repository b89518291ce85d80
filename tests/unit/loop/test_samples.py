"""`run.samples` is right in a loop that has one body for training and validation."""

import torch
from torch.utils.data import DataLoader

import nnlo


def test_a_validation_batch_is_not_taken_for_padding():
    model = torch.nn.Linear(1, 1)
    rows = torch.ones(7, 1)
    seen = []
    with nnlo.init(verbose=False) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        model, optimizer, train, val = run.prepare(model, optimizer, DataLoader(rows, 4), DataLoader(rows, 5))
        for _ in run.epochs(1):
            for loader in (train, val):
                for x in loader:
                    seen.append(run.samples)
                    if loader is train:
                        run.backward(model(x).mean())
                        optimizer.step()
            seen.append(run.samples)
    assert seen == [4, 3, 5, 2, 0]
