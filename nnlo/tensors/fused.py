"""Loops in C for long vectors, which replace chains of torch calls and give the same results.

    if not fused("bin", (levels, gradient, upper, lower), 0.3, 0.3, 4):
        ...  # the same with torch

A loop reads and writes each vector once. A dozen calls take four times as long, even in blocks that fit into the cache.
The loops (fused.c) are compiled when nnlo is installed. Without a C compiler, or on processors other than x86-64 with
AVX2, torch does it all.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from ctypes import CDLL, Array, c_float, c_int, c_size_t, c_void_p
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor, float32, int8, uint8

#: What setup.py compiles. If a loop's arguments change, so must the number: what was compiled before is not used then.
MODULE = "nnlo.tensors._fused4"
#: For each loop, the types of its vectors and those of the numbers that follow them.
LOOPS: Mapping[str, tuple[Sequence[torch.dtype], Sequence[Any]]] = {
    "elastic": ([float32] * 2, [c_float]),
    "gem": ([float32] * 5, [*[c_float] * 4, c_int, c_int]),
    "bin": ([int8, *[float32] * 3], [c_float] * 3),
    "pack": ([int8, uint8], [c_int] * 3),
    "unpack": ([float32, uint8], [c_int] * 3),
    "unpack_small": ([int8, uint8], [c_int] * 3),
    "mean": ([int8], [c_void_p, c_size_t, c_float]),
    "descend": ([float32, int8], [c_float]),
    "average": ([float32, float32], [c_void_p, c_void_p, c_size_t, c_float]),
}


def is_supported() -> bool:
    """Whether there are loops for this processor."""
    return platform.machine() == "x86_64" and torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")


def _load_library() -> CDLL | None:
    """The compiled loops, if there are any that can be used."""
    spec = find_spec(MODULE)
    if spec is None or spec.origin is None or not is_supported():
        return None
    try:
        library = CDLL(spec.origin)
        for name, (vectors, numbers) in LOOPS.items():
            loop = getattr(library, name)
            loop.argtypes = [c_size_t, *[c_void_p] * len(vectors), *numbers]
            loop.restype = None
    except (OSError, AttributeError):
        return None
    return library


LIBRARY = _load_library()


def run_fused(name: str, vectors: Sequence[Tensor], *numbers: Any) -> bool:
    """Run a loop over contiguous `vectors` in main memory, the first of shape (n,).

    Returns False if the loops were not compiled, or if this one is not for vectors of these types or devices.
    """
    dtypes, _ = LOOPS[name]
    if LIBRARY is None or not vectors[0].is_cpu:
        return False
    if any(vector.dtype is not dtype for vector, dtype in zip(vectors, dtypes, strict=True)):
        return False
    getattr(LIBRARY, name)(vectors[0].numel(), *(vector.data_ptr() for vector in vectors), *numbers)
    return True


def pointer_array(vectors: Sequence[Tensor]) -> Array[c_void_p]:
    """The addresses of any number of vectors, for a loop that takes them as one argument."""
    return (c_void_p * len(vectors))(*(vector.data_ptr() for vector in vectors))


def float_array(values: Sequence[float]) -> Array[c_float]:
    """Any number of floats, for a loop that takes them as one argument."""
    return (c_float * len(values))(*values)
