"""Masked cells of numpy's arrays are missing values, as those of a netCDF file are."""

from __future__ import annotations

from typing import Any

import numpy as np

from nnlo.tensors.structure import find_label_key, map_leaves


def fill_masked(part: Any, ignore_label: int | None = None) -> Any:
    """An array, or a structure of arrays, with NaN in the masked cells; integers get `ignore_label` if there is one."""

    def fill(array: Any) -> Any:
        if not np.ma.is_masked(array):
            return array.data
        if array.dtype.kind in "iu" and ignore_label is not None:
            return array.astype(np.int64).filled(ignore_label)
        return np.where(array.mask, np.nan, array.data)

    return map_leaves(part, np.ma.isMaskedArray, fill)


def fill_masked_batch(batch: Any, ignore_label: int | None) -> Any:
    """`fill_masked` for a batch of arrays, of which only the labels get `ignore_label`."""
    if type(batch) in (tuple, list) and len(batch) > 1:
        batch = type(batch)([*batch[:-1], fill_masked(batch[-1], ignore_label)])
    elif type(batch) is dict and (key := find_label_key(batch)):
        batch = {**batch, key: fill_masked(batch[key], ignore_label)}
    return fill_masked(batch)
