"""Small files that, under small limits of memory, take the paths of files with hundreds of megabytes."""

from contextlib import contextmanager

import h5py
import numpy as np
import pytest

import nnlo

CLASSES = 4
#: A sample has 8 features in float32, and a label.
SAMPLE_BYTES = 40
#: The samples in the default shuffle buffer.
BUFFER = 128


@contextmanager
def small_limits(most_samples=4000):
    """No data stay in memory, and a shuffle buffer grows to at most so many samples."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)
        patch.setattr("nnlo.data.buffer.MOST_BYTES", 2 * most_samples * (SAMPLE_BYTES + 16))
        patch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", BUFFER * SAMPLE_BYTES)
        yield


class WholeFiles(nnlo.Data):
    def load_data(self, file):
        with h5py.File(file) as stored:
            return stored["features"][:], stored["labels"][:]


def write_files(folder, counts, chunk_rows=None, is_sorted=False):
    """Returns the names of files with these numbers of samples."""
    rng = np.random.default_rng(0)
    labels = np.arange(sum(counts)) * CLASSES // sum(counts)
    if not is_sorted:
        rng.shuffle(labels)
    storage = {"chunks": (chunk_rows, 2), "compression": "gzip"} if chunk_rows else {}
    names = []
    for number, own_labels in enumerate(np.split(labels, np.cumsum(counts)[:-1])):
        names.append(str(folder / f"{number:03}.h5"))
        with h5py.File(names[-1], "w") as file:
            file.create_dataset("features", data=rng.random((len(own_labels), 8), "f4"), **storage)
            file["labels"] = own_labels
    return names
