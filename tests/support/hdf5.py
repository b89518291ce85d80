"""Writes HDF5 files with attributes and compound types."""

from __future__ import annotations

import h5py
import numpy as np


def write(file="a.h5", attrs=None, **arrays):
    with h5py.File(file, "w") as handle:
        for name, array in arrays.items():
            handle[name] = array
        for name, values in (attrs or {}).items():
            handle[name].attrs.update(values)
    return file


def compound(columns):
    return np.rec.fromarrays(list(columns.values()), dtype=[(name, one.dtype) for name, one in columns.items()])
