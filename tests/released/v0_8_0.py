"""The calls behind the files in v0_8_0/, which version 0.8.0 wrote: trainings that pass through the shuffle buffer.

The limits of memory are scaled down with the files, so that these take the paths of files with hundreds of megabytes.
"""

import h5py
import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.released import v0_1_0_third
from tests.released.trainings import FORMAT1, MOMENTUM, EpochCounter
from tests.support.hdf5 import copy_file

FOLDER = FORMAT1.with_name("v0_8_0")
FILES = {f"events{number}.h5": rows for number, rows in enumerate((200, 170, 230, 200, 150, 250))}
SAMPLES = sum(FILES.values())
CLASSES = 4
BATCH = 32
#: Within the second epoch.
MID_FIT = SAMPLES + 11 * BATCH
#: A sample has 32 bytes, so this is a buffer of 128.
BUFFER_BYTES = 4096


class WholeFiles(nnlo.Data):
    def load_data(self, file):
        with h5py.File(file) as stored:
            return stored["features"][:], stored["labels"][:]


def write_files(chunk_rows, is_sorted):
    """The numbers come from a formula, since those of a generator may change with NumPy's version."""
    numbers = np.arange(SAMPLES)
    labels = numbers * CLASSES // SAMPLES if is_sorted else numbers**2 % 1009 % CLASSES
    features = (numbers[:, None] * np.arange(7, 13) % 31 / 32 + np.eye(6)[labels]).astype("f4")
    storage = {"chunks": (chunk_rows, 2), "compression": "gzip"} if chunk_rows else {}
    first = 0
    for name, rows in FILES.items():
        with h5py.File(name, "w") as file:
            file.create_dataset("features", data=features[first : first + rows], **storage)
            file["labels"] = labels[first : first + rows]
        first += rows


SPLIT = {"split_batches": True}
#: Options of `fit`, besides the class of the data and the arguments of `write_files`.
FITS = {
    "chunks": SPLIT,
    "chunks_sorted": {**SPLIT, "is_sorted": True},
    "chunks_own_buffer": {**SPLIT, "shuffle_buffer": 320},
    "chunks_held_out": {**SPLIT, "train_split": 0.8},
    "chunks_whole_batches": {"mode": "allreduce", "chunk_rows": 150},
    "contiguous": {**SPLIT, "chunk_rows": None},
    "load_data": {**SPLIT, "data": WholeFiles},
    "load_data_sorted": {**SPLIT, "data": WholeFiles, "is_sorted": True},
    "load_data_whole_batches": {"mode": "allreduce", "data": WholeFiles},
}
RECORDS = {
    "chunks": {"mode": "downpour", "chunk_rows": 150},
    "load_data": {"mode": "downpour", "data": WholeFiles, "is_sorted": True},
}


def train(data=nnlo.H5Data, chunk_rows=50, is_sorted=False, workers=3, layer=nn.Linear, **options):
    """Returns what is repeatable of the result."""
    write_files(chunk_rows, is_sorted)
    reader = data(BATCH)
    reader.set_file_names(list(FILES))
    torch.manual_seed(5)
    model = layer(6, CLASSES)
    options = {**MOMENTUM, "lr": 0.1, "epochs": 3, "metrics": [], "device": "cpu", "verbose": False, **options}
    val_data = None if "train_split" in options else [copy_file("events0.h5")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nnlo.data.buffer.KEPT_BYTES", 2 * BUFFER_BYTES)
        patch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", BUFFER_BYTES)
        history = nnlo.fit(model, reader, val_data, comm=VirtualWorld(workers + 1), **options)
    return {"weights": v0_1_0_third.list_weights(model), **v0_1_0_third.summarize(history)}


def fit(name, interrupt_at=0, **changes):
    """Start or resume a training in the folder `stored`."""
    callbacks = [EpochCounter(interrupt_at)]
    return train(checkpoint="stored", restore="auto", keep=1, callbacks=callbacks, **FITS[name], **changes)


def replay(name):
    return train(replay="stored/run.record", **RECORDS[name])
