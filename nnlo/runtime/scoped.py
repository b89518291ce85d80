"""Process-wide settings that are undone afterwards, since the process may be a notebook."""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import psutil
import torch

from nnlo.runtime.memory import release_freed_memory

#: cuBLAS gives the same bits in every run only with one of its fixed workspaces.
_CUBLAS_WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"

#: Collections of the youngest generation before Python moves survivors to the oldest; its default is 10.
_YOUNG_COLLECTIONS = 200
#: The seconds of work beside which a collection of the whole heap is cheap.
_LONG_SECONDS = 2.0

_has_frozen = False
#: Within `collect_afterwards`, `_count_promotions()` and the time at its beginning or at its last collection.
_last_collection: tuple[int, float] | None = None


@contextmanager
def freeze_heap() -> Iterator[None]:
    """Exempt the objects that exist, above all torch's, from garbage collection, unless the program has frozen some.

    Only the first call in a process does so: between trainings that run back to back, no collection would ever see the
    garbage of the earlier ones.
    """
    global _has_frozen
    freezes = not _has_frozen and not gc.get_freeze_count()
    _has_frozen = True
    if freezes:
        gc.freeze()
    try:
        yield
    finally:
        if freezes:
            gc.unfreeze()


@contextmanager
def collect_afterwards() -> Iterator[None]:
    """Afterwards, free the reference cycles that the body has left, such as those around a model.

    Searching the whole heap takes longer than a short training. So the body's objects are kept in the young
    generations, and after a short body only these generations are searched. Of calls that overlap, as those of virtual
    ranks do, only the first has an effect.
    """
    global _last_collection
    if _last_collection is not None:
        yield
        return
    process = psutil.Process()
    resident = process.memory_info().rss
    thresholds = gc.get_threshold()
    gc.set_threshold(thresholds[0], max(thresholds[1], _YOUNG_COLLECTIONS))
    _last_collection = _count_promotions(), time.monotonic()
    try:
        yield
    finally:
        try:
            collect_now()
            release_freed_memory(process.memory_info().rss - resident)
        finally:
            _last_collection = None
            gc.set_threshold(*thresholds)


def collect_now() -> None:
    """Within `collect_afterwards`, free the reference cycles that its body has left so far."""
    global _last_collection
    if _last_collection is not None:
        promotions, since = _last_collection
        is_young = _count_promotions() == promotions and time.monotonic() - since < _LONG_SECONDS
        gc.collect(1 if is_young else 2)
        _last_collection = _count_promotions(), time.monotonic()


def _count_promotions() -> int:
    """How often young objects have been moved to the oldest generation."""
    return int(_has_frozen + sum(generation["collections"] for generation in gc.get_stats()[1:]))


@contextmanager
def keep_torch_threads() -> Iterator[None]:
    """Afterwards, torch has its present number of threads again: in this thread, and in threads that start later."""
    threads = torch.get_num_threads()
    try:
        yield
    finally:
        torch.set_num_threads(threads)  # even if unchanged here: new threads take the last number that any thread set


@contextmanager
def deterministic_kernels(is_wanted: bool) -> Iterator[None]:
    """If `is_wanted`, have torch use kernels whose results do not depend on timing, and refuse the others."""
    if not is_wanted:
        yield
        return
    was_on = torch.are_deterministic_algorithms_enabled()
    warned_only = torch.is_deterministic_algorithms_warn_only_enabled()
    is_frozen = torch.backends.flags_frozen()  # type: ignore[no-untyped-call]
    benchmarked = torch.backends.cudnn.benchmark and not is_frozen
    had_workspace = _CUBLAS_WORKSPACE in os.environ
    os.environ.setdefault(_CUBLAS_WORKSPACE, ":4096:8")
    torch.use_deterministic_algorithms(True)
    if benchmarked:
        torch.backends.cudnn.benchmark = False
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(was_on, warn_only=warned_only)
        if benchmarked:
            torch.backends.cudnn.benchmark = True
        if not had_workspace:
            os.environ.pop(_CUBLAS_WORKSPACE, None)
