"""Random streams for a user's code that must not draw from the stream of training: validation and data augmentation.

The global generators of torch, numpy and Python belong to all threads, and user code may seed them or hold their
methods. So they are swapped as a whole, and code that draws must not run while another thread trains.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.forks import reset_in_children

#: Held while the global generators are swapped. A background thread holds it to draw from the stream of training.
RNG_LOCK = threading.RLock()
reset_in_children(RNG_LOCK._at_fork_reinit)  # type: ignore[attr-defined]
#: Unlikely to be a seed that the probed code sets itself.
_PROBE_SEED = 0x5EED_0F_9A0BE


class RngState:
    """The states that the global generators have now."""

    def __init__(self) -> None:
        self._torch = [(generator, generator.get_state()) for generator in global_generators()]
        self._numpy = np.random.get_state(legacy=False)
        self._python = random.getstate()

    def restore(self) -> None:
        """Give the generators these states again."""
        for generator, state in self._torch:
            generator.set_state(state)
        np.random.set_state(self._numpy)
        random.setstate(self._python)


def seed_generators(seed: int) -> None:
    """Seed the generators that `RngState` saves."""
    for generator in global_generators():
        generator.manual_seed(seed)
    np.random.seed(seed % 2**32)
    random.seed(seed)


@contextmanager
def isolated_rng(seed: int) -> Iterator[None]:
    """A context in which the global generators start from `seed`; afterwards they go on as if it had not been."""
    with RNG_LOCK:
        before = RngState()
        try:
            seed_generators(seed)
            yield
        finally:
            before.restore()


def has_random_draws(work: Callable[[], object]) -> bool:
    """Whether `work` draws from a global generator, or seeds one. It is called once, within `isolated_rng`."""
    with isolated_rng(_PROBE_SEED):
        before = fingerprint_rng()
        work()
        return fingerprint_rng() != before


def fingerprint_rng() -> tuple[object, ...]:
    """A value that differs if the state of a global generator does."""
    numpy_state = np.random.get_state(legacy=False)
    numpy_draw = np.random.bytes(16)
    np.random.set_state(numpy_state)
    return fingerprint_torch_rng(), numpy_draw, random.getstate()


def fingerprint_torch_rng() -> object:
    """A value that differs if the state of one of torch's global generators does, also a device's."""
    return [generator.get_state().tolist() for generator in global_generators()]
