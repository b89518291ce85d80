"""Shared memory between ranks of one host: anonymous files, mapped by whoever is handed their descriptors.

The kernel frees them when the last process that maps them has ended, however it ended.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from collections import deque
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from nnlo.runtime.memory import create_memory_file
from nnlo.tensors.rows import Bytes

#: A message: in shared memory, or as it came on a socket. For the latter, numpy would have to be loaded into the caches
#: of a processor that just ran another rank, which takes longer than reading the message.
Payload: TypeAlias = "Bytes | memoryview"

PAGE = mmap.PAGESIZE

_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.restype = ctypes.c_ssize_t
_LIBC.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_LIBC.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)


def _map(descriptor: int, nbytes: int) -> ctypes.Array[ctypes.c_uint8]:
    """Map a file for as long as the result is in use. Python's `mmap` would keep a descriptor open meanwhile."""
    address = _LIBC.mmap(None, nbytes, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, descriptor, 0)
    if address == -1:
        raise OSError(ctypes.get_errno(), f"mmap: {os.strerror(ctypes.get_errno())}")
    memory = (ctypes.c_uint8 * nbytes).from_address(address)
    weakref.finalize(memory, _LIBC.munmap, address, nbytes).atexit = False
    return memory


class Segment:
    """A piece of shared memory that this rank has made; `number` is unique among its segments."""

    def __init__(self, number: int, nbytes: int) -> None:
        self.number = number
        self.nbytes = nbytes
        self.descriptor = create_memory_file(f"nnlo-{number}")
        weakref.finalize(self, os.close, self.descriptor)
        os.ftruncate(self.descriptor, nbytes)
        self.map = _map(self.descriptor, nbytes)


class Segments:
    """Allocates this rank's shared memory. A segment is reused once no tensor refers to its memory any more."""

    def __init__(self) -> None:
        self._count = 0
        self._free: dict[int, deque[Segment]] = {}
        self._by_address: dict[int, Segment] = {}

    def alloc(self, nbytes: int) -> Tensor:
        """Zeroed uint8 memory of shape (nbytes,), with at least one byte, at the start of a segment."""
        whole = -(-nbytes // PAGE) * PAGE
        free = self._free.setdefault(whole, deque())
        is_used = bool(free)  # the pages of a new segment are zero, and take no memory until they are touched
        segment = free.popleft() if is_used else self._create(whole)
        view = memoryview(segment.map)
        weakref.finalize(view, free.append, segment).atexit = False
        memory = torch.frombuffer(view, dtype=torch.uint8)
        self._by_address[memory.data_ptr()] = segment
        return memory[:nbytes].zero_() if is_used else memory[:nbytes]

    def _create(self, nbytes: int) -> Segment:
        self._count += 1
        return Segment(self._count, nbytes)

    def find(self, memory: Tensor) -> tuple[Segment, int] | None:
        """The segment that `memory` lies in, and its offset there in bytes; None for other memory."""
        segment = self._by_address.get(memory.data_ptr())
        if segment is not None:
            return segment, 0
        segment = self._by_address.get(memory.untyped_storage().data_ptr())
        return None if segment is None else (segment, int(memory.storage_offset()) * memory.element_size())


def map_segment(descriptor: int) -> Bytes:
    """Map another rank's segment as a whole, and close its descriptor."""
    try:
        return np.frombuffer(memoryview(_map(descriptor, os.fstat(descriptor).st_size)), dtype=np.uint8)
    finally:
        os.close(descriptor)
