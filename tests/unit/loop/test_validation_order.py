"""The order of a shuffled validation loader follows the script's seed."""

import torch
from torch.utils.data import DataLoader

import nnlo


def draw_order(seed):
    torch.manual_seed(seed)
    model = torch.nn.Linear(1, 1)
    with nnlo.init(verbose=False) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        model, optimizer, train = run.prepare(model, optimizer, DataLoader(torch.ones(1, 1)))
        val = run.prepare(DataLoader(range(20), 20, shuffle=True))
        for _ in run.epochs(1):
            for x in train:
                run.backward(model(x).mean())
                optimizer.step()
        return next(iter(val)).tolist()


def test_another_seed_gives_another_order():
    assert draw_order(1) == draw_order(1) != draw_order(2)
