"""Categorical columns as AnnData stores them: integer codes that index a dataset of categories."""

from __future__ import annotations

import posixpath

import h5py

from nnlo.data.hdf5.files import check_filters, find_member, find_sources, guard_shared_buffer, open_file
from nnlo.data.schema import describe_conflict
from nnlo.errors import DataError


def read_categories(file: str, dataset: h5py.Dataset) -> dict[str, int]:
    """The code of each category; empty unless the dataset holds codes.

    Raises:
        DataError: If the dataset is virtual, and its sources number the categories differently.
    """
    if dataset.dtype.kind not in "iu":
        return {}
    codes = {name: code for code, name in enumerate(_read_names(file, dataset))}
    for path, name in dict.fromkeys((path, name) for _, path, name in find_sources(dataset) if path):
        with open_file(path) as handle:
            of_source = read_categories(path, handle[name])
        if conflict := describe_conflict(of_source, codes):
            raise DataError(
                f"{file}: the list of categories of '{name}' in its source {path} has {conflict} in the rest of "
                f"'{dataset.name.lstrip('/')}'"
            )
        codes |= of_source
    return codes


def _read_names(file: str, dataset: h5py.Dataset) -> list[str]:
    categories = None
    if posixpath.basename(dataset.name) == "codes":
        categories = find_member(dataset.parent, "categories")
    elif "categories" in dataset.attrs and isinstance(dataset.attrs["categories"], h5py.Reference):  # AnnData 0.7
        categories = dataset.file[dataset.attrs["categories"]]
    if isinstance(categories, h5py.Group):  # a nullable array
        categories = find_member(categories, "values")
    if not isinstance(categories, h5py.Dataset) or categories.ndim != 1:
        return []
    check_filters(file, categories)
    with guard_shared_buffer(categories):
        names = categories[()].tolist()
    return [name.decode(errors="replace") if isinstance(name, bytes) else str(name) for name in names]
