"""Datasets and collate functions with a state: some depend on it, and others only keep it."""

import itertools
import random
from collections import OrderedDict
from functools import lru_cache, partial

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, default_collate

SAMPLES = 48
X = torch.arange(SAMPLES * 6.0).view(SAMPLES, 6).cos()
Y = torch.arange(SAMPLES) % 3


class Rows(Dataset):
    """Returns the row that `choose(self, index)` gives. The keywords become attributes."""

    def __init__(self, choose=None, **state):
        vars(self).update(state, choose=choose)

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        row = int(self.choose(self, index) if self.choose else index) % SAMPLES
        return X[row], Y[row]


class Walk(Rows):
    taken = 0

    def __getitem__(self, _):
        self.taken += 1
        return super().__getitem__(self.taken - 1)


def wrap_around(self, _):
    self.position = (self.position + 1) % 5
    return self.position


def take_from_class(self, index):
    self.positions[index % 3] += 1
    return 3 * self.positions[index % 3] + index % 3


def pop(self, _):
    self.left = self.left or list(range(SAMPLES))
    return self.left.pop()


def take_next(self, _):
    return next(self.rows)


def draw_image(self, index):
    self.rng.standard_normal(100_000)
    return index


def make_closure():
    rows = itertools.cycle(range(SAMPLES))
    return Rows(lambda *_: next(rows))


def make_torch_closure():
    generator = torch.Generator()
    return Rows(lambda *_: torch.randint(99, (), generator=generator))


#: The datasets with a cursor, each with the attributes that a read changes.
CURSORS = {
    "counter": (Walk, "dataset.taken"),
    "subset": (lambda: Subset(Walk(), range(SAMPLES - 1, -1, -1)), "dataset.dataset.taken"),
    "concat": (lambda: ConcatDataset([Walk()]), "dataset.datasets.0.taken"),
    "wrapping": (lambda: Rows(wrap_around, position=0), "dataset.position"),
    "dict of cursors": (lambda: Rows(take_from_class, positions=dict.fromkeys(range(3), 0)), "dataset.positions.0"),
    "array of cursors": (lambda: Rows(take_from_class, positions=np.zeros(3, int)), "dataset.positions"),
    "queue": (lambda: Rows(pop, left=[]), "dataset.left"),
    "iterator": (lambda: Rows(take_next, rows=iter(range(999))), ""),
    "count": (lambda: Rows(take_next, rows=itertools.count()), ""),
    "closure": (make_closure, ""),
}
#: The datasets that draw from a generator of their own, each with a part of its name.
GENERATORS = {
    "numpy": (lambda: Rows(lambda self, _: self.rng.integers(99), rng=np.random.default_rng(0)), "dataset.rng"),
    "much noise": (lambda: Rows(draw_image, rng=np.random.RandomState(0)), "dataset.rng"),
    "python": (lambda: Rows(lambda self, _: self.rng.randrange(99), rng=random.Random(0)), "dataset.rng"),
    "torch": (
        lambda: Rows(lambda self, _: torch.randint(99, (), generator=self.rng), rng=torch.Generator()),
        "dataset.rng",
    ),
    "closure": (make_torch_closure, "stateful_data.py, line"),
}


def cache_in_dict(self, index):
    self.calls += 1
    return self.cache.setdefault(index, np.array(index))


def cache_latest(self, index):
    self.misses += 1
    self.cache[f"{index}.png"] = np.array(index)
    if len(self.cache) > 2:
        self.cache.popitem(last=False)
    return index


def cache_in_slots(self, index):
    self.calls += 1
    self.slots[index] = X[index]
    return index


def cache_with_flags(self, index):
    self.calls += 1
    self.is_loaded[index] = True
    return index


def keep_index(self, index):
    self.last = index
    return index


def keep_chunk(self, index):
    self.chunk = index // 6
    return index


class Memoised(Rows):
    loads = 0

    @lru_cache(maxsize=4)  # noqa: B019
    def __getitem__(self, index):
        self.loads += 1
        return X[index], Y[index]


def seed_python(self, _):
    self.rng.seed(random.getrandbits(32))
    return self.rng.randrange(99)


def seed_torch(self, index):
    return torch.randint(99, (), generator=self.rng.manual_seed(index))


def replace_generator(self, index):
    self.rng = np.random.default_rng(index)
    return self.rng.integers(99)


#: The datasets whose samples are the same on any ranks.
INDEPENDENT = {
    "global generator": lambda: Rows(lambda *_: torch.randint(99, ()), rng=random.Random(0)),
    "dict": lambda: Rows(cache_in_dict, cache={}, calls=0),
    "full dict": lambda: Rows(cache_in_dict, cache={row: np.array(row) for row in range(SAMPLES)}, calls=0),
    "bounded dict": lambda: Rows(cache_latest, cache=OrderedDict(), misses=0),
    "slots": lambda: Rows(cache_in_slots, slots=[None] * SAMPLES, calls=0),
    "flags": lambda: Rows(cache_with_flags, is_loaded=torch.zeros(SAMPLES, dtype=torch.bool), calls=0),
    "lru_cache": Memoised,
    "last index": lambda: Rows(keep_index, last=-1),
    "chunk": lambda: Rows(keep_chunk, chunk=-1),
    "seeded python": lambda: Rows(seed_python, rng=random.Random(0)),
    "seeded torch": lambda: Rows(seed_torch, rng=torch.Generator().manual_seed(0)),
    "new generator": lambda: Rows(replace_generator, rng=np.random.default_rng(0)),
}


def add_noise(draw, samples):
    x, y = default_collate(samples)
    return x + float(draw()), y


class LazyNoise:
    """Makes its generator in the first call, as the collators of transformers do."""

    generator = None

    def __call__(self, samples):
        self.generator = self.generator or torch.Generator().manual_seed(0)
        return add_noise(partial(torch.rand, (), generator=self.generator), samples)
