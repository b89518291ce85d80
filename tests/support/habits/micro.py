"""Habits: micro-batches. The lines from the forward pass to the loss move into the function of `run.accumulate`."""

import random

import numpy as np
import torch
import torch.nn.functional as F

import nnlo
from tests.support.habits.script import Script


class MicroBatches(Script):
    replaces = ("whole part",)
    micro_batch = 2
    _results = None

    def add_gradient(self, batch):
        if self.is_plain:
            super().add_gradient(batch)
        else:
            self.run.accumulate(self._compute_loss, batch)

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


class FixedMicroBatches(MicroBatches):
    is_fixed = True
    must_split = True


class FixedMicroBatchesWithNoise(FixedMicroBatches):
    needs = ("step",)  # a line search needs a loss without noise
    is_exact = False

    def _compute_loss(self, batch):
        x = F.dropout(batch[0], 0.1) + 0.05 * torch.from_numpy(np.random.normal(size=batch[0].shape))
        return super()._compute_loss((x * random.uniform(0.9, 1.1), *batch[1:]))
