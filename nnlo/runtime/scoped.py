"""Process-wide settings that are undone afterwards, since the process may be a notebook."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

import torch

#: cuBLAS gives the same bits in every run only with one of its fixed workspaces.
_CUBLAS_WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"

_has_frozen = False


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
def deterministic_kernels(is_wanted: bool) -> Iterator[None]:
    """If `is_wanted`, have torch use kernels whose results do not depend on timing, and refuse the others."""
    if not is_wanted:
        yield
        return
    was_on = torch.are_deterministic_algorithms_enabled()
    warned_only = torch.is_deterministic_algorithms_warn_only_enabled()
    benchmarked = torch.backends.cudnn.benchmark
    had_workspace = _CUBLAS_WORKSPACE in os.environ
    os.environ.setdefault(_CUBLAS_WORKSPACE, ":4096:8")
    torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(was_on, warn_only=warned_only)
        torch.backends.cudnn.benchmark = benchmarked
        if not had_workspace:
            os.environ.pop(_CUBLAS_WORKSPACE, None)
