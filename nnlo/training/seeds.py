"""Random streams: each purpose, and each rank where it matters, has its own seed, derived from the job's seed."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch

from nnlo.runtime.rng import RngState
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


def seed_construction(job_seed: int, purpose: SeedPurpose = SeedPurpose.MODEL) -> None:
    """Seed the global generators for the user's code that builds a model or datasets, which a resume builds again."""
    RngState.seed(derive_seed(job_seed, purpose), later_devices=True, as_stored=True)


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
