"""Finds the random generators that the user's data hold, and keeps nnlo's own reads from advancing them.

Before training, all workers read a stream equally often, and `fit` then resets any generator that the stream holds.
While rank 0 reads a stream alone, as it does to validate, the generator gives separate random numbers, so the order of
the training does not change.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from nnlo.data.base import Data
from nnlo.data.loader import Batch, GeneratorLoader, mix_seed
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.walker import is_holder, list_members, walk
from nnlo.open_loop import find_unfinished_loop
from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.rng import RNG_LOCK
from nnlo.training.seeds import GeneratorState


def find_generators(roots: Mapping[str, Any]) -> dict[str, Any]:
    """Return the generators in the attributes of `roots`, by paths such as "dataset.rng", without the global ones."""
    known = [*global_generators(), np.random.mtrand._rand, vars(random)["_inst"]]
    found = {}
    for member in walk(roots, _list_parts):
        if type(member.value) in GeneratorState.KINDS and not any(member.value is other for other in known):
            known.append(member.value)
            found[member.path] = member.value
    return found


def _list_parts(_: str, value: Any) -> Mapping[Any, Any]:
    return getattr(value, "__dict__", {}) if isinstance(value, Data | DataLoader | Dataset) else list_members(value)


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    else:
        generator.seed(seed % 2**32)


class HeldStates:
    """A snapshot of some generators. As a context, it restores them at the end."""

    def __init__(self, generators: Iterable[Any]) -> None:
        self._states = [(holder, holder.state_dict()) for holder in map(GeneratorState, generators)]

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.restore()

    def restore(self) -> None:
        for holder, state in self._states:
            holder.load_state_dict(state)


@contextmanager
def keep_stream_state(stream: Any) -> Iterator[None]:
    """Undo what the body's reads do to the attributes and generators of a stream, which may count its passes."""
    parts = [member.value for member in walk({"stream": stream}, _list_parts)]
    attributes = [getattr(part, "__dict__", None) for part in parts if is_holder(part) or isinstance(part, DataLoader)]
    containers = [part for part in (*parts, *attributes) if type(part) in (list, set, dict)]
    with Snapshot().add_contents(containers), HeldStates(find_generators({"stream": stream}).values()):
        yield


def save_loop_generators(data: Any) -> HeldStates:
    """Return a snapshot of the generators in `data` from which the training data of a custom loop draw too."""
    loop = find_unfinished_loop()
    held = find_generators({"data": data}) if loop else {}
    if not (loop and held):
        return HeldStates([])
    trained = find_generators({"loaders": loop.list_training_loaders()}).values()
    return HeldStates(generator for generator in held.values() if any(generator is other for other in trained))


class _AsideLoader(GeneratorLoader):
    """Gives `generators` another stream while it reads, which starts from `seed` in each pass."""

    def __init__(self, generators: list[Any], seed: int, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._generators = generators
        self._seed = seed
        self._states = HeldStates([])

    def read(self, epoch: int, k: int) -> Batch | None:
        with RNG_LOCK, HeldStates(self._generators):  # training reads under the same lock
            self._states.restore()
            if epoch != self._epoch:
                for number, generator in enumerate(self._generators):
                    _seed(generator, mix_seed(self._seed, number))
            batch = super().read(epoch, k)
            self._states = HeldStates(self._generators)
        return batch


def choose_evaluation_loader(training_data: Data, seed: int) -> Callable[..., GeneratorLoader]:
    """Return the class of loader for passes that rank 0 makes alone, with the arguments of `GeneratorLoader`.

    Rank 0 may share its process with the first worker. If such a pass advanced a generator of `training_data`, that
    worker would shuffle otherwise than the others.
    """
    generators = list(find_generators({"data": training_data}).values()) if training_data.makes_batches else []
    return partial(_AsideLoader, generators, seed) if generators else GeneratorLoader
