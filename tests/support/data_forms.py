"""The same samples in each container and form that a user may give."""

import uuid
from collections import namedtuple

import h5py
import numpy as np
import pandas as pd
import scipy.sparse
import torch
from torch.utils.data import DataLoader, IterableDataset


def _as_memmap(array):
    path = f"{uuid.uuid4()}.npy"
    np.save(path, array)
    return np.load(path, mmap_mode="r")


def _write_file(arrays):
    path = f"{uuid.uuid4()}.h5"
    with h5py.File(path, "w") as file:
        file.update(arrays)
    return path


def _as_pandas(array):
    kind = pd.Series if array.ndim == 1 else pd.DataFrame
    return kind(array, index=range(len(array), 0, -1))


class _Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


class _Batches:
    def __init__(self, samples, batch):
        self.loader = DataLoader(samples, batch)

    def __iter__(self):
        yield from self.loader


#: What holds one array. Files are written to the working directory.
ARRAYS = {
    "numpy": lambda array: array.astype(np.float64 if array.dtype.kind == "f" else array.dtype),
    "tensor": torch.tensor,
    "pandas": _as_pandas,
    "nested lists": np.ndarray.tolist,
    "list of rows": list,
    "masked": lambda array: np.ma.array(array, mask=False),
    "memmap": _as_memmap,
    "h5py": lambda array: h5py.File(_write_file({"array": array}))["array"],
    "sparse": lambda array: scipy.sparse.csr_matrix(array) if array.ndim == 2 else array,
}
#: What holds a list of samples, given the batch size.
SAMPLES = {
    "samples": lambda samples, _: samples,
    "loader": lambda samples, batch: DataLoader(samples, batch, shuffle=True),
    "stream": lambda samples, _: _Stream(samples),
    "batches": _Batches,
}
CONTAINERS = (*ARRAYS, *SAMPLES, "file")
#: "parameters" has the names of forward's parameters. Forms with "extra" have an array that is neither input nor label.
FORMS = ("tuple", "nested", "parameters", "dict and labels", "image", "named tuple", "extra", "extra, chosen")


def _arrange(form, inputs, labels):
    """The inputs, which are x or x and v, and the labels, which are a list of one array or of none."""
    named = dict(reversed(list(zip(("x", "v"), inputs, strict=False))))
    renamed = dict(zip(("image", "v"), inputs, strict=False))
    match form:
        case "tuple":
            return (*inputs, *labels)
        case "nested":
            return (list(inputs), *labels)
        case "dict and labels":
            return (named, *labels)
        case "parameters":
            return named | dict(zip(["target"], labels, strict=False))
        case "image":
            return renamed | dict(zip(["label"], labels, strict=False))
        case "named tuple":
            fields = renamed | dict(zip(["label"], labels, strict=False))
            return namedtuple("Sample", fields)(**fields)
    return {"a": inputs[-1]} | renamed | dict(zip(["truth"], labels, strict=False))


def make_data(container, form, inputs, labels, batch):
    """The data to give for numpy's `inputs`, and for `labels` unless those are None."""
    labels = [] if labels is None else [labels]
    if container == "file":
        return _write_file(_arrange(form, inputs, labels))
    if container in ARRAYS:
        convert = ARRAYS[container]
        return _arrange(form, list(map(convert, inputs)), list(map(convert, labels)))
    rows = range(len(inputs[0]))
    samples = [_arrange(form, [x[row] for x in inputs], [y[row] for y in labels]) for row in rows]
    return SAMPLES[container](samples, batch)
