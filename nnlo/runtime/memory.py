"""Makes the C library keep freed memory for the next batch.

By default glibc returns large allocations to the system at once, and the system has to zero each page before it is used
again: a training step of a network with 1.9 million parameters takes some 10,000 such pages
(`python benchmarks/allocation.py`).

Memory in huge pages: to copy from one process to another, the kernel looks up each page of both.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Mapping
from contextlib import suppress

import torch
from torch import Tensor

#: Environment variables that tune malloc: users who set one keep their own settings.
VARIABLES = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "MALLOC_MMAP_MAX_", "GLIBC_TUNABLES")

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
#: Larger allocations are still returned at once: glibc accepts no higher threshold.
LARGEST_KEPT = 32 << 20
#: Free bytes at the top of the heap above which glibc returns them.
MOST_FREE = 512 << 20


def keep_freed_memory(environment: Mapping[str, str] = os.environ) -> bool:
    """Raise glibc's thresholds; False with another C library, or if `environment` has settings for malloc."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None or any(name in environment for name in VARIABLES):
        return False
    return bool(mallopt(M_MMAP_THRESHOLD, LARGEST_KEPT)) and bool(mallopt(M_TRIM_THRESHOLD, MOST_FREE))


#: The size of a huge page in bytes, on most systems.
HUGE = 2 << 20


def zeros(nbytes: int) -> Tensor:
    """Zeros, uint8 of shape (nbytes,); in huge pages if that is at least one of them and the system has any."""
    if nbytes < HUGE or not hasattr(mmap, "MADV_HUGEPAGE"):
        return torch.zeros(nbytes, dtype=torch.uint8)
    pages = mmap.mmap(-1, nbytes + 2 * HUGE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError):  # this kernel has no huge pages
        pages.madvise(mmap.MADV_HUGEPAGE)
    whole = torch.frombuffer(pages, dtype=torch.uint8)
    return whole[-whole.data_ptr() % HUGE :][:nbytes]
