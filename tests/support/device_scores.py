"""A job that evaluates on the stand-in, and fails unless it has the scores of the CPU."""

import pytest
import torch.nn.functional as F
from mpi4py import MPI
from torch import nn

import nnlo
from tests.support.scored import X, Y, build
from tests.support.standin import COUNT


def step(model, batch):
    x, y = batch
    output = model(x)
    return {"loss": F.cross_entropy(output, y), "output": output, "labels": y, "mean": x.mean()}


def check_scores(**options):
    options |= {"batch": 10, "metrics": ["acc", "auc"]}
    model = build()
    expected = nnlo.evaluate(model, (X, Y), device="cpu", comm=MPI.COMM_SELF, **options)
    rows = []
    model.register_forward_hook(lambda _, inputs, output: rows.append(0 if output.is_cpu else len(output)))
    assert nnlo.evaluate(model, (X, Y), **options) == pytest.approx(expected, rel=1e-5)
    assert 20 <= sum(rows) <= 40, rows


def check_downloads():
    """The weights come to the host once, to be compared with those of rank 0."""
    model = nn.Sequential(build(), nn.Linear(3, 2000), nn.Linear(2000, 2000)).to("standin")
    COUNT.clear()
    nnlo.evaluate(model, (X, Y))
    assert 0 < COUNT["to host"] < 1.2 * sum(parameter.nbytes for parameter in model.parameters()), COUNT


if __name__ == "__main__":
    check_scores()
    check_scores(step=step)
    check_scores(class_weights=[1, 2, 5])
    check_downloads()
