"""The random generator objects of torch, NumPy and Python, behind one set of functions."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

#: More than a few, so that a permutation is another one afterwards too.
_SKIPPED_DRAWS = 17


def is_generator(value: Any) -> bool:
    """Whether a value is a random generator that has a state."""
    kinds = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
    return isinstance(value, kinds) and not isinstance(value, random.SystemRandom)


def get_state(generator: Any) -> Any:
    """A copy of the generator's state."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


def set_state(generator: Any, state: Any) -> None:
    """Give a generator a result of `get_state`."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)


def advance(generator: Any) -> None:
    """Have a generator give other numbers than it would have."""
    if isinstance(generator, torch.Generator):
        torch.rand(_SKIPPED_DRAWS, generator=generator, device=generator.device)
    else:
        for _ in range(_SKIPPED_DRAWS):
            generator.random()
