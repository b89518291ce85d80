"""A device that lacks the memory for a validation or a test, that is broken, or that torch does not see."""

import json
import os
from contextlib import chdir
from pathlib import Path
from unittest import mock

import h5py
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.drivers import TrainingDriver
from nnlo.errors import RanksLost
from nnlo.logs import WARNED_ONCE, warn_once
from tests.mpi.bodies import bodies_test
from tests.support.loops import warnings_of_nnlo
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, others=())

X = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
SAMPLES = TensorDataset(X, Y)
OPTIONS = {"split_batches": True, "batch": 24, "verbose": False, "device": "cpu"}


class Small(nn.Linear):
    """In eval mode, has room for `room` rows."""

    def __init__(self, room=8):
        super().__init__(4, 2)
        self.room = room

    def forward(self, x):
        if not self.training and len(x) > self.room:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().forward(x)


class Rows:
    """A metric that counts the rows of a pass, and notes its largest batch in the thousands."""

    def reset(self):
        self.sizes = []

    def update(self, output, labels):
        self.sizes.append(len(labels))

    def compute(self):
        return 1000 * max(self.sizes) + sum(self.sizes)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


VAL_DATA = {
    "arrays": (X, Y),
    "sampler": DataLoader(SAMPLES, 24, sampler=range(99, -1, -1)),
    "stream": DataLoader(Stream(), 24),
}


def fit(model, val_data=(X, Y), **options):
    with warnings_of_nnlo() as warnings:
        history = nnlo.fit(model, (X, Y), val_data, metrics={"rows": Rows()}, **OPTIONS | options)
    return history, [text for text in warnings if "--val-batch" in text]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("kind", "shares", "small_rank"),
    [
        ("arrays", False, 0),
        ("arrays", True, 0),
        ("arrays", True, 1),
        ("sampler", True, 1),
        ("stream", False, 0),
        ("stream", True, 1),
    ],
)
def body_a_validation_is_repeated_if_any_rank_runs_out_of_memory(comm, kind, shares, small_rank):
    model = Small(8 if comm.rank == small_rank else 24)
    history, warnings = fit(model, VAL_DATA[kind], epochs=2, share_validation=shares)
    if comm.rank == 0:
        assert len(warnings) == 1
        assert [epoch["val_rows"] for epoch in history["epochs"]] == [8100, 8100]
        expected = cross_entropy(nn.Linear.forward(model, X), Y).item()
        assert history["epochs"][-1]["val_loss"] == pytest.approx(expected, rel=1e-5)


def body_a_resumed_run_keeps_the_size_until_val_batch_is_given(comm):
    with shared_folder(comm) as folder:
        saving = {"checkpoint": folder / "cp", "restore": "auto"}
        fit(Small(), epochs=1, **saving)
        _, warnings = fit(Small(100), epochs=2, **saving)
        history, _ = fit(Small(100), epochs=3, val_batch=50, **saving)
        if comm.rank == 0:
            assert not warnings
            assert [epoch["val_rows"] for epoch in history["epochs"]] == [8100, 8100, 50100]
            assert "kept_val_batch" not in history


def body_a_validation_that_fits_keeps_the_global_batch(comm):
    history, warnings = fit(Small(24), epochs=1)
    if comm.rank == 0:
        assert (history["epochs"][0]["val_rows"], warnings) == (24100, [])


MODEL_FILE = """
from tests.mpi.bodies_device_faults import Small

def get_model():
    return Small()
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("flags", ["--share-validation", "--val-data=val.h5", "--no-share-validation"])
def body_the_test_after_a_training_is_scored_in_smaller_batches(comm, flags):
    with shared_folder(comm) as folder, chdir(folder):
        if comm.rank == 0:
            for name in ("rows.h5", "val.h5", "test.h5"):
                with h5py.File(name, "w") as file:
                    file.update(features=X, labels=Y)
            Path("net.py").write_text(MODEL_FILE)
        comm.Barrier()
        with warnings_of_nnlo() as warnings:
            data = ["--model=net.py", "--train-data=rows.h5", "--test-data=test.h5"]
            TrainingDriver.train([*data, "--split-batches", "--batch=24", "--epochs=1", flags])
        if comm.rank == 0:
            history = json.loads(next(Path().glob("*_history.json")).read_text())
            state = torch.load(*Path().glob("*_weights.pt"))
            expected = cross_entropy(X @ state["weight"].T + state["bias"], Y).item()
            assert history["test"]["loss"] == pytest.approx(expected, rel=1e-5)
            assert sum("--val-batch" in text for text in warnings) == 1


def search(build, **options):
    return nnlo.search(build, {"lr": (0.01, 0.1)}, (X, Y), (X, Y), block_size=2, epochs=1, **OPTIONS | options)


def body_a_trial_is_validated_in_smaller_batches(comm):
    assert [trial["status"] for trial in search(lambda: Small(12), trials=2).trials] == ["done", "done"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["model", "function"])
def body_a_search_goes_on_after_the_device_of_one_rank_has_broken(comm, kind):
    def use_device(*_):
        if is_broken:
            raise torch.AcceleratorError("CUDA error: device-side assert triggered")
        return 1.0

    class Net(nn.Linear):
        def forward(self, x):
            return use_device() * super().forward(x)

    def run(**options):
        if kind == "model":
            return search(lambda: Net(4, 2), trials=4, **options)
        return nnlo.search(use_device, {"x": (0.0, 1.0)}, trials=4, block_size=2, verbose=False, **options)

    with shared_folder(comm) as folder:
        is_broken = comm.rank == 2
        with pytest.raises(RanksLost, match="no block with a working device"):
            run(checkpoint=folder / "search", opt_restore=True)
        is_broken = False
        result = run(checkpoint=folder / "search", opt_restore=True)
        assert [trial["status"] for trial in result.trials] == ["failed", "failed", "done", "done"]


def body_rank_zero_warns_once_of_gpus_that_another_rank_was_allotted(comm):
    WARNED_ONCE.clear()
    warn_once.cache_clear()
    with mock.patch.dict(os.environ, SLURM_GPUS_ON_NODE=str(comm.rank)), warnings_of_nnlo() as warnings:
        nnlo.fit(nn.Linear(4, 2), (X, Y), epochs=1, split_batches=True, verbose=False)
    assert comm.allgather(sum("Slurm has given this job GPUs" in text for text in warnings)) == [1, 0, 0]
