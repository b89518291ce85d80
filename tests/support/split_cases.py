"""Trainings with split batches that follow from a seed: a form of data, a batch size, a loss and a recipe."""

from __future__ import annotations

import random
from contextlib import ExitStack
from unittest.mock import patch

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils import data as loading
from torch.utils.data import DataLoader

import nnlo
from nnlo.data import buffer
from tests.support.batch_losses import LOSSES

EPOCHS = 3
CLASS_WEIGHTS = torch.tensor([1.0, 8.0, 2.0], dtype=torch.float64)


class Stream(loading.IterableDataset):
    def __init__(self, items, shuffles=False):
        self.items = items
        self.shuffles = shuffles

    def __iter__(self):
        return iter(random.sample(self.items, len(self.items)) if self.shuffles else self.items)


class Generated(nnlo.Data):
    def __init__(self, case):
        super().__init__(case.batch)
        self.x = case.x.numpy()
        self.y = case.y.numpy()

    def generate_data(self):
        order = np.random.permutation(len(self.x))
        for start in range(0, len(order), self.batch_size):
            rows = order[start : start + self.batch_size]
            yield self.x[rows] + np.random.rand(len(rows), 1), self.y[rows]


def _load_uneven(case):
    batches = [range(case.batch), [3], range(2, 7), [8, 1, 9], range(10, 10 + case.batch)]
    return DataLoader(case.samples, batch_sampler=list(map(list, batches)))


def _load_weighted(case):
    sampler = loading.WeightedRandomSampler(1 + case.x[:, 0].abs(), 31, generator=case.generator)
    return case.load(sampler=sampler, generator=case.generator)


#: Loaders whose order the script fixes.
FIXED = {
    "generator": lambda case: case.load(shuffle=True, generator=case.generator),
    "in order": lambda case: case.load(),
    "drop_last": lambda case: case.load(shuffle=True, generator=case.generator, drop_last=True),
    "processes": lambda case: case.load(shuffle=True, generator=case.generator, num_workers=1, persistent_workers=True),
    "subset": lambda case: case.load(sampler=loading.SubsetRandomSampler(range(3, len(case.x)), case.generator)),
    "weighted": _load_weighted,
    "batch sampler": _load_uneven,
    "stream": lambda case: DataLoader(Stream(case.samples), case.batch),
    "ready batches": lambda case: DataLoader(Stream(list(case.load())), None),
}
FORMS = FIXED | {
    "shuffled": lambda case: case.load(shuffle=True),
    "arrays": lambda case: (case.x.numpy(), case.y.numpy()),
    "dicts": lambda case: [{"input": x, "label": y} for x, y in case.samples],
    "shuffled stream": lambda case: Stream([{"input": x, "label": y} for x, y in case.samples], shuffles=True),
    "generate_data": Generated,
    "file": lambda case: case.folder / "samples.h5",
    "large file": lambda case: case.folder / "samples.h5",
}


def _weighted_step(model, batch):
    x, y = batch.values() if isinstance(batch, dict) else batch
    return {"loss": functional.cross_entropy(model(x), y, CLASS_WEIGHTS), "samples": CLASS_WEIGHTS[y].sum()}


def _make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.8)


def _make_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


class Case:
    """The training of a seed; consecutive seeds go through all forms. Its files are in `folder`."""

    def __init__(self, seed, folder):
        rng = random.Random(seed)
        self.folder = folder
        self.form = list(FORMS)[seed % len(FORMS)]
        self.batch = rng.choice([7, 11, 20])
        self.objective = rng.choice(["mean", "class weights", "ignored label", "samples"])
        self.interval = rng.choice(["epoch", "step"])
        self.sync_every = rng.choice([1, 1, 2])
        self.shares_generator = rng.random() < 0.5
        self.generator = torch.Generator().manual_seed(seed)
        count = 4 * self.batch + rng.randrange(6)
        self.x = torch.randn(count, 4, dtype=torch.float64, generator=self.generator)
        self.y = self.x[:, :3].argmax(1)
        self.samples = list(zip(self.x, self.y, strict=True))
        weights = CLASS_WEIGHTS if self.objective in ("class weights", "samples") else None
        self.loss = nn.CrossEntropyLoss(weights, ignore_index=0 if self.objective == "ignored label" else -100)

    def write_file(self):
        with h5py.File(self.folder / "samples.h5", "w") as file:
            file.update(features=self.x.numpy(), labels=self.y.numpy())

    def load(self, **options):
        return DataLoader(self.samples, self.batch, **options)

    def build_model(self):
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))

    def _begin(self, generator_seed=0):
        torch.manual_seed(0)
        model = self.build_model().double()
        self.generator.manual_seed(generator_seed)
        return model, FORMS[self.form](self), self.load(generator=self.generator if self.shares_generator else None)

    def fit(self, comm, generator_seed=0, **changes):
        """The weights and the history."""
        model, data, val_data = self._begin(generator_seed)
        options = {"optimizer": _make_optimizer, "scheduler": _make_scheduler, "scheduler_interval": self.interval}
        options |= {"epochs": EPOCHS, "sync_every": self.sync_every, "validate_every": 4, "verbose": False}
        options |= {"step": _weighted_step} if self.objective == "samples" else {"loss": self.loss}
        if self.form != "batch sampler":
            options["batch"] = self.batch
        if self.form in ("dicts", "shuffled stream"):
            val_data = FORMS["dicts"](self)
        with ExitStack() as stack:
            if self.form == "large file":
                stack.enter_context(patch.object(buffer, "KEPT_BYTES", 0))
                options["shuffle_buffer"] = len(self.x) // 2 - 1
            history = nnlo.fit(model, data, val_data, split_batches=True, comm=comm, **options | changes)
        return model.state_dict(), history

    def interrupt(self, comm, **changes):
        """Train into the second epoch; returns the options with which `fit` resumes, whatever its generator is then."""
        folder = self.folder / "checkpoints"
        self.fit(comm, checkpoint=folder, callbacks=[_StopInSecondEpoch()], **changes)
        return {"restore": folder, "generator_seed": 99}

    def train_plainly(self):
        """The weights from the script without nnlo."""
        model, loader, val_loader = self._begin()
        optimizer = _make_optimizer(model)
        scheduler = _make_scheduler(optimizer)
        for _ in range(EPOCHS):
            batches = list(loader)
            for start in range(0, len(batches), self.sync_every):
                x, y = map(torch.cat, zip(*batches[start : start + self.sync_every], strict=True))
                optimizer.zero_grad()
                self.loss(model(x), y).backward()
                optimizer.step()
                if self.interval == "step":
                    scheduler.step()
            if self.interval == "epoch":
                scheduler.step()
            list(val_loader)
        return model.state_dict()


def _mix(samples):
    x, y = loading.default_collate(samples)
    return 0.7 * x + 0.3 * x.flip(0), y


class WholeBatchCase(Case):
    """A training whose loss is no mean, and in which BatchNorm or a `collate_fn` may need the global batch too."""

    def __init__(self, seed, folder):
        super().__init__(seed, folder)
        self.objective = list(LOSSES)[seed % len(LOSSES)]
        self.loss = LOSSES[self.objective]
        self.sync_every = 1
        self.normalises = seed % 3 != 2
        self.mixes = self.form in (*FIXED, "shuffled") and seed % 4 != 2

    def build_model(self):
        if not self.normalises:
            return super().build_model()
        norm = [nn.Unflatten(1, (2, 3)), nn.BatchNorm1d(2), nn.Flatten()]  # so that a batch may have one sample
        return nn.Sequential(nn.Linear(4, 6), *norm, nn.Tanh(), nn.Linear(6, 3))

    def _begin(self, generator_seed=0):
        model, data, val_data = super()._begin(generator_seed)
        if self.mixes and data.batch_sampler is not None:
            data.collate_fn = _mix
        return model, data, val_data

    def fit(self, comm, generator_seed=0, **changes):
        options = {"sync_batchnorm": self.normalises, "collate_whole": self.mixes}
        return super().fit(comm, generator_seed, **options | changes)


class _StopInSecondEpoch(nnlo.Callback):
    changes_training = True

    def on_train_batch_end(self, batch, logs):
        if logs["epoch"] > 1:
            self.manager.stop("interrupted", at_once=True)


def assert_same_weights(weights, expected):
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-9)


def assert_same_training(result, expected):
    """Compare the weights and the histories of two results of `fit`."""

    def list_figures(history):
        epochs = [entry[name] for entry in history["epochs"] for name in ("samples", "updates", "loss", "lr")]
        return epochs + [entry["val_loss"] for entry in history["validations"]]

    assert_same_weights(result[0], expected[0])
    assert list_figures(result[1]) == pytest.approx(list_figures(expected[1]), abs=1e-9)
