"""Reduces arrays to small summaries, and compares the ranks' summaries with those of the single-process run."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.utils.rnn import PackedSequence, pad_packed_sequence

from nnlo.tensors.named import as_real
from nnlo.tensors.sharded import is_sharded
from nnlo.tensors.structure import is_array, map_leaves

Numbers = NDArray[np.float64]

#: Relative distances up to this are rounding in float64.
TOLERANCE = 1e-9
#: A vector with a smaller norm counts as zero, since it may be nothing but rounding error.
ZERO = 1e-12
_SKETCH_SIZE = 32
#: An array that may hold indices is stored in full if it has at most this many elements.
_MOST_INDICES = 1 << 20


@dataclass
class Summary:
    """A small stand-in for an array or tensor, by which two runs can be compared without storing their data.

    Attributes:
        sums: A checksum for each row: the sum of a nonlinear function of the row's elements.
        values: The array itself, if it is a scalar or may hold indices.
        is_used: Whether a gradient has flowed through the tensor; tracked only for scalars and gathered tensors.
        ends: By axis, the checksums of only the first and only the last position on it. One of these is no padding.
    """

    shape: tuple[int, ...]
    sums: Numbers
    values: NDArray[Any] | None = None
    is_used: bool = False
    ends: dict[int, tuple[Numbers, Numbers]] = field(default_factory=dict)

    @property
    def is_scalar(self) -> bool:
        return self.shape in ((), (1,))


class Match(Enum):
    """How the arrays that the ranks have at some point relate to the array that the single-process run has there."""

    #: Concatenated, the ranks' arrays have the rows of the single-process array, in some order.
    PARTS = auto()
    #: Each rank has the whole single-process array.
    COPIES = auto()
    #: Each rank has all rows of the single-process array, but in another order.
    REORDERED = auto()
    #: The arrays hold indices that each rank counts from zero, as in a batch of graphs.
    RENUMBERED = auto()
    #: The arrays are scalars, and their values differ.
    SCALARS = auto()
    #: The shapes do not add up, as when each rank pads its part of the batch to another length.
    SHAPES = auto()
    #: The values differ, and the shapes fit, or differ only by padding.
    VALUES = auto()


def measure_distance(expected: Numbers, found: Numbers) -> float:
    """Return the Euclidean distance over the larger norm; inf if the shapes differ or a value is not finite."""
    if expected.shape != found.shape or not np.isfinite([expected, found]).all():
        return math.inf
    length = max(np.linalg.norm(expected), np.linalg.norm(found))
    return float(np.linalg.norm(found - expected) / length) if length > ZERO else 0.0


def are_close(expected: Any, found: Any) -> bool:
    """Return whether two numbers or vectors are equal up to float64 rounding (`TOLERANCE`, relative)."""
    return measure_distance(np.asarray(expected), np.asarray(found)) <= TOLERANCE


def read_values(array: Any) -> Numbers:
    """Return a NumPy array, or a tensor on any device (also sparse or sharded), as a float64 NumPy array."""
    if isinstance(array, np.ndarray):
        return np.asarray(array.real, np.float64)
    tensor = array.detach().full_tensor() if is_sharded(array) else array.detach()
    return np.asarray(as_real(tensor.to_dense().resolve_conj()).to("cpu", torch.float64).numpy(force=True))


def sketch(tensors: Sequence[Any]) -> Numbers:
    """Compress each tensor to 32 numbers by a fixed random projection, and return them concatenated.

    The projection roughly preserves norms and distances, so two runs can compare their weights or gradients without
    storing them. None counts as a tensor of zeros.
    """
    projections = np.zeros((len(tensors), _SKETCH_SIZE))
    for projection, tensor in zip(projections, tensors, strict=True):
        if tensor is not None:
            values = read_values(tensor).ravel()
            factors = np.random.default_rng(0).standard_normal(len(values))
            projection += np.pad(values * factors, (0, -len(values) % _SKETCH_SIZE)).reshape(-1, _SKETCH_SIZE).sum(0)
    return projections.ravel()


def list_summarised(structure: Any) -> list[Any]:
    """Return the arrays in a nested structure that `summarise` covers: all but nested and sharded tensors.

    A `PackedSequence` becomes one array with a row for each sample.
    """
    found: list[Any] = []

    def collect(part: Any) -> Any:
        found.append(_pool_steps(part) if isinstance(part, PackedSequence) else part)
        return part

    map_leaves(structure, lambda part: is_array(part) or isinstance(part, PackedSequence), collect)
    return [array for array in found if not (getattr(array, "is_nested", False) or is_sharded(array))]


def _pool_steps(packed: PackedSequence) -> torch.Tensor:
    """Return checksums over the steps of each sequence. Its own tensors are ordered by time, and not by sample."""
    terms = torch.from_numpy(_make_terms(read_values(packed.data)))
    rows, _ = pad_packed_sequence(PackedSequence(terms, packed.batch_sizes), batch_first=True)
    return rows.sum(1) if packed.unsorted_indices is None else rows.sum(1)[packed.unsorted_indices.cpu()]


def _make_terms(values: Numbers) -> Numbers:
    return np.asarray(np.sin(np.arcsinh(np.nan_to_num(np.atleast_1d(values))) + 1))


def _sum_rows(terms: Numbers) -> Numbers:
    return np.asarray(terms.sum(tuple(range(1, terms.ndim))))


def summarise(structure: Any, is_batch: bool = False) -> list[Summary]:
    """Return a `Summary` (shape and row checksums) of each array or tensor in a nested structure.

    Scalars, and integer arrays that may hold indices, also keep their values. With `is_batch`, float arrays do too,
    since a column of floats may hold indices, as in a detector's boxes.
    """
    summaries = []
    for array in list_summarised(structure):
        values = read_values(array)
        terms = _make_terms(values)
        summary = Summary(tuple(array.shape), _sum_rows(terms))
        for axis in range(1, values.ndim if values.size else 0):
            summary.ends[axis] = _sum_rows(terms.take([0], axis)), _sum_rows(terms.take([-1], axis))
        may_be_indices = (is_batch or "int" in str(array.dtype)) and values.ndim <= 2 and values.size <= _MOST_INDICES
        if may_be_indices or summary.is_scalar:
            summary.values = values.copy()
        summaries.append(summary)
    return summaries


def digest_samples(samples: Any) -> float:
    """Return a checksum of the arrays, numbers and strings in `samples`, to tell whether runs read the same data."""
    plain: list[Any] = []
    map_leaves(samples, lambda part: isinstance(part, str | int | float), plain.append)
    checksum = zlib.crc32(repr(plain).encode()) / 2**32
    return checksum + sum(float(summary.sums.sum()) for summary in summarise(samples))


def compare_all(whole: Sequence[Summary], parts: Sequence[Sequence[Summary]]) -> list[Match]:
    """Compare each array of the single-process run (`whole`) with its counterparts on the ranks (`parts`).

    Returns a `Match` for each array, or [] if a rank has another number of arrays, as with one array for each sample.
    """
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
    """Return the `Match` of the ranks' concatenated `pieces` with the array `whole`; surplus rows are padding."""
    expected = whole.sums
    if all(piece.shape[1:] == whole.shape[1:] for piece in pieces):
        sums = np.concatenate([piece.sums for piece in pieces])[: len(expected)]
    elif sum(math.prod(piece.shape) for piece in pieces) == math.prod(whole.shape):  # the samples are on another axis
        sums = np.array([sum(piece.sums.sum() for piece in pieces)])
        expected = expected.sum(keepdims=True)
    else:
        has_rows = sum(len(piece.sums) for piece in pieces) == len(whole.sums)
        has_longest = any(piece.shape[1:] == whole.shape[1:] for piece in pieces)
        differs_beside_padding = has_rows and has_longest and any(is_part_of(whole, one) is False for one in pieces)
        return Match.VALUES if differs_beside_padding else Match.SHAPES
    if sums.shape != expected.shape:
        return Match.SHAPES
    return Match.PARTS if are_close(np.sort(expected), np.sort(sums)) else Match.VALUES


def is_part_of(whole: Summary, piece: Summary) -> bool | None:
    """Return whether each row of `piece` is one of `whole`; None if their shapes do not allow a comparison.

    If `piece` is padded less on one axis, only the first or the last position on that axis has to agree.
    """
    if whole.is_scalar or len(piece.shape) != len(whole.shape):
        return None
    axes = [axis for axis in range(1, len(whole.shape)) if piece.shape[axis] != whole.shape[axis]]
    if not axes:
        return _has_rows(whole.sums, piece.sums)
    if len(axes) > 1 or not (whole.ends and piece.ends) or len(piece.sums) >= len(whole.sums):
        return None
    return any(map(_has_rows, whole.ends[axes[0]], piece.ends[axes[0]]))


def _has_rows(expected: Numbers, found: Numbers) -> bool:
    bounded = np.concatenate([[-math.inf], np.sort(expected), [math.inf]])
    above = np.searchsorted(bounded, found)
    distances = np.minimum(bounded[above] - found, found - bounded[above - 1])
    return bool((distances <= TOLERANCE * (1 + np.abs(found))).all())


def _is_renumbered(whole: Summary, pieces: Sequence[Summary]) -> bool:
    """Return whether the ranks' `pieces` are consecutive slices of `whole`, except that indices are offset."""
    arrays = [piece.values for piece in pieces if piece.values is not None and piece.values.ndim == len(whole.shape)]
    if whole.values is None or len(arrays) < len(pieces):
        return False
    return any(
        _are_shifted(whole.values.swapaxes(0, axis), [array.swapaxes(0, axis) for array in arrays])
        for axis in range(whole.values.ndim)
    )


def _are_shifted(whole: NDArray[Any], pieces: list[NDArray[Any]]) -> bool:
    overlap = int(sum(map(len, pieces)) == len(whole) + len(pieces) - 1)  # borders of graphs occur twice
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
