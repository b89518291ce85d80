"""Keeps arrays as a few numbers, so that a record of any model is small, and compares the ranks' with one process's."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from nnlo.tensors.named import as_real
from nnlo.tensors.sharded import is_sharded
from nnlo.tensors.structure import list_arrays, map_leaves

Numbers = NDArray[np.float64]

#: Relative distances up to this are rounding in float64.
TOLERANCE = 1e-9
#: A shorter vector may be nothing but rounding.
ZERO = 1e-12
_SKETCH_SIZE = 32
#: The most elements of an array that is kept whole, since it may hold indices.
_MOST_INDICES = 1 << 20


@dataclass
class Summary:
    """An array.

    Attributes:
        shape: Its shape.
        sums: For each row, the sum of a function of its elements that tells values apart.
        values: The array itself, if it is a scalar or may hold indices.
        is_used: Whether a gradient has flowed through it. That is followed for scalars and for gathered rows.
    """

    shape: tuple[int, ...]
    sums: Numbers
    values: NDArray[Any] | None = None
    is_used: bool = False

    @property
    def is_scalar(self) -> bool:
        return self.shape in ((), (1,))


class Match(Enum):
    """How the ranks' arrays relate to an array of one process."""

    #: Joined, they have its rows, in some order.
    PARTS = auto()
    #: Each of them is that array.
    COPIES = auto()
    #: Each has its rows in another order.
    REORDERED = auto()
    #: They are indices that each part counts from zero, as a batch of graphs does.
    RENUMBERED = auto()
    #: They are scalars with other values.
    SCALARS = auto()
    #: They cannot be joined, as when each part is padded by itself.
    SHAPES = auto()
    VALUES = auto()


def measure_distance(expected: Numbers, found: Numbers) -> float:
    """The distance of two vectors, relative to the longer."""
    if expected.shape != found.shape or not np.isfinite([expected, found]).all():
        return math.inf
    length = max(np.linalg.norm(expected), np.linalg.norm(found))
    return float(np.linalg.norm(found - expected) / length) if length > ZERO else 0.0


def are_close(expected: Any, found: Any) -> bool:
    """Whether two numbers or vectors are equal but for rounding."""
    return measure_distance(np.asarray(expected), np.asarray(found)) <= TOLERANCE


def read_values(array: Any) -> Numbers:
    """The values of an array, or of a tensor on any device and in any layout."""
    if isinstance(array, np.ndarray):
        return np.asarray(array.real, np.float64)
    tensor = array.detach().full_tensor() if is_sharded(array) else array.detach()
    return np.asarray(as_real(tensor.to_dense().resolve_conj()).to("cpu", torch.float64).numpy(force=True))


def sketch(tensors: Sequence[Any]) -> Numbers:
    """A random projection of each tensor, which roughly keeps lengths and distances. None counts as zeros."""
    projections = np.zeros((len(tensors), _SKETCH_SIZE))
    for projection, tensor in zip(projections, tensors, strict=True):
        if tensor is not None:
            values = read_values(tensor).ravel()
            factors = np.random.default_rng(0).standard_normal(len(values))
            projection += np.pad(values * factors, (0, -len(values) % _SKETCH_SIZE)).reshape(-1, _SKETCH_SIZE).sum(0)
    return projections.ravel()


def list_summarised(structure: Any) -> list[Any]:
    """The arrays in any structure that have a `Summary`."""
    return [array for array in list_arrays(structure) if not (getattr(array, "is_nested", False) or is_sharded(array))]


def summarise(structure: Any, is_batch: bool = False) -> list[Summary]:
    """The arrays in any structure. In a batch, a column of floats may hold indices too, as a detector's boxes do."""
    summaries = []
    for array in list_summarised(structure):
        values = read_values(array)
        terms = np.sin(np.arcsinh(np.nan_to_num(np.atleast_1d(values))) + 1)
        summary = Summary(tuple(array.shape), terms.sum(tuple(range(1, terms.ndim))))
        may_be_indices = (is_batch or "int" in str(array.dtype)) and values.ndim <= 2 and values.size <= _MOST_INDICES
        if may_be_indices or summary.is_scalar:
            summary.values = values.copy()
        summaries.append(summary)
    return summaries


def digest_samples(samples: Any) -> float:
    """A number that follows from the arrays, numbers and texts in any structure."""
    plain: list[Any] = []
    map_leaves(samples, lambda part: isinstance(part, str | int | float), plain.append)
    checksum = zlib.crc32(repr(plain).encode()) / 2**32
    return checksum + sum(float(summary.sums.sum()) for summary in summarise(samples))


def compare_all(whole: Sequence[Summary], parts: Sequence[Sequence[Summary]]) -> list[Match]:
    """The `Match` of each array of a structure; none for a list with arrays for each sample."""
    if any(len(arrays) != len(whole) for arrays in parts):
        return []
    return [_compare(array, pieces) for array, *pieces in zip(whole, *parts, strict=True)]


def _compare(whole: Summary, pieces: Sequence[Summary]) -> Match:
    if all(piece.shape == whole.shape for piece in pieces):
        if all(are_close(whole.sums, piece.sums) for piece in pieces):
            return Match.COPIES
        if whole.is_scalar:
            return Match.SCALARS
        is_reordered = all(are_close(np.sort(whole.sums), np.sort(piece.sums)) for piece in pieces)
        return Match.REORDERED if is_reordered else Match.VALUES
    match = _compare_parts(whole, pieces)
    return Match.RENUMBERED if match is not Match.PARTS and _is_renumbered(whole, pieces) else match


def _compare_parts(whole: Summary, pieces: Sequence[Summary]) -> Match:
    """Rows beyond those of the whole are padding."""
    expected = whole.sums
    if all(piece.shape[1:] == whole.shape[1:] for piece in pieces):
        sums = np.concatenate([piece.sums for piece in pieces])[: len(expected)]
    elif sum(math.prod(piece.shape) for piece in pieces) == math.prod(whole.shape):  # the samples are on another axis
        sums = np.array([sum(piece.sums.sum() for piece in pieces)])
        expected = expected.sum(keepdims=True)
    else:
        return Match.SHAPES
    if sums.shape != expected.shape:
        return Match.SHAPES
    return Match.PARTS if are_close(np.sort(expected), np.sort(sums)) else Match.VALUES


def _is_renumbered(whole: Summary, pieces: Sequence[Summary]) -> bool:
    """Whether the pieces are stretches of the whole along some axis, but for an offset in each one's indices."""
    arrays = [piece.values for piece in pieces if piece.values is not None and piece.values.ndim == len(whole.shape)]
    if whole.values is None or len(arrays) < len(pieces):
        return False
    return any(
        _are_shifted(whole.values.swapaxes(0, axis), [array.swapaxes(0, axis) for array in arrays])
        for axis in range(whole.values.ndim)
    )


def _are_shifted(whole: NDArray[Any], pieces: list[NDArray[Any]]) -> bool:
    overlap = int(sum(map(len, pieces)) == len(whole) + len(pieces) - 1)  # as of the borders between graphs
    start = 0
    for piece in pieces:
        stretch = whole[start : start + len(piece)]
        if stretch.shape != piece.shape:
            return False
        shifts = np.nan_to_num(stretch) - np.nan_to_num(piece)
        may_be_shifted = (piece == piece.round()).all(0) & (start > 0)
        if (shifts != shifts[:1] * may_be_shifted).any():
            return False
        start += len(piece) - overlap
    return True
