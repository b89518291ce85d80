"""A run that takes fewer steps than one process says so before it trains, with both counts."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld

DATA = torch.ones(26, 2), torch.ones(26, 1)
SYNCHRONOUS = {"mode": "downpour", "synchronous": True}


def fit(workers, **options):
    options = {"loss": "mse", "batch": 2, "epochs": 2, **options}
    return nnlo.fit(nn.Linear(2, 1), DATA, comm=VirtualWorld(1 + workers), **options)


def read_counts(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if "where one process takes" in line]


@pytest.mark.parametrize(
    ("options", "counts"),
    [
        (SYNCHRONOUS, "this run takes 10 steps, where one process takes 26 steps"),
        ({"mode": "allreduce", "epochs": 1}, "this run takes 5 steps, where one process takes 13 steps"),
        ({"mode": "downpour", "aggregate": 2, "epochs": 1}, "this run takes 7 steps, where one process takes 13 steps"),
        ({"mode": "easgd", "epochs": 1}, "each worker takes 5 steps, where one process takes 13 steps"),
        ({"mode": "gem", "epochs": 1}, "each worker takes 5 steps, where one process takes 13 steps"),
    ],
)
def test_one_line_has_both_counts_and_is_no_warning(options, counts, capsys):
    history = fit(3, **options)
    assert read_counts(capsys) == [f"nnlo: with 3 workers, {counts}"]
    assert not any("one process takes" in text for text in history.get("warnings", ()))


@pytest.mark.parametrize(
    ("workers", "options"),
    [
        (3, {"mode": "downpour"}),
        (3, {"split_batches": True}),
        (3, {**SYNCHRONOUS, "epochs": None, "rounds": 4}),
        (1, SYNCHRONOUS),
    ],
)
def test_a_run_with_the_steps_of_one_process_has_no_such_line(workers, options, capsys):
    fit(workers, **options)
    assert read_counts(capsys) == []
