"""Files whose batches are large enough to be assembled in the background."""

import h5py
import numpy as np

from nnlo.data.batches.indexed import LARGE_BYTES


def write_numbered_images(folder, samples, batch):
    """Write a file in which all values of a sample, and its label, are its number; returns the list of files."""
    path = folder / "images.h5"
    numbers = np.arange(samples)
    with h5py.File(path, "w") as file:
        file["features"] = np.repeat(numbers[:, None], LARGE_BYTES // 4 // batch, axis=1).astype("float32")
        file["labels"] = numbers
    return [path]
