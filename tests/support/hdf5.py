"""Writes HDF5 files with attributes and compound types, and with the libraries whose files nnlo reads."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from unittest.mock import patch

import h5py
import numpy as np
import pytest


def write(file="a.h5", attrs=None, **arrays):
    with h5py.File(file, "w") as handle:
        for name, array in arrays.items():
            handle[name] = array
        for name, values in (attrs or {}).items():
            handle[name].attrs.update(values)
    return file


def copy_file(file):
    """The path of a copy beside the file, to validate on the very samples that are trained on."""
    return str(shutil.copy(file, Path(file).with_name(f"copy_{Path(file).name}")))


def compound(columns):
    return np.rec.fromarrays(list(columns.values()), dtype=[(name, one.dtype) for name, one in columns.items()])


def write_frame(file, columns, key="jets", **options):
    """A test that calls this needs the mark `slow`."""
    pytest.importorskip("tables")
    pytest.importorskip("pandas").DataFrame(columns).to_hdf(file, key=key, mode="w", **options)
    return file


def import_netcdf():
    """A test that calls this needs the mark `slow`."""
    with patch.dict(os.environ):  # the import sets HDF5_PLUGIN_PATH, which would give filters to later processes
        return pytest.importorskip("netCDF4")
