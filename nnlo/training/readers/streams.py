"""Tells whether a random generator has advanced in its stream, or was given a new seed."""

from __future__ import annotations

import copy
import random
from typing import Any

import numpy as np
import torch

#: The search for a later state ends after `_CHUNKS` times `_CHUNK` numbers, which is enough for the noise of an image.
_CHUNK = 1 << 16
_CHUNKS = 16
#: So many consecutive numbers identify a place in a stream.
_MARK = 4

Stream = torch.Generator | np.random.BitGenerator


def copy_stream(generator: Any) -> Stream:
    """Return a generator that has the state of a generator of torch, NumPy or Python, and shares nothing with it."""
    if isinstance(generator, torch.Generator):
        return torch.Generator(generator.device).set_state(generator.get_state())
    if isinstance(generator, np.random.Generator):
        return copy.deepcopy(generator.bit_generator)
    if isinstance(generator, random.Random):
        *key, position = generator.getstate()[1]
        state = {"bit_generator": "MT19937", "state": {"key": key, "pos": position}}
    else:
        state = generator.get_state(legacy=False)
    stream: np.random.BitGenerator = getattr(np.random, str(state["bit_generator"]))(0)
    stream.state = state
    return stream


def has_advanced(before: Stream, after: Stream) -> bool:
    """Whether `after` is a later place in the stream of `before`. Neither is changed."""
    if isinstance(before, torch.Generator) or isinstance(after, torch.Generator):
        if not (isinstance(before, torch.Generator) and isinstance(after, torch.Generator)):
            return False
        has_moved = not torch.equal(before.get_state(), after.get_state())
        return has_moved and before.initial_seed() == after.initial_seed()
    # These generators do not remember their seed, so the next numbers of `after` are sought among those of `before`.
    mark = copy.deepcopy(after).random_raw(_MARK)
    stream = copy.deepcopy(before)
    numbers = stream.random_raw(_MARK)
    if np.array_equal(numbers, mark):
        return False
    for _ in range(_CHUNKS):
        numbers = np.concatenate([numbers[-_MARK:], stream.random_raw(_CHUNK)])
        for start in np.flatnonzero(numbers == mark[0]):
            if np.array_equal(numbers[start : start + _MARK], mark):
                return True
    return False
