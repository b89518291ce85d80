"""Keeps calls of `load_data` apart, since readers such as netCDF4 crash if two threads use them at once.

The training reads ahead in one thread while a validation reads in another. All `Data` objects of a process share one
lock, because they share the readers' libraries.

The lock is held where nnlo asks a `Data` for a file or a batch. `load_data` and `generate_data` do not take it
themselves, so a subclass may call those of its base class or of another object, also in threads of its own.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import TypeVar

from nnlo.runtime.forks import EndForks, reset_in_children

_Batch = TypeVar("_Batch")

_LOCK = threading.RLock()
reset_in_children(_LOCK._at_fork_reinit)  # type: ignore[attr-defined]


@contextmanager
def loading_alone() -> Iterator[None]:
    """A context for code that may call `load_data`. It waits until no other thread is in such a context."""
    with _LOCK, EndForks():
        yield


def iterate_alone(batches: Iterator[_Batch]) -> Iterator[_Batch]:
    """Take each batch within `loading_alone`. Other threads may load between two batches."""
    while True:
        with loading_alone():
            taken = list(islice(batches, 1))
        if not taken:
            return
        yield taken.pop()
