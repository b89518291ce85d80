"""Habits: random numbers for a whole batch, and for each sample. Plain torch replays what the workers have drawn."""

import random
from contextlib import nullcontext

import numpy as np
import torch

import nnlo
from tests.support.habits.script import WIDTH, Script


class ScaleOfEachBatch(Script):
    replaces = ("batch draw",)
    cures = ("same_random",)
    must_split = True

    def draw_scale(self):
        return 0.5 + torch.rand(())

    def train_on(self, batch):
        number = self.progress.batches
        if not self.is_plain:
            with nullcontext() if "same_random" in self.case.left_out else nnlo.same_random():
                self.drawn.scales[number] = self.draw_scale()
        super().train_on((batch[0] * self.drawn.scales[number], *batch[1:]))


class ScaleOfEachFeature(ScaleOfEachBatch):
    """Some parts have as many rows as there are features."""

    def draw_scale(self):
        return 0.5 + torch.rand(WIDTH)


class ScaleFromAsManyAsSamples(ScaleOfEachBatch):
    def draw_scale(self):
        return 0.5 + torch.rand(self.case.global_batch).median()


class ScaleFromNumpy(ScaleOfEachBatch):
    def draw_scale(self):
        return float(np.random.choice([0.5, 1.0, 1.5]))


class CoinOfPython(ScaleOfEachBatch):
    def draw_scale(self):
        return 0.5 if random.random() < 0.3 else 1.0


class NoiseOfEachSample(Script):
    replaces = ("noise",)
    is_exact = False
    is_exact_if_fixed = False  # it is drawn outside the function of run.accumulate

    def draw_noise(self, x):
        return torch.randn_like(x)

    def train_on(self, batch):
        number = self.progress.batches
        noise = self.drawn.noise[number] if self.is_plain else self.draw_noise(batch[0])
        if self.is_plain and self.case.sample_sizes:  # the workers have drawn for the sorted rows
            noise = noise[torch.tensor(self.case.sample_sizes)[batch[2]].argsort(stable=True).argsort()]
        super().train_on((batch[0] + 0.1 * noise, *batch[1:]))
        self.drawn.noise[number] = noise[: len(self.rows[-1])]


class NoiseFromNumpy(NoiseOfEachSample):
    def draw_noise(self, x):
        return torch.from_numpy(np.random.normal(0, 1, x.shape))
