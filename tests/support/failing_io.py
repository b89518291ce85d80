"""Reads each form of data again and again, with an I/O error at another open or read each time.

In an empty folder, with failing_io.c in LD_PRELOAD: `python -m tests.support.failing_io read|fit|predict [FORM...]`.
It prints a line of JSON with the endings of each form, and the calls whose failure has led to each.
"""

import ctypes
import itertools
import json
import logging
import sys
import tempfile
from contextlib import ExitStack

import h5py
import numpy as np
import torch
from h5py import h5s
from torch.utils.data import Dataset, IterableDataset

import nnlo
from nnlo import io_errors
from nnlo.data.h5 import H5Data
from nnlo.data.sources import as_data
from nnlo.errors import FileSystemError

ROWS = 8
#: Two rows fill HDF5's sieve buffer.
X = np.arange(1, ROWS * 8000 + 1, dtype=np.float32).reshape(ROWS, -1)
Y = X[:, :1].copy()


def write_files():
    for name, rows in {"plain": np.s_[:], "part0": np.s_[:4], "part1": np.s_[4:]}.items():
        with h5py.File(f"{name}.h5", "w") as file:
            file.update(features=X[rows], labels=Y[rows])
    with h5py.File("packed.h5", "w") as file:
        file.create_dataset("features", data=2 * X, chunks=(4, 8000)).attrs["scale_factor"] = 0.5
        file["labels"] = Y
    with h5py.File("gzipped.h5", "w") as file:
        file.create_dataset("features", data=X, chunks=(4, 8000), compression=1)
        file["labels"] = Y
    with h5py.File("link.h5", "w") as file:
        file.update(features=h5py.ExternalLink("plain.h5", "features"), labels=Y)
    with h5py.File("virtual.h5", "w") as file:
        layout = h5py.VirtualLayout(X.shape, X.dtype)
        layout[:4] = h5py.VirtualSource("part0.h5", "features", X[:4].shape)
        layout[4:] = h5py.VirtualSource("part1.h5", "features", X[4:].shape)
        file.create_virtual_dataset("features", layout)
        file["labels"] = Y
    with h5py.File("pattern.h5", "w") as file:
        space = h5s.create_simple((0, 8000), (h5s.UNLIMITED, 8000))
        space.select_hyperslab((0, 0), (h5s.UNLIMITED, 1), (4, 1), (4, 8000))
        properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        properties.set_virtual(space, b"part%b.h5", b"features", h5s.create_simple((4, 8000)))
        h5py.h5d.create(file.id, b"features", h5py.h5t.NATIVE_FLOAT, space, properties)
        file["labels"] = Y


class Samples(Dataset):
    def __init__(self, features):
        self.features = features

    def __len__(self):
        return ROWS

    def __getitem__(self, row):
        return self.features[row], Y[row]


class Stream(IterableDataset):
    def __init__(self, features):
        self.features = features

    def __iter__(self):
        return zip(self.features, Y, strict=True)


class Loaded(nnlo.Data):
    def __init__(self, features):
        super().__init__(2)
        self.features = features
        self.set_file_names(["plain.h5"])

    def load_data(self, file):
        return np.stack(list(self.features)), Y


PATHS = ("plain", "packed", "gzipped", "link", "virtual", "pattern")
#: For data in a file that the script has open: that file, and a function from its features to the data.
OPEN = {
    "arrays": ("plain.h5", lambda features: (features, Y)),
    "virtual-arrays": ("virtual.h5", lambda features: (features, Y)),
    "group": ("plain.h5", lambda features: features.file),
    "dataset": ("plain.h5", Samples),
    "stream": ("plain.h5", Stream),
    "load_data": ("plain.h5", Loaded),
    "open-path": ("plain.h5", lambda features: "plain.h5"),
}
#: The forms whose file the script has open for writing, so that nnlo shares its handle.
SHARED = ("open-path",)


def compare(batch):
    """The number of samples in a batch, whose features must be those of its labels."""
    x, y = map(np.asarray, batch.values() if isinstance(batch, dict) else batch)
    if not np.array_equal(x, X[Y[:, 0].searchsorted(y[:, 0])]):
        sys.exit("other samples")  # probes would suppress an exception
    return len(x)


def read(source):
    data = as_data(source, 2)
    try:
        if isinstance(data, H5Data):
            assert data.count_file(source) == ROWS
            assert not data.describe_file(source).unwritten
            batches = (data.read_rows(source, start, start + 2) for start in range(0, ROWS, 2))
        else:
            batches = (x if y is None else (x, y) for x, y in data.checked_batches())
        assert sum(map(compare, batches)) == ROWS
    finally:
        data.close_files()


def fit(source):
    def step(model, batch):
        return model(torch.ones(compare(batch), 1)).mean()

    options = {"batch": 2, "epochs": 1, "verbose": False, "checkpoint": tempfile.mkdtemp(dir=".")}
    assert nnlo.fit(torch.nn.Linear(1, 1), source, source, step=step, **options)["train_samples"] == ROWS


def predict(source):
    names = {"features_name": "features"} if isinstance(source, h5py.File) else {}
    assert np.array_equal(nnlo.predict(torch.nn.Identity(), source, batch=2, **names), X)


def list_endings(use, form):
    calls, first, last = (ctypes.c_int.in_dll(ctypes.CDLL(None), name) for name in ("calls", "first", "last"))
    endings = {}
    for number in itertools.count(1):
        with ExitStack() as stack:
            source = f"{form}.h5"
            if form in OPEN:
                file, make = OPEN[form]
                features = stack.enter_context(h5py.File(file, "r+" if form in SHARED else "r"))["features"]
                source = make(features)
            calls.value = 0
            first.value = number
            last.value = number + (form in PATHS)  # HDF5 tries a second path for a source
            try:
                use(source)
                ending = "right"
            except FileSystemError:
                ending = "FileSystemError"
            except (Exception, SystemExit) as error:
                ending = repr(error)
            last.value = 0
        endings.setdefault(ending, []).append(number)
        if calls.value < number:
            return endings


if __name__ == "__main__":
    io_errors.PAUSE_SECONDS = (0, 0)
    logging.disable()
    write_files()
    use = {"read": read, "fit": fit, "predict": predict}[sys.argv[1]]
    print(json.dumps({form: list_endings(use, form) for form in sys.argv[2:] or (*PATHS, *OPEN)}))
