"""Habits: seeds. Every job also has the habit of several runs in one script."""

import torch

from tests.support.habits.script import Script


class SeedForEachWorker(Script):
    replaces = ("seed",)

    def seed(self):
        torch.manual_seed(self.case.seed + self.run.worker)


class NoSeed(Script):
    """Torch starts each process with a seed of 64 bits. The test fixes them, so that a case can be repeated."""

    replaces = ("seed",)

    def seed(self):
        torch.manual_seed(2**60 + self.case.seed + 1000 * self.run.worker)


class SeedAfterPrepare(Script):
    def before_training(self):
        torch.manual_seed(100 + self.run.worker)
        super().before_training()
