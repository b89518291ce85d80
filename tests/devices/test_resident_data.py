"""Small training files stay on the device, and give the batches that the host would have given."""

import h5py
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.batches import resident

SAMPLES, FEATURES, BATCH = 83, 300, 8
X = np.random.default_rng(0).normal(size=(SAMPLES, FEATURES))
Y = np.arange(SAMPLES) % 3


@pytest.fixture
def data(tmp_path):
    for number, rows in enumerate((slice(30), slice(30, None))):
        with h5py.File(tmp_path / f"{number}.h5", "w") as file:
            file["features"], file["labels"] = X[rows], Y[rows]
    return [str(tmp_path / f"{number}.h5") for number in range(2)]


def train(data, device, hook=lambda *_: None, **options):
    torch.manual_seed(0)
    model = nn.Linear(FEATURES, 3)
    model.register_forward_hook(hook)
    options = {"batch": BATCH, "epochs": 6, "seed": 0, "verbose": False, **options}
    history = nnlo.fit(model, data, device=str(device), **options)
    return model.weight.detach().cpu(), [epoch["loss"] for epoch in history["epochs"]]


@pytest.fixture
def reads(monkeypatch):
    """The places of the batches that have been taken on the device."""
    places, read = [], resident.ResidentData.read
    monkeypatch.setattr(resident.ResidentData, "read", lambda *given: places.append(given[1:]) or read(*given))
    return places


@pytest.mark.parametrize("workers", [1, 3])
def test_the_batches_are_those_of_the_host(data, workers, device, reads, monkeypatch):
    monkeypatch.setattr(resident, "PIECE_BYTES", 20 * FEATURES * 4)
    kept = train(data, device, comm=VirtualWorld(workers + 1))
    assert (5, 0) in reads
    reads.clear()
    monkeypatch.setattr(resident, "MOST_SHARE", 0)
    torch.testing.assert_close(train(data, device, comm=VirtualWorld(workers + 1)), kept, rtol=0, atol=0)
    assert not reads


def test_a_step_uploads_only_the_numbers_of_its_samples(data, device, count):
    uploaded = []
    train(data, device, lambda *_: uploaded.append(count["to device"]))
    assert uploaded[-5] - uploaded[-6] == BATCH * 8


@pytest.mark.parametrize(("spare", "stays"), [(1.1, True), (0.9, False)])
def test_the_ranks_on_a_device_share_a_twentieth_of_its_free_memory(spare, stays, data, device, reads, monkeypatch):
    free = spare * 20 * 2 * SAMPLES * (FEATURES * 4 + 8)
    monkeypatch.setattr(torch.get_device_module(device), "mem_get_info", lambda device: (free, free))
    train(data, device, comm=VirtualWorld(3))
    assert bool(reads) == stays


def test_a_device_that_cannot_tell_its_free_memory_keeps_no_data(data, device, reads, monkeypatch):
    def refuse(device):
        raise RuntimeError("the device does not support querying the available free memory")

    monkeypatch.setattr(torch.get_device_module(device), "mem_get_info", refuse)
    train(data, device)
    assert not reads


def test_large_data_are_not_read_once_more_for_a_single_pass(data, device, reads, monkeypatch):
    monkeypatch.setattr(resident, "PIECE_BYTES", 60 * FEATURES * 4)
    train(data, device, epochs=1)
    assert not reads


def test_a_step_may_change_its_batch_in_place_also_if_it_is_repeated(data, device, reads):
    def step(model, batch):
        output = model(batch[0].mul_(0.5))
        loss = F.cross_entropy(output, batch[1])
        return loss + output.square().mean() if nnlo.get_worker_info().epoch >= 4 else loss

    found = train(data, device, step=step, comm=VirtualWorld(3))
    assert reads
    torch.testing.assert_close(found, train(data, "cpu", step=step), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("convert", [np.copy, torch.tensor])
@pytest.mark.parametrize("change", ["a label", "all features"])
def test_a_step_may_write_to_the_arrays(change, convert, device):
    def train_and_change(place):
        x, y = convert(X.astype(np.float32)), convert(Y)

        def step(model, batch):
            number = nnlo.get_worker_info().step
            if number == 34 and change == "a label":
                y[7] = 2
            elif number == 40 and change == "all features":
                x[:] = -x
            return F.cross_entropy(model(batch[0]), batch[1])

        result = train((x, y), place, step=step)
        assert y[7] != Y[7] or x[0, 0] * X[0, 0] < 0
        return result

    torch.testing.assert_close(train_and_change(device), train_and_change("cpu"), rtol=1e-4, atol=1e-5)
