"""Trainings whose ranks share the validation, against the same ones on rank 0 alone. As a program, it runs all."""

import contextlib
import importlib
import io
import sys
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import IterableDataset

import nnlo
from nnlo.keras.backend import import_keras
from nnlo.reporting.profiling import timeline

X = torch.randn(114, 5, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
TRAIN = (X[:24], Y[:24])
VAL = (X[24:], Y[24:])
#: The rows that this rank has validated. The trials of the set-up, which are at step 0, do not count.
rows = []


def count_rows(x):
    info = nnlo.get_worker_info()
    if info and info.step:
        rows.append(len(x))


class Net(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 2))
        self.gain = 1.0

    def forward(self, x):
        if not self.training:
            count_rows(x)
        return self.gain * super().forward(x + 0.1 * torch.randn_like(x))


class Merging(Net):
    """Changes its weights with its mode, as an adapter does, and not back to the same bits."""

    def train(self, mode=True):
        if mode != self.training:
            self[0].weight.data += -3.3 if mode else 3.3
        return super().train(mode)


def build_keras():
    keras = import_keras()
    keras.utils.clear_session()  # the numbers in the layers' names decide the order of the `state_dict`
    keras.utils.set_random_seed(0)

    class Noisy(keras.layers.GaussianNoise):
        def call(self, x, training=False):
            if not training:
                count_rows(x)
            return super().call(x, training=True)

    layers = [Noisy(0.1), keras.layers.Dense(4), keras.layers.BatchNormalization(), keras.layers.Dense(1, "sigmoid")]
    model = keras.Sequential([keras.Input((5,)), *layers])
    model.compile(keras.optimizers.Adam(0.05), "binary_crossentropy", metrics=[keras.metrics.AUC(name="area")])
    return model


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*VAL, strict=True)


class Annealing(nnlo.Callback):
    def on_test_begin(self, logs):
        self.manager.model.gain *= 3

    def on_epoch_end(self, epoch, logs):
        self.manager.model.gain /= 2


def step(model, batch):
    return {"loss": F.cross_entropy(model(batch[0]), batch[1]), "at": nnlo.get_worker_info().step}


CASES = {
    "plain": {},
    "micro-batches": {"micro_batch": 2},
    "moving average": {"ema": 0.8},
    "whole set": {"metrics": ["acc", "auc"]},
    "own statistics": {"sync_batchnorm": False},
    "stream": {"val_data": Stream()},
    "callback": {"callbacks": [Annealing()]},
    "merged weights": {"build": Merging},
    "step": {"step": step},
    "allreduce": {"split_batches": False, "mode": "allreduce"},
    "local": {"split_batches": False, "mode": "local", "master_trains": True},
}


def fit(comm, build=Net, val_data=VAL, is_long=True, **options):
    """Returns the weights, the scores, the rows that each rank has validated, and what rank 0 has printed.

    `is_long` says whether the validation counts as long, since its real share of the time depends on the machine.
    """
    model = build()
    rows.clear()
    options = {"split_batches": True, "batch": 12, "val_batch": 10, "epochs": 2, "seed": 1, **options}
    options.setdefault("share_validation", True)
    least_share = mock.patch.multiple(timeline, _LONG_VALIDATION=0.0 if is_long else 1.0, _LONG_VALIDATION_SECONDS=0)
    with least_share, contextlib.redirect_stderr(io.StringIO()) as printed:
        history = nnlo.fit(model, TRAIN, val_data, comm=comm, **options)
    scores = [{name: entry[name] for name in entry if name.startswith("val_")} for entry in history["epochs"]]
    weights = [tensor.cpu() for tensor in model.state_dict().values()]
    return weights, scores, comm.allgather(sum(rows)), comm.bcast(printed.getvalue())


def compare(comm, expected_rows=(60, 60, 60), **options):
    """Returns what the shared run has printed."""
    weights, scores, counts, printed = fit(comm, **options)
    alone_weights, alone_scores, alone_counts, _ = fit(comm, **options | {"share_validation": False})
    assert counts == list(expected_rows), (counts, printed)
    assert alone_counts == [180, 0, 0], alone_counts
    assert scores == [pytest.approx(entry, rel=1e-6) for entry in alone_scores], (scores, alone_scores)
    torch.testing.assert_close(weights, alone_weights, rtol=0, atol=0)
    return printed


def compare_searches(comm):
    """Rank 0 chooses the trials, and the other two ranks are one block."""
    outcomes = []
    for shares in (True, False):
        rows.clear()
        options = {"split_batches": True, "batch": 12, "val_batch": 15, "epochs": 1, "share_validation": shares}
        space = {"lr": [0.01, 0.1]}
        result = nnlo.search(Net, space, TRAIN, VAL, block_size=2, num_iterations=2, comm=comm, **options)
        outcomes.append((result.best_value, comm.allgather(sum(rows))))
    assert outcomes == [(outcomes[1][0], [0, 90, 90]), (outcomes[0][0], [0, 180, 0])], outcomes


if __name__ == "__main__":
    from mpi4py import MPI

    if sys.argv[1:] == ["standin"]:
        importlib.import_module("tests.support.standin")
    for name, case in CASES.items():
        print(name, flush=True)
        compare(MPI.COMM_WORLD, **case)
    compare(MPI.COMM_WORLD, build=build_keras)
    compare_searches(MPI.COMM_WORLD)
