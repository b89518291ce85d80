"""Losses and steps that sum over their samples, and the scores that a plain loop expects of them."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo

X = torch.randn(45, 4, generator=torch.Generator().manual_seed(0))
#: The short last batch has the largest errors.
Y = X.sum(1, keepdim=True) + torch.arange(45)[:, None] / 9
BATCH = 12
OPTIONS = {"optimizer": "sgd", "lr": 0.002, "batch": BATCH, "epochs": 1, "verbose": False}


def build():
    torch.manual_seed(0)
    return nn.Linear(4, 1)


def squares(output, labels):
    return (output - labels).square().sum()


def make_step(loss):
    """A step whose further numbers are a sum, a count, a mean and a constant."""

    def step(model, batch):
        output = model(batch[0])
        errors = (output - batch[1]).abs()
        numbers = {"total": errors.sum(), "large": (errors > 0.5).sum(), "error": errors.mean(), "rate": 0.5}
        return {"loss": loss(output, batch[1]), **numbers}

    return step


@torch.no_grad()
def score_plainly(model, loss=squares):
    """The scores of `make_step(loss)`: those of all samples at once, with each sum scaled to a full batch."""
    scores = {name: float(value) for name, value in make_step(loss)(model, (X, Y)).items()}
    sums = ["total", "large", *["loss"] * (loss is squares)]
    return scores | {name: scores[name] * BATCH / len(X) for name in sums}


def assert_has_scores_of_one_process(comm, loss, **options):
    """Train an epoch on batches in their order, and compare the history with a plain loop."""
    model, plain = build(), build()
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), BATCH)
    step = make_step(loss)
    history = nnlo.fit(model, loader, (X, Y), step=step, comm=comm, **OPTIONS | options)
    optimizer = torch.optim.SGD(plain.parameters(), OPTIONS["lr"])
    expected = {}
    for batch in loader:
        optimizer.zero_grad()
        returned = step(plain, batch)
        returned["loss"].backward()
        optimizer.step()
        for name, value in returned.items():
            expected[name] = expected.get(name, 0) + torch.as_tensor(value).item() * len(batch[0]) / len(X)
    expected |= {f"val_{name}": value for name, value in score_plainly(plain, loss).items()}
    assert {name: history["epochs"][-1][name] for name in expected} == pytest.approx(expected, rel=1e-4)


LOSSES = {"sum": squares, "mean": F.mse_loss}
