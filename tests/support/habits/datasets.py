"""Habits: what a script does with its dataset and sampler."""

import random

import numpy as np
import torch
from torch.utils.data import DataLoader, DistributedSampler, Sampler, WeightedRandomSampler

from tests.support.habits.script import Script


class Statistics(Script):
    needs = ("loader", "filled dataset")

    def before_training(self):
        rows = [row for batch in self.loader for row in batch[2][: self.real_samples(batch)].tolist()]
        self.report("samples", len(self.run.gather(torch.tensor(rows, dtype=torch.int64))))
        super().before_training()


class Preview(Script):
    needs = ("loader", "preview")

    def before_training(self):
        if self.run.is_main:
            self.model(next(iter(self.loader))[0])
        super().before_training()


class ChangingDataset(Script):
    replaces = ("dataset",)
    needs = ("epochs",)

    def begin_epoch(self):
        super().begin_epoch()
        self.dataset.scale = 0.8 + 0.1 * self.epoch


class GrowingDataset(Script):
    replaces = ("dataset", "size")
    needs = ("epochs",)
    takes_sizes = False

    def begin_epoch(self):
        super().begin_epoch()
        self.dataset.length = self.case.samples + 5 * self.epoch


def _augment(x):
    return x * random.uniform(0.9, 1.1) + 0.05 * np.random.normal() + 0.05 * torch.randn_like(x)


class Augmentation(Script):
    needs = ("loader",)
    must_split = True
    augments = True

    def make_loader(self, **options):
        self.dataset.augment = _augment
        return super().make_loader(**options)


class Shuffle(Script):
    replaces = ("sampler", "known order")
    needs = ("loader",)
    has_random_order = True

    def make_loader(self, **options):
        return super().make_loader(shuffle=True, **options)


class ShuffleByGenerator(Script):
    replaces = ("sampler", "preview")
    needs = ("loader",)

    def make_loader(self, **options):
        generator = torch.Generator().manual_seed(5 + self.run.worker)
        return super().make_loader(shuffle=True, generator=generator, **options)


class FilledInEachEpoch(Script):
    replaces = ("dataset", "preview", "filled dataset")
    needs = ("epochs",)

    def prepare(self):
        del self.dataset.scale
        super().prepare()

    def begin_epoch(self):
        super().begin_epoch()
        self.dataset.scale = 1.0


class Download(Script):
    def make_model(self):
        path = self.folder / "download"
        with self.run.main_first():
            if not path.exists():
                path.write_text(str(self.run.is_main))
        assert path.read_text() == "True"
        return super().make_model()


class Squeeze(Script):
    """No batch of the loader has a single sample, and the script relies on that."""

    replaces = ("size",)
    needs = ("loader",)
    takes_sizes = False

    def count_samples(self):
        return 4 * self.case.global_batch + 2

    def train_on(self, batch):
        assert batch[0].squeeze().dim() == 2 or self.case.mode != "allreduce"
        super().train_on(batch)


class DropLast(Script):
    replaces = ("sampler", "size")
    needs = ("loader",)

    def make_loader(self, **options):
        if self.is_plain and not self.case.splits:  # only the short batch of one worker is dropped
            kept = len(self.dataset) - len(self.dataset) % self.case.batch_size
            return super().make_loader(sampler=range(kept), **options)
        return super().make_loader(drop_last=True, **options)


class WeightedSampler(Script):
    replaces = ("sampler", "preview")  # in torch, a preview advances the generator
    needs = ("loader",)

    def make_loader(self, **options):
        weights = 1 + torch.arange(len(self.dataset)) % 3
        sampler = WeightedRandomSampler(weights, len(weights), generator=torch.Generator().manual_seed(3))
        return super().make_loader(sampler=sampler, **options)


class _EpochSampler(Sampler):
    def __init__(self, dataset):
        self.dataset = dataset
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(self.dataset)

    def __iter__(self):
        return iter(torch.randperm(len(self), generator=torch.Generator().manual_seed(self.epoch)).tolist())


class SetEpoch(Script):
    replaces = ("sampler",)
    needs = ("loader", "epochs")

    def make_sampler(self):
        return _EpochSampler(self.dataset)

    def make_loader(self, **options):
        return super().make_loader(sampler=self.make_sampler(), **options)

    def begin_epoch(self):
        super().begin_epoch()
        self.loader.sampler.set_epoch(7 + self.epoch)


class PreparedDistributedSampler(SetEpoch):
    replaces = ("sampler", "size")

    def count_samples(self):
        return self.case.samples - self.case.samples % self.case.workers

    def make_sampler(self):
        return DistributedSampler(self.dataset, self.run.num_workers, self.run.worker)


class UnpreparedDistributedSampler(Script):
    replaces = ("loader", "size")
    warnings = ("the steps do not take their batches from a pass",)
    can_split = False
    needs = ("epochs",)

    def count_samples(self):
        return self.case.samples - self.case.samples % self.case.workers

    def make_loader(self):
        self.sampler = DistributedSampler(self.dataset, self.run.num_workers, self.run.worker)
        return None

    def batches(self):
        self.sampler.set_epoch(self.epoch)
        return DataLoader(self.dataset, self.batch_size, sampler=self.sampler)
