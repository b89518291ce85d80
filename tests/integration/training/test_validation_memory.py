"""A validation of large samples adds at most two batches to the memory that a process holds."""

import gc
import tracemalloc
import weakref
from typing import ClassVar

import h5py
import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.data.batches import indexed
from nnlo.manager.data_setup import buffers

WIDTH = 1 << 19  # a sample has 2 MiB
BATCH = 4
BATCH_BYTES = BATCH * WIDTH * 4
SAMPLES = 13
VALUES = np.arange(SAMPLES, dtype="float32")[:, None] / SAMPLES
LABELS = np.arange(SAMPLES) % 2
STORAGES = {
    "plain": {},
    "gzip": {"compression": "gzip", "compression_opts": 1, "chunks": (1, WIDTH // 8)},
    "chunks of two batches": {"compression": "gzip", "compression_opts": 1, "chunks": (2 * BATCH, WIDTH // 64)},
}


class Volumes(nnlo.Data):
    def load_data(self, file):
        rows = slice(int(file), int(file) + 1)
        return np.repeat(VALUES[rows], WIDTH, axis=1), LABELS[rows]


class Meter:
    """Counts the bytes of NumPy's arrays, and of the blocks of batches, which tracemalloc does not see."""

    blocks: ClassVar = weakref.WeakSet()
    most = 0

    @classmethod
    def measure(cls):
        snapshot = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.DomainFilter(True, np.lib.tracemalloc_domain)]
        )
        held = sum(trace.size for trace in snapshot.traces) + sum(block.memory.nbytes for block in cls.blocks)
        cls.most = max(cls.most, held)

    @classmethod
    def run(cls, call):
        """The result of `call`, and the most bytes that were held during a forward pass."""
        gc.collect()
        cls.blocks.clear()
        cls.most = 0
        tracemalloc.start()
        try:
            return call(), cls.most
        finally:
            tracemalloc.stop()


class CountedBlock(indexed.HostBlock):
    def __init__(self, nbytes, device):
        super().__init__(nbytes, device)
        Meter.blocks.add(self)


class Corner(nn.Linear):
    def __init__(self):
        super().__init__(1, 2)

    def forward(self, x):
        if not self.training:
            Meter.measure()
        output = super().forward(x[:, -1:].clone())
        x.zero_()  # a batch that is handed out twice would then score differently
        return output


@pytest.fixture(params=[*STORAGES, "load_data"])
def storage(request):
    return request.param


@pytest.fixture
def most_bytes(storage):
    """A chunk is decoded once, and else the first trial of the model holds the most: three copies of two samples."""
    return (2.1 if storage == "chunks of two batches" else 1.6) * BATCH_BYTES


@pytest.fixture
def data(storage, tmp_path, monkeypatch):
    monkeypatch.setattr(indexed, "HostBlock", CountedBlock)
    monkeypatch.setattr(buffers, "BUFFER_BYTES", BATCH_BYTES // 2)  # as if a batch had 64 MiB
    if storage == "load_data":
        reader = Volumes(BATCH)
        reader.set_file_names([str(number) for number in range(SAMPLES)])
        return reader
    with h5py.File(tmp_path / "volumes.h5", "w") as file:
        file.create_dataset("features", data=np.repeat(VALUES, WIDTH, axis=1), **STORAGES[storage])
        file["labels"] = LABELS
    monkeypatch.setattr("nnlo.data.hdf5.chunks.DATASET_CACHE_BYTES", 0)  # which large chunks exceed
    reader = nnlo.H5Data(BATCH)
    reader.set_file_names([str(tmp_path / "volumes.h5")])
    return reader


def compute_loss(model):
    outputs = nn.functional.linear(torch.from_numpy(VALUES), model.weight, model.bias)
    return nn.functional.cross_entropy(outputs, torch.from_numpy(LABELS)).item()


def test_evaluate_holds_at_most_two_batches(data, most_bytes):
    model = Corner()
    scores, held = Meter.run(lambda: nnlo.evaluate(model, data, loss="cross_entropy"))
    assert scores["loss"] == pytest.approx(compute_loss(model))
    assert BATCH_BYTES <= held < most_bytes


@pytest.mark.sampled(2)
def test_a_validation_holds_at_most_two_batches(data, most_bytes):
    model = Corner()
    small = torch.ones(4, 1), torch.arange(4) % 2
    history, held = Meter.run(
        lambda: nnlo.fit(model, small, val_data=data, loss="cross_entropy", epochs=2, val_batch=BATCH)
    )
    assert history["epochs"][-1]["val_loss"] == pytest.approx(compute_loss(model))
    assert BATCH_BYTES <= held < most_bytes
