"""With split batches, the default shuffle buffer grows until its stretches are long."""

import h5py
import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.buffer import ShuffleBuffer
from nnlo.manager.order import sample_order
from tests.support.large_files import CLASSES, SAMPLE_BYTES, write_files

pytestmark = pytest.mark.slow

BATCH = 128
SHARDS = 16
#: The samples in a long stretch. The buffer begins with one batch, as it does for images.
STRETCH = 4
GROWN = 16 * STRETCH


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)
    monkeypatch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", BATCH * SAMPLE_BYTES)
    monkeypatch.setattr(sample_order, "_STRETCH_BYTES", STRETCH * SAMPLE_BYTES)
    monkeypatch.setattr(sample_order, "_STRETCH_SAMPLES", STRETCH)


@pytest.fixture
def windows(monkeypatch):
    """For each window that is read, the number of samples that it has of each file."""
    seen = []
    read = ShuffleBuffer._read

    def spy(buffer, window, *arguments):
        if buffer._order.streams > 1:
            files = buffer._index.locate(buffer._order.spans(window))
            seen.append([sum(stop - start for start, stop in spans) for _, spans in files])
        return read(buffer, window, *arguments)

    monkeypatch.setattr(ShuffleBuffer, "_read", spy)
    return seen


def get_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, CLASSES), nn.BatchNorm1d(CLASSES))


def train(files, workers=1, model=None, **options):
    model = model or get_model()
    options = {"batch": BATCH, "epochs": 1, "split_batches": True, "seed": 0, "verbose": False, **options}
    nnlo.fit(model, files, comm=VirtualWorld(workers + 1), **options)
    return model.state_dict()


def test_stretches_get_long_and_a_window_keeps_its_number_of_files(tmp_path, windows):
    train(write_files(tmp_path, [128] * 32))
    assert max(map(sum, windows)) == GROWN
    assert min(map(len, windows)) >= 16
    assert np.mean(np.concatenate(windows)) == pytest.approx(STRETCH, rel=0.1)


def test_without_batchnorm_a_window_has_fewer_stretches_and_grows_too(tmp_path, windows, monkeypatch):
    monkeypatch.setattr(sample_order, "_STRETCH_SAMPLES", 16)
    train(write_files(tmp_path, [128] * 32), model=get_model()[:1])
    assert {tuple(window) for window in windows} <= {(16, 16), (32,)}


def test_a_given_buffer_does_not_grow(tmp_path, windows):
    train(write_files(tmp_path, [128] * 16), shuffle_buffer=2 * BATCH)
    assert max(map(sum, windows)) == 2 * BATCH // SHARDS


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shards", [SHARDS, 2 * SHARDS])
def test_the_windows_of_all_shards_stay_within_the_limit_of_memory(shards, tmp_path, windows, monkeypatch):
    most_samples = 640
    monkeypatch.setattr("nnlo.data.buffer.MOST_BYTES", 2 * most_samples * (SAMPLE_BYTES + 16))
    train(write_files(tmp_path, [128] * 32), shuffle_shards=shards)
    assert max(map(sum, windows)) == most_samples // shards


@pytest.mark.sampled(1)
@pytest.mark.parametrize("samples", [1024, 1408, 1500])
def test_many_workers_read_short_lists_about_once(samples, tmp_path, windows):
    train(write_files(tmp_path, [samples // 4] * 4), workers=8)
    assert max(map(sum, windows)) > BATCH // SHARDS
    assert sum(map(sum, windows)) <= 1.25 * samples


def test_the_order_does_not_depend_on_the_ranks(tmp_path):
    files = write_files(tmp_path, [64] * 16)

    def make_model():
        model = get_model()[:1]
        model.register_buffer("scale", torch.ones(1))  # counts as BatchNorm, but ranks do not change the result
        return model

    torch.testing.assert_close(train(files, 3, make_model()), train(files, 1, make_model()))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("grew", [False, True])
def test_a_run_resumes_with_the_buffer_that_it_began_with(grew, tmp_path, monkeypatch):
    files = write_files(tmp_path, [64] * 16)
    enlarge = {False: lambda *arguments: None, True: sample_order.enlarge_windows}
    monkeypatch.setattr(sample_order, "enlarge_windows", enlarge[grew])
    unbroken = train(files, epochs=2)
    train(files, checkpoint=tmp_path / "checkpoint")
    monkeypatch.setattr(sample_order, "enlarge_windows", enlarge[not grew])
    torch.testing.assert_close(train(files, epochs=2, restore=tmp_path / "checkpoint"), unbroken, rtol=0, atol=0)
    assert not torch.allclose(train(files, epochs=2)["0.weight"], unbroken["0.weight"])


def test_files_of_one_class_keep_their_short_stretches_if_long_ones_would_mix_badly(tmp_path, windows):
    files = write_files(tmp_path, [64] * 64)
    for number, name in enumerate(files):
        with h5py.File(name, "r+") as file:
            file["labels"][:] = number
    train(files, model=nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64)))
    assert max(np.concatenate(windows)) < STRETCH
