"""The generators of NumPy and Python, which no mode of torch reaches: the global ones, and the script's own."""

from __future__ import annotations

import gc
import json
import random
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from nnlo.runtime.rng import RNG_LOCK, isolated_rng

_own: set[Any] = set()


def find_own() -> None:
    """Look for the generators that the script or its libraries have made so far."""
    found = (item for item in gc.get_objects() if _is_generator(type(item)))
    with RNG_LOCK:
        _own.update(set(found) - {np.random.get_bit_generator(), vars(random)["_inst"]})  # type: ignore[attr-defined]


def _is_generator(kind: type) -> bool:
    return kind is random.Random or issubclass(kind, np.random.BitGenerator)


def _get_state(generator: Any) -> Any:
    return generator.getstate() if isinstance(generator, random.Random) else generator.state


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.state = state


def _digest(state: Any) -> int:
    return zlib.crc32(json.dumps(state, default=np.ndarray.tolist).encode())


def digest_global() -> int:
    """A number that changes with each draw from the global generators."""
    with RNG_LOCK:
        return _digest([np.random.get_state(legacy=False), random.getstate()])


def digest_own() -> set[int]:
    """Such a number for each of the script's generators."""
    with RNG_LOCK:
        return {_digest(_get_state(generator)) for generator in _own}


@contextmanager
def isolate_all(seed: int) -> Iterator[None]:
    """Like `isolated_rng`, but for the script's generators too."""
    with isolated_rng(seed):
        states = {generator: _get_state(generator) for generator in _own}
        for generator in states:
            _set_state(generator, _get_state(type(generator)(seed)))
        try:
            yield
        finally:
            for generator, state in states.items():
                _set_state(generator, state)
