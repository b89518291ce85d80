"""Sums over all samples of a set, which depend neither on their order nor on the container that holds them."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.datasets.order_digest import to_numpy
from nnlo.tensors.structure import is_array, list_arrays, list_non_tensors


def sum_samples(batches: Iterable[tuple[Any, int]]) -> dict[str, Any] | None:
    """Sum up batches, each of which comes with its number of samples.

    Returns:
        None if a batch has anything but arrays of numbers with a row for each sample. Otherwise a dict that checkpoints
        store. Its `form` has each array's elements in a sample, and whether they have half precision; only sums of the
        same form can be compared. Its `sums` have a number for each array, and a last one that changes if features are
        paired with other labels.
    """
    form: list[list[int]] = []
    totals: NDArray[np.float64] = np.zeros(())
    for batch, samples in batches:
        arrays = list_arrays(batch)
        has_rows = all(array.shape[:1] == (samples,) for array in arrays)
        if not (arrays and has_rows and all(map(is_array, list_non_tensors(batch)))):
            return None
        form = list(map(_describe_array, arrays))
        rows = np.array([_sum_each_row(array) for array in arrays])
        totals = totals + np.append(rows.sum(axis=1), np.log1p(rows).prod(axis=0).sum())
    if not (form and np.isfinite(totals).all()):
        return None
    *array_sums, joint_sum = totals.tolist()
    ordered = sorted(zip(form, array_sums, strict=True))  # a dict may have the arrays in another order than a tuple
    return {"form": [part for part, _ in ordered], "sums": [*(total for _, total in ordered), joint_sum]}


def _describe_array(array: Any) -> list[int]:
    is_half = str(array.dtype).endswith("float16")
    return [math.prod(array.shape[1:]), int(is_half)]


def _sum_each_row(array: Any) -> NDArray[np.float64]:
    values = np.real(to_numpy(array)).astype(np.float64)
    values = values.reshape(len(values), math.prod(values.shape[1:]))
    np.nan_to_num(values, copy=False, posinf=0.0, neginf=0.0)
    weights = np.linspace(1, 2, values.shape[1])
    return np.asarray(np.abs(values) @ weights + values @ weights / 2)  # no terms cancel, and signs count
