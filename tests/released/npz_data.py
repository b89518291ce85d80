"""The class of the objects in pickled_data/. To store one, run this module's `store` with a release of nnlo."""

import pickle
from pathlib import Path

import numpy as np

import nnlo

FOLDER = Path(__file__).parent / "pickled_data"
FILES = ["a.npz", "b.npz"]


class NpzData(nnlo.Data):
    def load_data(self, file):
        with np.load(file) as arrays:
            return arrays["x"], arrays["y"]


def make_data():
    data = NpzData(5)
    data.set_file_names(FILES)
    return data


def store():
    (FOLDER / f"{nnlo.__version__}.pickle").write_bytes(pickle.dumps(make_data()))
