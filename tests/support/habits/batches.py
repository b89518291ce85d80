"""Habits: where the batches come from."""

import itertools

import torch
from torch.utils.data import DataLoader, IterableDataset

from tests.support.habits.script import STEPS_PER_EPOCH, Points, Script, error_of


class LoaderProcesses(Script):
    replaces = ("processes",)
    needs = ("loader",)

    def make_loader(self, **options):
        return super().make_loader(num_workers=1, **options)


class PersistentProcesses(LoaderProcesses):
    needs = ("loader", "dataset")  # the processes keep their copy of it, but only until a resume

    def make_loader(self, **options):
        return super().make_loader(persistent_workers=True, **options)


class _ShiftingLoader(DataLoader):
    def __iter__(self):
        for x, y, rows in super().__iter__():
            yield x + 0.1, y, rows


class LoaderSubclass(Script):
    needs = ("loader", "known order")

    def make_loader(self, **options):
        return super().make_loader(kind=_ShiftingLoader, **options)


class _Stream(IterableDataset):
    def __init__(self, points):
        self.points = points

    def __iter__(self):
        return (self.points[row] for row in range(len(self.points)))


class Stream(Script):
    replaces = ("sampler", "length")
    needs = ("loader",)
    takes_sizes = False

    def make_loader(self, kind=DataLoader, **options):
        return kind(_Stream(self.dataset), self.batch_size, **options)


class _PositionedStream(_Stream):
    position = 0

    def __iter__(self):
        while self.position < len(self.points):
            self.position += 1
            yield self.points[self.position - 1]
        self.position = 0


class StreamWithPosition(Stream):
    replaces = ("sampler", "length", "preview")
    needs = ("loader", "fetching")

    def make_loader(self, kind=DataLoader, **options):
        return kind(_PositionedStream(self.dataset), self.batch_size, **options)


class _WithoutLoader(Script):
    replaces = ("loader",)
    takes_sizes = False
    warnings = ("the steps do not take their batches from a pass",)

    def make_loader(self):
        return None

    def batches(self):
        return (self.draw() for _ in range(STEPS_PER_EPOCH))

    def share_of(self, rows):
        return self.dataset[self.split(rows)]


class DrawnBatches(_WithoutLoader):
    has_random_order = True

    def draw(self):
        rows = torch.randint(len(self.dataset), (self.batch_size,))
        return self.share_of(rows) if self.case.splits else self.dataset[rows]


class UnevenSlices(_WithoutLoader):
    replaces = ("loader", "weight")

    def draw(self):
        size = self.case.workers * self.case.batch_size + 1
        return self.share_of((self.progress.batches * size + torch.arange(size)) % len(self.dataset))

    def weight(self, batch):
        return len(batch[0])


class DataFromTheModel(_WithoutLoader):
    @torch.no_grad()
    def draw(self):
        x, y, rows = self.share_of(self.progress.batches + torch.arange(self.case.workers * self.case.batch_size))
        return x + 0.1 * self.model(x).repeat(1, 2), y, rows


class _TwoLoaders(Script):
    replaces = ("fetching", "weight", "length")
    needs = ("loader", "known order")
    warnings = ("sample_sizes sorts the batches of only one of the loaders",)

    def before_training(self):
        points = Points(self.case.other_samples, seed=2)
        self.other_loader = self.run.prepare(DataLoader(points, self.batch_size), train=True)
        super().before_training()

    def real_samples(self, batch):
        return len(batch[0]) if self.is_plain else self.loader.samples

    def weight(self, batch):
        return None if self.is_plain or self.micro_batch else self.loader.samples

    def add_gradient(self, batch):
        super().add_gradient(batch)
        samples = None if self.is_plain else self.other_loader.samples
        self.backward(0.3 * error_of(self.model, self.other_batch), samples)


class ZippedLoaders(_TwoLoaders):
    def batches(self):
        for batch, other_batch in zip(super().batches(), self.other_loader, strict=False):
            self.other_batch = other_batch
            yield batch


class NewIteratorInEachStep(_TwoLoaders):
    def batches(self):
        for batch in super().batches():
            self.other_batch = next(iter(self.other_loader))
            yield batch


class Prefetcher(Script):
    replaces = ("fetching",)
    needs = ("loader",)

    def prepare(self):
        self.run.prepare(*self.objects())
        self.loader = self.run.prepare(self.loader, ahead=1, sample_sizes=self.list_sizes())

    def batches(self):
        iterator = iter(super().batches())
        upcoming = next(iterator, None)
        while upcoming is not None:
            batch = upcoming
            upcoming = next(iterator, None)
            yield batch


class GroupsOfBatches(Script):
    """Fetches three batches before it trains on them."""

    replaces = ("fetching", "weight", "length", "update", "step count")  # run.step goes up with a fetch
    needs = ("loader", "epochs", "known order")

    def batches(self):
        iterator = iter(super().batches())
        while group := list(itertools.islice(iterator, 3)):
            yield from group

    def add_gradient(self, batch):
        self.named_batch = batch
        super().add_gradient(batch)
        self.rows[-1] = batch[2][: self.real_samples(batch)].tolist()


class SkippedAndConverted(Script):
    """Holds no tensor of the first batches, which it skips, and so looks like a prefetcher."""

    replaces = ("fetching", "length")
    needs = ("loader", "epochs", "known order", "update")

    def batches(self):
        for number, batch in enumerate(super().batches()):
            self.named_batch = batch[2]
            batch = [part.clone() for part in batch]
            if number >= 2 or self.progress.batches:
                yield batch


class LoaderForEachEpoch(Script):
    replaces = ("dataset",)
    needs = ("loader", "epochs", "fetching")

    def begin_epoch(self):
        super().begin_epoch()
        self.dataset = Points(self.count_samples(), seed=10 + self.epoch)
        self.loader = self.run.prepare(self.make_loader(), train=True, sample_sizes=self.list_sizes())
