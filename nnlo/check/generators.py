"""Watches the random generators of NumPy and Python, which torch's dispatch mode cannot intercept."""

from __future__ import annotations

import gc
import json
import random
import tempfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, wraps
from typing import Any

import numpy as np

from nnlo.check.calls import FunctionCall
from nnlo.check.draws import Draws
from nnlo.runtime.rng import RNG_LOCK
from nnlo.training.seeds import GeneratorState

_NO_DRAWS = ("seed", "get_state", "set_state", "getstate", "setstate")

#: The generator objects that the script has created, each with a checksum of its state when it was found,
#: or when a sample has last drawn from it.
_own: dict[Any, int] = {}
#: NumPy's global generator, which virtual ranks replace for a time.
_GLOBAL_BITS = np.random.get_bit_generator()  # type: ignore[attr-defined]


class _WatchedState(np.random.RandomState):
    """Replaces NumPy's global `RandomState`, so that direct calls by SciPy and scikit-learn are intercepted too."""


@cache
def watch_global() -> None:
    """Patch the functions of `random` and `numpy.random` for good, so that `Draws` intercepts their calls."""
    modules: tuple[Any, ...] = (random, np.random)
    state: Any = np.random.mtrand._rand
    watched = _WatchedState(np.random.get_bit_generator())  # type: ignore[attr-defined]
    for module, generator in zip(modules, (vars(random)["_inst"], state), strict=True):
        for name in filter(lambda name: hasattr(generator, name), module.__all__):
            if name not in _NO_DRAWS:
                setattr(module, name, _watch(getattr(generator, name), module.__name__))
            if generator is state:
                setattr(watched, name, getattr(state if name in _NO_DRAWS else module, name))
    np.random.mtrand._rand = watched


def _watch(method: Any, module: str) -> Callable[..., Any]:
    @wraps(method)
    def draw(*args: Any, **kwargs: Any) -> Any:
        draws = Draws.current()
        return draws.draw(FunctionCall(method, (args, kwargs))) if draws else method(*args, **kwargs)

    draw.__module__ = module  # pickle finds a function by these names
    draw.__qualname__ = method.__name__
    return draw


def find_own() -> None:
    """Register the NumPy and Python generator objects that the script or its libraries have created so far.

    The generators of `tempfile` are left out: they only name the locks and sockets of DataLoader processes.
    """
    objects = gc.get_objects()
    namers = (item for item in objects if type(item).__module__ == tempfile.__name__)
    foreign = [_GLOBAL_BITS, np.random.get_bit_generator(), vars(random)["_inst"]]  # type: ignore[attr-defined]
    foreign += [value for namer in namers for value in getattr(namer, "__dict__", {}).values()]
    with RNG_LOCK:
        for item in objects:
            if _is_generator(type(item)) and not any(item is other for other in foreign):
                _own.setdefault(item, _digest(item))


def _is_generator(kind: type) -> bool:
    return kind is random.Random or issubclass(kind, np.random.BitGenerator)


def _digest(generator: Any) -> int:
    state = generator.state if isinstance(generator, np.random.BitGenerator) else GeneratorState(generator).state_dict()
    return zlib.crc32(json.dumps(state, default=lambda array: array.tolist()).encode())


def digest_own() -> set[int]:
    """Return a checksum of the state of each of the script's generators that was used, other than by a sample."""
    with RNG_LOCK:
        return {_digest(generator) for generator in _own} - set(_own.values())


@contextmanager
def watch_sample(held: Mapping[str, Any]) -> Iterator[list[str]]:
    """A context for reading a sample, whose list then has the generators that have advanced.

    These are the paths of those that are `held` by the dataset, and "" for one that `find_own` has found.
    """
    watched = [*held.items(), *(("", generator) for generator in _own)]
    before = [_digest(generator) for _, generator in watched]
    advanced: list[str] = []
    yield advanced
    for (path, generator), old in zip(watched, before, strict=True):
        if (new := _digest(generator)) != old:
            advanced.append(path)
            if generator in _own:
                _own[generator] = new
