"""Has a Keras model draw its seeds from torch's generator, which differs between workers and is in checkpoints."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.keras.backend import import_keras


class _Draws(threading.local):
    """The seeds that a thread has drawn since it took the model.

    Attributes:
        depth: The number of its open calls of `TorchSeeds.drawing`.
        seeds: The seeds of each stream, in their order.
        counts: How many of its stream's seeds each generator has taken.
    """

    def __init__(self) -> None:
        self.depth = 0
        self.seeds: defaultdict[Hashable, list[Tensor]] = defaultdict(list)
        self.counts: Counter[Any] = Counter()


class TorchSeeds:
    """Gives seeds to the `SeedGenerator`s of a model, and to Keras' global one.

    In Keras, generators with the same state give the same numbers: that is how two layers with one seed flip an image
    and its mask alike. So such generators share a stream of seeds here, which each of them reads from the start.
    """

    def __init__(self) -> None:
        self._global_generator = import_keras().random.SeedGenerator(0)
        self._streams: dict[Any, Hashable] = {self._global_generator: "global"}
        self._draws = _Draws()
        self._users = 0

    def add_layers(self, layers: Sequence[Any]) -> None:
        """Take in the generators of these layers."""
        for layer in layers:
            for generator in layer._seed_generators:
                self._streams[generator] = tuple(generator.state.value.tolist())

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Within the body, the generators draw from torch's. The caller has to hold the model's lock."""
        from keras.src.backend.common import global_state

        previous = global_state.get_global_attribute("global_seed_generator")
        global_state.set_global_attribute("global_seed_generator", self._global_generator)
        for generator in self._streams:
            generator.next = partial(self._draw, generator)
        self._users += 1
        self._draws.depth += 1
        try:
            yield
        finally:
            self._users -= 1
            self._draws.depth -= 1
            if not self._draws.depth:
                self._draws.seeds.clear()
                self._draws.counts.clear()
            if not self._users:  # another thread may be waiting in the middle of a call of the model
                for generator in self._streams:
                    vars(generator).pop("next", None)
            global_state.set_global_attribute("global_seed_generator", previous)

    def _draw(self, generator: Any, ordered: bool = True) -> Tensor:
        seeds = self._draws.seeds[self._streams[generator]]
        position = self._draws.counts[generator]
        self._draws.counts[generator] += 1
        if position == len(seeds):
            seeds.append(torch.randint(1 << 30, (2,), dtype=torch.int32, device="cpu"))
        return seeds[position]
