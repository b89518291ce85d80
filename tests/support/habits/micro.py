"""Habits: micro-batches. The lines from the forward pass to the loss move into the function of `run.accumulate`."""

import copy
import random

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from tests.support.habits.script import EPOCHS, WIDTH, Points, Script


class MicroBatches(Script):
    replaces = ("whole part",)
    micro_batch = 2
    _results = None

    def add_gradient(self, batch):
        if self.is_plain:
            super().add_gradient(batch)
        else:
            self.run.accumulate(self._compute_loss, batch)

    def fit(self, comm):
        """Train by `fit` with the function of `run.accumulate` as its step, and return the model's state."""
        self.seed()
        self.dataset = Points(self.count_samples())
        self.model = self.make_model()
        options = {"optimizer": self.make_optimizer(), "epochs": EPOCHS, "verbose": False, **self.case.options}
        nnlo.fit(self.model, self.make_loader(), step=lambda _, batch: self._compute_loss(batch), comm=comm, **options)
        return self.model.state_dict()

    def _compute_loss(self, batch):
        assert len(batch[0]) <= self.micro_batch
        self._results = []
        try:
            super().add_gradient(batch)
            return self._results.pop()
        finally:
            self._results = None

    def backward(self, loss, samples):
        if self._results is None:
            super().backward(loss, samples)
        else:
            self._results.append(loss if samples is None else {"loss": loss, "samples": samples})

    def gather_for_loss(self, value):
        return value if self.is_plain or "gather" in self.case.left_out else nnlo.gather(value)


class MicroBatchesOfCopies(MicroBatches):
    """Passes a new dict of new tensors, which may have the address of an earlier batch."""

    needs = ("fetching",)

    def add_gradient(self, batch):
        if self.is_plain:
            super().add_gradient(batch)
            return
        converted = {"x": batch[0].clone(), "y": batch[1].clone(), "rows": batch[2].clone()}
        self.run.accumulate(lambda part: self._compute_loss([*part.values()]), converted)


class MicroBatchesOfTwoLoaders(MicroBatches):
    replaces = ("whole part", "fetching", "weight", "length", "mean loss")
    needs = ("loader", "known order")
    warnings = ("sample_sizes sorts the batches of only one of the loaders",)
    must_split = True

    def before_training(self):
        points = Points(2 * self.case.other_samples, seed=2)
        self.other_loader = self.run.prepare(DataLoader(points, 2 * self.batch_size), train=True)
        super().before_training()

    def batches(self):
        for batch, other_batch in zip(super().batches(), self.other_loader, strict=False):
            self.other_batch = other_batch
            yield batch

    def real_samples(self, batch):
        return len(batch[0]) if self.is_plain else self.loader.samples

    def add_gradient(self, batch):
        if self.is_plain:
            super().add_gradient(batch)
        else:
            self.run.accumulate(self._compute_pair, (batch, self.other_batch))

    def _compute_pair(self, pair):
        self.other_batch = pair[1]
        return super()._compute_loss(pair[0])

    def loss(self, batch):
        pairs = [nnlo.gather((self.model(x), y)) for x, y, _ in (batch, self.other_batch)]
        return F.mse_loss(*pairs[0]) + 0.3 * F.mse_loss(*pairs[1])


class _FloatLinear(nn.Linear):
    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x.float()).double().tanh()


class MicroBatchesUnderAutocast(MicroBatches):
    replaces = ("whole part", "types")
    is_exact = False
    is_exact_if_fixed = False
    tolerance = 1e-2

    def make_model(self):
        model = super().make_model()
        model[3] = _FloatLinear(WIDTH, WIDTH)
        return model


class _MovingLayer(nn.Module):
    """Moves a buffer and a frozen copy of its weights in the next forward pass, if it is told to."""

    moves = False

    def __init__(self):
        super().__init__()
        self.online = nn.Linear(WIDTH, WIDTH)
        self.teacher = copy.deepcopy(self.online).requires_grad_(False)
        self.register_buffer("gain", torch.ones(()))

    def forward(self, x):
        if self.moves:
            self.moves = False
            self.gain.mul_(0.98)
            for slow, fast in zip(self.teacher.parameters(), self.online.parameters(), strict=True):
                slow.data.lerp_(fast.data, 0.2)
        return (x + 0.2 * self.online(x) + 0.2 * self.gain * self.teacher(x)).tanh()


class MicroBatchesThatChangeTheModel(MicroBatches):
    needs = ("forward", "weight")
    must_split = True

    def make_model(self):
        model = super().make_model()
        model[1] = _MovingLayer().double()
        return model

    def loss(self, batch):
        self.model[1].moves = True
        return super().loss(batch)


class FixedMicroBatches(MicroBatches):
    warnings = ("longer than an even split of the batch",)
    is_fixed = True
    must_split = True


class FixedMicroBatchesWithNoise(FixedMicroBatches):
    needs = ("step",)  # a line search needs a loss without noise
    is_exact = False

    def _compute_loss(self, batch):
        x = F.dropout(batch[0], 0.1) + 0.05 * torch.from_numpy(np.random.normal(size=batch[0].shape))
        return super()._compute_loss((x * random.uniform(0.9, 1.1), *batch[1:]))
