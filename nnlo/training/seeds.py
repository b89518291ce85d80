"""Random streams: each purpose, and each rank where it matters, has its own seed, derived from the job's seed."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch

from nnlo.runtime.accelerator import global_generators
from nnlo.tensors.structure import is_array, map_leaves

#: torch does not tell whether it was seeded. The seed that it draws itself has 64 bits, and those of nnlo have 63.
_SCRIPT_SEED_LIMIT = 2**44
#: How often `fit` or a custom loop has trained each model, and the seed that has divided its samples.
EARLIER_FITS: WeakKeyDictionary[object, tuple[int, int]] = WeakKeyDictionary()


class SeedPurpose(IntEnum):
    MODEL = 0  # initial weights: the same on every rank
    RANK = 1  # dropout and whatever user code draws: one stream per rank
    SHUFFLE = 2  # the order of the samples: the same on every rank
    SPLIT = 3  # which samples are held out for validation: the same on every rank
    ALGORITHM = 4  # random choices of modes and codecs: one stream per rank, and one common to all
    PARTS = 5  # which samples belong to which worker, if they are split: the same on every rank
    VALIDATION = 6  # whatever user code draws in a validation: the same in each, so that they can be compared
    LATER_FIT = 7  # the seed of a whole job, if its model was trained before
    LOADERS = 8  # generators that a dataset seeds in its loader processes
    DRAWN_BATCHES = 9  # torch's generators after each loss of a loop with `Run.split`


def derive_seed(seed: int, purpose: SeedPurpose, peer: int = 0) -> int:
    """A 63-bit seed for one purpose of one rank."""
    return int(np.random.SeedSequence([seed, purpose, peer]).generate_state(1, np.uint64)[0]) >> 1


def read_script_seed() -> int | None:
    """The seed that the user's script has given torch; None if there is none, or nnlo has seeded torch since."""
    seed = torch.initial_seed()
    return seed if seed < _SCRIPT_SEED_LIMIT else None


@dataclass(frozen=True)
class JobSeeds:
    """What all random numbers of a job follow from.

    Attributes:
        base: The option `seed`, or else the script's seed.
        split: The seed that divides the samples. A later `fit` of a model keeps it, so held-out samples stay unseen.
        earlier_fits: How often the model was trained before; 0 if the user has given a seed.
        is_from_script: Whether `base` is the script's seed, which gives way to the seed of a resumed run.
    """

    base: int
    split: int
    earlier_fits: int = 0
    is_from_script: bool = False

    @classmethod
    def of_script(cls) -> JobSeeds:
        """The seeds of a Python call without the option `seed`. Call this before nnlo seeds torch."""
        seed = read_script_seed() or 0
        return cls(seed, seed, is_from_script=True)

    @property
    def training(self) -> int:
        """The seed for orders and noise."""
        if self.earlier_fits:
            return derive_seed(self.base, SeedPurpose.LATER_FIT, self.earlier_fits) % 2**31
        return self.base

    def recorded(self) -> dict[str, int]:
        """The entries of a history and of a fingerprint. The keys are part of the file formats."""
        later_fit = {"earlier_fits": self.earlier_fits, "base_seed": self.base, "split_seed": self.split}
        return {"seed": self.training, **(later_fit if self.earlier_fits else {})}

    def continuing(self, recorded: Mapping[str, Any]) -> JobSeeds:
        """The seeds with which to continue the run whose history or fingerprint is `recorded`."""
        earlier_fits = recorded.get("earlier_fits", 0)
        base = self.base
        if self.is_from_script:
            base = recorded.get("base_seed" if earlier_fits else "seed", 0)
        split = recorded.get("split_seed", 0) if earlier_fits else base
        return JobSeeds(base, split, earlier_fits, self.is_from_script)


def seeds_by_purpose(seed: int, peers: Sequence[int], number: Callable[[int], int] = int) -> dict[str, Any]:
    """The seeds of a job by purpose, as its history records them; a peer's is derived from its `number`."""
    ranks = {str(peer): derive_seed(seed, SeedPurpose.RANK, number(peer)) for peer in peers}
    return {
        "model": derive_seed(seed, SeedPurpose.MODEL),
        "shuffle": derive_seed(seed, SeedPurpose.SHUFFLE),
        "ranks": ranks,
    }


def seed_everything(seed: int, data_seed: int | None = None) -> None:
    """Seed the global random generators of torch, numpy and Python, the latter two with `data_seed` if it is given.

    This lets the ranks of one worker draw the same batches, with numpy or Python, but each its own dropout masks.
    """
    data_seed = seed if data_seed is None else data_seed
    if torch.accelerator.is_available():
        torch.manual_seed(seed)
    else:  # the same, but that would first note a stack trace for each kind of device, which takes a millisecond
        torch.default_generator.manual_seed(seed)
    np.random.seed(data_seed % 2**32)
    random.seed(data_seed)


def get_random_state() -> dict[str, Any]:
    """The states of torch's, numpy's and Python's global random generators, as plain numbers and tensors."""
    kind, keys, position, has_gauss, gauss = np.random.get_state()
    version, numbers, pending = random.getstate()
    return {
        "torch": torch.get_rng_state(),
        "numpy": [str(kind), torch.from_numpy(np.asarray(keys, np.int64)), int(position), int(has_gauss), float(gauss)],
        "python": [version, torch.tensor(numbers, dtype=torch.int64, device="cpu"), pending],
    }


def set_random_state(state: dict[str, Any]) -> None:
    """Restore the states that `get_random_state` returned."""
    torch.set_rng_state(state["torch"])
    kind, keys, *rest = state["numpy"]
    np.random.set_state((kind, keys.numpy().astype(np.uint32), *rest))
    version, numbers, pending = state["python"]
    random.setstate((version, tuple(numbers.tolist()), pending))


@contextmanager
def keep_random_state() -> Iterator[None]:
    """Afterwards, the caller's random numbers go on as if nothing had been seeded or drawn."""
    state = get_random_state()
    generators = [(generator, generator.get_state()) for generator in global_generators()]
    try:
        yield
    finally:
        set_random_state(state)
        for generator, generator_state in generators:
            generator.set_state(generator_state)


@dataclass
class GeneratorState:
    """Gives a script's own random generator the two methods by which checkpoints hold an object."""

    KINDS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)

    generator: Any

    def state_dict(self) -> dict[str, Any]:
        generator = self.generator
        if isinstance(generator, torch.Generator):
            return {"state": generator.get_state()}
        if isinstance(generator, random.Random):
            return {"state": generator.getstate()}
        is_legacy = isinstance(generator, np.random.RandomState)
        state = generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state
        return {"state": map_leaves(state, is_array, np.ndarray.tolist)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if isinstance(self.generator, random.Random):
            self.generator.setstate(state["state"])
        elif isinstance(self.generator, np.random.Generator):
            self.generator.bit_generator.state = state["state"]
        else:
            self.generator.set_state(state["state"])
