"""Loops in C for long vectors, which replace chains of torch calls and find the same numbers.

    if not fused("bin", (levels, gradient, upper, lower), 0.3, 0.3, 4):
        ...  # the same with torch

A loop reads and writes each vector once. A dozen calls take four times as long, even in blocks that fit into the cache.
The loops (fused.c) are compiled when nnlo is installed. Without a C compiler, or on processors other than x86-64 with
AVX2, torch does it all.
"""

from __future__ import annotations

import ctypes
import platform
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

#: What setup.py compiles. If a loop's arguments change, so must the number: what was compiled before is not used then.
MODULE = "nnlo.tensors._fused4"
FLOAT, SMALL, BYTE = torch.float32, torch.int8, torch.uint8
NUMBER, WHOLE = ctypes.c_float, ctypes.c_int
#: For each loop, the types of its vectors and those of the numbers that follow them.
LOOPS: Mapping[str, tuple[Sequence[torch.dtype], Sequence[Any]]] = {
    "elastic": ([FLOAT] * 2, [NUMBER]),
    "gem": ([FLOAT] * 5, [*[NUMBER] * 4, WHOLE, WHOLE]),
    "bin": ([SMALL, *[FLOAT] * 3], [NUMBER] * 3),
    "pack": ([SMALL, BYTE], [WHOLE] * 3),
    "unpack": ([FLOAT, BYTE], [WHOLE] * 3),
    "unpack_small": ([SMALL, BYTE], [WHOLE] * 3),
    "mean": ([SMALL], [ctypes.c_void_p, ctypes.c_size_t, NUMBER]),
    "descend": ([FLOAT, SMALL], [NUMBER]),
    "average": ([FLOAT, FLOAT], [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, NUMBER]),
}


def suits() -> bool:
    """Whether there are loops for this processor."""
    return platform.machine() == "x86_64" and torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")


def load() -> ctypes.CDLL | None:
    """The compiled loops, if there are any that can be used."""
    found = find_spec(MODULE)
    if found is None or found.origin is None or not suits():
        return None
    try:
        library = ctypes.CDLL(found.origin)
        for name, (vectors, numbers) in LOOPS.items():
            loop = getattr(library, name)
            loop.argtypes, loop.restype = [ctypes.c_size_t, *[ctypes.c_void_p] * len(vectors), *numbers], None
    except (OSError, AttributeError):
        return None
    return library


LIBRARY = load()


def fused(name: str, vectors: Sequence[Tensor], *numbers: Any) -> bool:
    """Run a loop over contiguous `vectors` in main memory, the first of shape (n,).

    Returns False if the loops were not compiled, or if this one is not for vectors of these types.
    """
    kinds, _ = LOOPS[name]
    if LIBRARY is None or any(vector.dtype is not kind for vector, kind in zip(vectors, kinds, strict=True)):
        return False
    getattr(LIBRARY, name)(vectors[0].numel(), *(vector.data_ptr() for vector in vectors), *numbers)
    return True


def pointers(vectors: Sequence[Tensor]) -> ctypes.Array[ctypes.c_void_p]:
    """Where any number of vectors lie, for a loop that takes them as one argument."""
    return (ctypes.c_void_p * len(vectors))(*(vector.data_ptr() for vector in vectors))


def floats(values: Sequence[float]) -> ctypes.Array[ctypes.c_float]:
    """Any number of floats, for a loop that takes them as one argument."""
    return (NUMBER * len(values))(*values)
