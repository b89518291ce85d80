"""The calls behind the files in v0_11_0/, which version 0.11.0 wrote. Most train on files like those of v0_8_0.py."""

import json
from pathlib import Path
from unittest.mock import patch

import h5py
import numpy as np
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.models import gan
from tests.released import v0_1_0_third, v0_8_0, v0_9_0, v0_10_0
from tests.released.trainings import FORMAT1, MOMENTUM, EpochCounter
from tests.released.v0_8_0 import BATCH, CLASSES, SPLIT
from tests.released.v0_9_0 import CHECKPOINT

FOLDER = FORMAT1.with_name("v0_11_0")

#: Six features of float32, and a label of int64.
SAMPLE_BYTES = 32
#: The rows of each file. They are few, since tiny windows are slow to read.
FILES = {f"events{number}.h5": rows for number, rows in enumerate((70, 50, 80, 60, 70))}
SAMPLES = sum(FILES.values())
#: Within the first of two epochs.
MID_FIT = 4 * BATCH


def build_normalized_layer(inputs, outputs):
    return nn.Sequential(nn.BatchNorm1d(inputs), nn.Linear(inputs, outputs))


UNSPLIT = {"mode": "allreduce"}
BATCH_NORM = {"layer": build_normalized_layer}
SPLIT_BATCH_NORM = {**SPLIT, **BATCH_NORM, "sync_batchnorm": False}
#: Samples so large that the default buffer holds one batch, or a few.
ONE_BATCH = {"chunk_rows": None, "buffer_batches": 1}
FEW_BATCHES = {"chunk_rows": None, "buffer_batches": 3}
#: More files than shards of the shuffle buffer. Version 0.11.0 reads them in longer stretches, unless with BatchNorm.
LONG_LIST = {"chunk_rows": None, "buffer_batches": 8, "files": {f"events{number}.h5": 30 for number in range(20)}}
#: Options of `train_on_files`. All these runs have the default shuffle buffer, and their files do not stay in memory.
FITS = {
    "gzip": UNSPLIT,
    "gzip_split": SPLIT,
    "gzip_batch_norm_split": SPLIT_BATCH_NORM,
    "one_batch": {**UNSPLIT, **ONE_BATCH},
    "one_batch_split": {**SPLIT, **ONE_BATCH},
    "one_batch_batch_norm": {**UNSPLIT, **ONE_BATCH, **BATCH_NORM},
    "one_batch_batch_norm_split": {**SPLIT_BATCH_NORM, **ONE_BATCH},
    "few_batches_gzip": {**UNSPLIT, **FEW_BATCHES, "chunk_rows": 4},
    "few_batches_gzip_split": {**SPLIT, **FEW_BATCHES, "chunk_rows": 1},
    "few_batches_sorted_split": {**SPLIT, **FEW_BATCHES, "is_sorted": True},
    "long_list_split": {**SPLIT, **LONG_LIST},
    "long_list_batch_norm_split": {**SPLIT_BATCH_NORM, **LONG_LIST},
}
#: With two workers, each one's share of a split batch is a power of two, which keeps the weights exact.
RECORDS = {
    "gzip": {"mode": "downpour"},
    "one_batch": {"mode": "downpour", **ONE_BATCH},
    "one_batch_split": {**SPLIT, **ONE_BATCH, "workers": 2},
    "few_batches_gzip_split": {**SPLIT, **FEW_BATCHES, "chunk_rows": 4, "workers": 2},
}

#: A sample has a mebibyte. So, with nnlo's real limits, the buffer is one batch and the files do not stay in memory.
LARGE_FEATURES = 2**18
LARGE_FILES = {"large0.h5": 150, "large1.h5": 138}
#: Options of `fit`.
LARGE_FITS = {"batch_norm_split": {**SPLIT, "sync_batchnorm": False}}

LOCAL = {"mode": "local", "sync_every": 3, "optimizer": None, "lr": None, "momentum": None}
#: Four classes for three workers, and random shares of each class. Either way, a worker runs out before the others.
BY_LABEL = {"data_split": "label", "buffer_batches": 16}
DIRICHLET = {"data_split": "dirichlet:alpha=0.3", "buffer_batches": 16}
#: Options of `train_on_files`.
UNEQUAL_SHARDS = {
    "allreduce_label": {**UNSPLIT, **BY_LABEL},
    "allreduce_dirichlet_buffered": {**UNSPLIT, **DIRICHLET, **ONE_BATCH},
    "local_label": {**LOCAL, **BY_LABEL},
    "local_dirichlet": {**LOCAL, **DIRICHLET},
}

#: The number of workers, and options of `fit`. Without workers, one process trains.
GANS = {"single_process": (0, {}), "allreduce": (3, {"mode": "allreduce"}), "split": (2, SPLIT)}

#: The number of ranks, and options of `init`. Asynchronous updates of real ranks are repeatable with one worker only.
LOOPS = {
    "gossip": (3, {"mode": "dinno"}),
    "allreduce": (2, {"mode": "allreduce"}),
    "local": (2, {"mode": "local", "sync_every": 3}),
    "downpour": (2, {"mode": "downpour"}),
}

#: Its initial weights depend on the seed. The stored experiments hold a hash of this text, so it must not change.
EXPERIMENT_MODEL = """from torch import nn


def get_model():
    return nn.Sequential(nn.Linear(6, 3), nn.Tanh(), nn.Linear(3, 1))
"""
#: Trains on format1/inputs.
EXPERIMENT = {
    "experiment": {
        "workers": 3,
        "model": "network.py",
        "train_data": "train.list",
        "val_data": "val.list",
        "loss": "mse",
        "batch": 16,
        "epochs": 2,
    },
    "runs": [
        {"name": "synchronous", "mode": "allreduce", "optimizer": "sgd", "lr": 0.02, "seed": [1, 2]},
        {"name": "local", "mode": "local", "sync_every": 3, "data_split": "even", "seed": [1, 2]},
        {"name": "gossip", "mode": "dsgd", "lr": 0.02, "seed": [1, 2]},
    ],
}
EXPERIMENT_RUNS = 6
#: The number of complete runs in each stored folder. The interruption comes between two seeds of a setting.
EXPERIMENTS = {"finished": EXPERIMENT_RUNS, "interrupted": 3}


def train_on_files(buffer_batches=4, files=FILES, **options):
    """Train with limits of memory at which the default buffer of version 0.11.0 holds `buffer_batches` batches."""
    with patch.object(v0_8_0, "BUFFER_BYTES", buffer_batches * BATCH * SAMPLE_BYTES):
        return v0_10_0.train_on_files(files, epochs=2, **options)


def fit(name, interrupt_at=0, **changes):
    """Start or resume a training on buffered files in the folder `stored`."""
    return train_on_files(callbacks=[EpochCounter(interrupt_at)], **CHECKPOINT, **FITS[name], **changes)


def replay(name):
    return train_on_files(replay="stored/run.record", **v0_9_0.EXACT, **RECORDS[name])


class FirstFeatures(nn.Module):
    def forward(self, features):
        return features[:, :6]


def write_large_files():
    """Only the first features of a sample are written. The others are holes in the file, which take no room."""
    for name, rows in LARGE_FILES.items():
        numbers = np.arange(rows)
        labels = (numbers + rows) ** 2 % 1009 % CLASSES
        with h5py.File(name, "w") as file:
            features = file.create_dataset("features", (rows, LARGE_FEATURES), "f4")
            features[:, :6] = numbers[:, None] * np.arange(7, 13) % 31 / 32 + np.eye(6)[labels]
            file["labels"] = labels


def fit_large_samples(name, interrupt_at=0):
    """Start or resume a training in the folder `stored`, with nnlo's real limits of memory."""
    write_large_files()
    torch.manual_seed(5)
    model = nn.Sequential(FirstFeatures(), build_normalized_layer(6, CLASSES))
    options = {**MOMENTUM, "lr": 0.1, "batch": BATCH, "epochs": 1, "metrics": [], **CHECKPOINT, **LARGE_FITS[name]}
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(
        model, list(LARGE_FILES), comm=VirtualWorld(3), callbacks=callbacks, device="cpu", verbose=False, **options
    )
    restored_at = [entry["samples"] for entry in history["restored"]]
    return {"weights": v0_1_0_third.list_weights(model), "restored_at": restored_at}


def fit_unequal_shards(name, interrupt_at=0):
    """Start or resume a training in the folder `stored`, in which each worker has samples of its own."""
    return train_on_files(callbacks=[EpochCounter(interrupt_at)], **CHECKPOINT, **UNEQUAL_SHARDS[name])


def fit_gan(name, interrupt_at=0):
    """Start or resume a training of the included GAN in the folder `stored`. Each of its steps draws noise."""
    workers, options = GANS[name]
    torch.manual_seed(5)
    model = gan.get_model(latent_size=2, generator_hidden=4, discriminator_hidden=4)
    history = nnlo.fit(
        model,
        gan.sample_ring(SAMPLES, seed=0),
        gan.sample_ring(BATCH, seed=1),
        step=gan.training_step,
        validation_step=gan.validation_step,
        optimizer=gan.get_optimizer,
        batch=BATCH,
        epochs=2,
        metrics=[],
        callbacks=[EpochCounter(interrupt_at)],
        comm=v0_10_0.build_world(workers),
        device="cpu",
        verbose=False,
        **CHECKPOINT,
        **options,
    )
    return {"weights": v0_1_0_third.list_weights(model), **v0_1_0_third.summarize(history)}


def launch_loop(name, interrupt_at=0, forks=True):
    """Start or resume v0_1_0_third_loop.py in the folder `stored`; returns how the job has ended."""
    with patch.object(v0_1_0_third, "LOOPS", LOOPS):
        return v0_1_0_third.launch_loop(name, interrupt_at, forks)


def write_experiment():
    Path("network.py").write_text(EXPERIMENT_MODEL)
    Path("experiment.yaml").write_text(json.dumps(EXPERIMENT))
