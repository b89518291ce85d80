"""How this process allocates memory: freed memory is kept for the next batch, and long messages lie in huge pages.

By default glibc returns large allocations to the system at once, and the system has to zero each page before it is used
again: a training step of a network with 1.9 million parameters takes some 10,000 such pages
(benchmarks/micro/malloc_settings.py). Huge pages speed up copies between processes, for which the kernel looks up each
page of both.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import sys
from collections.abc import Mapping
from contextlib import suppress

import torch
from torch import Tensor

#: Environment variables that tune malloc: users who set one keep their own settings.
VARIABLES = (
    "MALLOC_TRIM_THRESHOLD_",
    "MALLOC_MMAP_THRESHOLD_",
    "MALLOC_MMAP_MAX_",
    "MALLOC_TOP_PAD_",
    "GLIBC_TUNABLES",
)

M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_THRESHOLD = -3
#: Larger allocations are still returned at once: glibc accepts no higher threshold. Keeping all sizes
#: (MALLOC_MMAP_MAX_=0) would let the heap grow without bound when batch sizes vary.
MAX_KEPT_BYTES = 32 << 20
#: Free bytes at the top of the heap above which glibc returns them.
MAX_FREE_BYTES = 512 << 20
#: Other threads, such as that of a step with synchronised BatchNorm, get their memory in heaps of this size. glibc
#: returns an empty one whatever the threshold above, unless it is told to keep as much in reserve.
THREAD_HEAP_BYTES = 64 << 20
#: The number of Linux's system call memfd_create, by processor.
_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279, "ppc64le": 360}
_MFD_CLOEXEC = 1


def keep_freed_memory(environment: Mapping[str, str] = os.environ) -> bool:
    """Raise glibc's thresholds; False with another C library, or if `environment` has settings for malloc."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None or any(name in environment for name in VARIABLES):
        return False
    settings = {M_MMAP_THRESHOLD: MAX_KEPT_BYTES, M_TRIM_THRESHOLD: MAX_FREE_BYTES, M_TOP_PAD: THREAD_HEAP_BYTES}
    return all(mallopt(parameter, value) for parameter, value in settings.items())


def release_freed_memory(nbytes: int) -> None:
    """Return the free part of glibc's heap to the system, if the `nbytes` that were freed for good are many."""
    if nbytes > MAX_KEPT_BYTES and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


#: The size of a huge page in bytes, on most systems.
HUGE = 2 << 20


def zeros(nbytes: int) -> Tensor:
    """Zeros, uint8 of shape (nbytes,); in huge pages if that is at least one of them and the system has any."""
    if nbytes < HUGE or not hasattr(mmap, "MADV_HUGEPAGE"):
        return torch.zeros(nbytes, dtype=torch.uint8, device="cpu")
    pages = mmap.mmap(-1, nbytes + 2 * HUGE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError):  # this kernel has no huge pages
        pages.madvise(mmap.MADV_HUGEPAGE)
    whole = torch.frombuffer(pages, dtype=torch.uint8)
    return whole[-whole.data_ptr() % HUGE :][:nbytes]


def discard_shared_pages(memory: Tensor) -> None:
    """Return the pages of a contiguous tensor in shared memory to the system; all ranks then read zeros there.

    This does nothing to private memory.
    """
    start = memory.data_ptr() + -memory.data_ptr() % mmap.PAGESIZE
    pages = (memory.data_ptr() + memory.nbytes - start) // mmap.PAGESIZE
    if memory.is_cpu and memory.is_contiguous() and pages > 0 and hasattr(mmap, "MADV_REMOVE"):
        ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(pages * mmap.PAGESIZE), mmap.MADV_REMOVE)


def create_memory_file(name: str) -> int:
    """The descriptor of a new anonymous file, which processes can share without room in /dev/shm. Raises OSError.

    A Python that was built against an old C library, as conda's is, lacks `os.memfd_create` though the kernel has it.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC)
    number = _MEMFD_CREATE.get(platform.machine()) if sys.platform == "linux" else None
    if number is None:
        raise OSError(errno.ENOSYS, "this system has no memfd_create")
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    descriptor: int = syscall(ctypes.c_long(number), name.encode(), ctypes.c_long(_MFD_CLOEXEC))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"memfd_create: {os.strerror(ctypes.get_errno())}")
    return descriptor
