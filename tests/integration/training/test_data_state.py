"""Data that keep state give `fit` and each trial of a search the samples that they give a plain loop."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.optimize.training import shared_objects
from tests.support.data_state import (
    VAL_X,
    VAL_Y,
    Scaling,
    ScalingStream,
    X,
    Y,
    assert_trains_as_plain_loop,
    build,
    load_scaling,
)


class Stream(IterableDataset):
    def __init__(self, x, y):
        self.samples = list(zip(x, y, strict=True))

    def __iter__(self):
        return iter(self.samples)


class Buffer:
    """Collates every batch into the same memory."""

    def __init__(self):
        self.x = torch.empty(8, 4, dtype=torch.float64)
        self.y = torch.empty(8, dtype=torch.long)

    def __call__(self, samples):
        x, y = zip(*samples, strict=True)
        return torch.stack(x, out=self.x[: len(x)]), torch.stack(y, out=self.y[: len(y)])


class Filling:
    """Yields the batches of a loader, as an iterable that is no DataLoader."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


@pytest.mark.sampled(4)
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("kind", ["dataset", "stream", "iterable", "micro-batches"])
def test_loaders_may_share_a_buffer(kind, ranks):
    def load():
        buffer = Buffer()
        dataset = Stream if kind == "stream" else TensorDataset
        loaders = [DataLoader(dataset(*pair), 8, collate_fn=buffer) for pair in ((X, Y), (VAL_X, VAL_Y))]
        return list(map(Filling, loaders)) if kind == "iterable" else loaders

    options = {"micro_batch": 2} if kind == "micro-batches" else {}
    assert_trains_as_plain_loop(load, **options, **({"comm": VirtualWorld(ranks)} if ranks > 1 else {}))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "settings",
    [
        {"num_workers": 2},
        {"num_workers": 1, "dataset": ScalingStream},
        pytest.param({"num_workers": 1, "multiprocessing_context": "spawn"}, marks=pytest.mark.slow),
    ],
    ids=["dataset", "stream", "spawn"],
)
def test_each_pass_of_loader_processes_begins_with_the_unchanged_dataset(settings):
    assert_trains_as_plain_loop(lambda: load_scaling(**settings))


def test_virtual_ranks_begin_each_pass_with_the_unchanged_dataset():
    assert_trains_as_plain_loop(lambda: load_scaling(num_workers=1), comm=VirtualWorld(3))


class Steady(Scaling):
    def set_epoch(self, epoch):
        """Does nothing, since the persistent processes of a plain loop would miss the change."""


def test_persistent_processes_keep_what_the_epochs_have_changed_but_not_what_the_set_up_has():
    assert_trains_as_plain_loop(lambda: load_scaling(Steady, num_workers=1, persistent_workers=True))


class Drifting(Dataset):
    """Changes a number, an array, a list and a generator while it is trained on."""

    def __init__(self):
        self.rows = np.tile(X.numpy(), (8, 1))
        self.order = list(range(len(X)))
        self.strength = 0.1
        self.random = random.Random(0)

    def set_epoch(self, epoch):
        self.strength *= 2
        self.random.shuffle(self.order)

    def __len__(self):
        return len(self.order)

    def __getitem__(self, index):
        row = self.order[index]
        self.rows[row] *= 1.1
        return torch.from_numpy(self.rows[row] + self.strength * self.random.random()), Y[row]


class Fading:
    factor = 1.0

    def collate(self, samples):
        self.factor *= 0.99
        x, y = torch.utils.data.default_collate(samples)
        return x * self.factor, y


def search(data):
    options = {"hyper_opt": "grid", "trials": 3, "optimizer": "sgd", "lr": 0.1, "epochs": 2, "verbose": False}
    return nnlo.search(lambda unused: build(), {"unused": [1, 2, 3]}, data, (VAL_X, VAL_Y), **options)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda dataset: dataset,
        lambda dataset: DataLoader(Subset(dataset, range(16)), 8, collate_fn=Fading().collate),
        lambda dataset: DataLoader(dataset, 8, shuffle=True, generator=torch.Generator().manual_seed(0)),
    ],
    ids=["dataset", "collate_fn", "generator"],
)
def test_equal_trials_get_equal_data_and_leave_them_as_given(wrap):
    dataset, given = Drifting(), Drifting()
    first, *others = (trial["value"] for trial in search(wrap(dataset)).trials)
    assert first is not None and others == [first, first]
    assert (dataset.strength, dataset.order) == (given.strength, given.order)
    assert np.array_equal(dataset.rows, given.rows) and dataset.random.getstate() == given.random.getstate()


def test_no_trial_trains_on_a_changed_array_that_is_too_large_for_a_copy(monkeypatch, caplog):
    monkeypatch.setattr(shared_objects, "_MOST_DATA_BYTES", 0)
    assert [trial["value"] is None for trial in search(Drifting()).trials] == [False, True, True]
    assert "too large to be reset" in caplog.text
