"""With split batches, an epoch over many files makes long reads and few opens, and mixes as well as without them."""

from collections import Counter

import h5py
import numpy as np
import psutil
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.hdf5 import files as hdf5_files
from nnlo.data.loader import IndexedLoader
from nnlo.manager.order import sample_order
from tests.support.large_files import CLASSES, SAMPLE_BYTES, write_files

pytestmark = pytest.mark.slow

BATCH = 256
#: The samples that each of the 16 shards holds.
WINDOW = 32


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)
    monkeypatch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", 16 * WINDOW * SAMPLE_BYTES)
    monkeypatch.setattr("nnlo.data.hdf5.limits.OPEN_FILES", 4)


def make_model(has_norm=False):
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(CLASSES) if has_norm else nn.Identity()
    return nn.Sequential(nn.Linear(8, CLASSES), norm)


def train(files, workers=1, model=None, **options):
    model = model or make_model()
    options = {"batch": BATCH, "epochs": 1, "split_batches": True, "seed": 0, "verbose": False, **options}
    nnlo.fit(model, files, comm=VirtualWorld(workers + 1), **options)
    return model.state_dict()


@pytest.fixture
def batches(monkeypatch):
    """The features and labels of each local batch."""
    seen = []
    assemble = IndexedLoader._assemble

    def spy(loader, *arguments):
        batch = assemble(loader, *arguments)
        seen.append((batch.x.numpy(), batch.y.numpy()))
        return batch

    monkeypatch.setattr(IndexedLoader, "_assemble", spy)
    return seen


@pytest.fixture
def counts(monkeypatch):
    """The "opens", the "reads" and their "rows", from the first read of a training on."""
    counts = Counter()
    open_file = hdf5_files.open_file
    fill_spans = nnlo.H5Data.fill_spans

    def open_counted(file):
        counts["opens"] += counts["reads"] > 0
        return open_file(file)

    def fill_counted(data, file, spans, x, y):
        counts.update(reads=len(spans), rows=len(x))
        fill_spans(data, file, spans, x, y)

    monkeypatch.setattr(hdf5_files, "open_file", open_counted)
    monkeypatch.setattr(nnlo.H5Data, "fill_spans", fill_counted)
    return counts


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("files", "rows", "workers"), [(80, WINDOW, 1), (80, WINDOW - 1, 4), (30, 5 * WINDOW, 1)])
def test_reads_are_long_and_opens_few(files, rows, workers, tmp_path, counts):
    train(write_files(tmp_path, [rows] * files), workers)
    assert counts["rows"] / counts["reads"] >= WINDOW / 3, "2 with 16 stretches in a window"
    assert 0.5 < counts["opens"] / files / -(-rows // WINDOW) <= 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("files", "rows"), [(3, 700), (16, 128), (20, 100), (70, WINDOW), (150, 10)])
def test_a_global_batch_comes_from_as_many_files_as_an_unsplit_one(files, rows, tmp_path, batches):
    names = write_files(tmp_path, [rows] * files)
    for number, name in enumerate(names):
        with h5py.File(name, "r+") as file:
            file["features"][:, 0] = number

    def count_files(**options):
        batches.clear()
        train(names, **options)
        return np.mean([len(set(x[:, 0])) for x, _ in batches if len(x) == BATCH])

    assert count_files() >= count_files(split_batches=False)


def test_the_order_does_not_depend_on_the_ranks(tmp_path):
    files = write_files(tmp_path, [WINDOW] * 60)
    torch.testing.assert_close(train(files, 3), train(files, 1))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_norm", [False, True])
@pytest.mark.parametrize("is_list_sorted", [False, True])
def test_files_of_one_class_are_mixed_as_well_as_with_short_stretches(
    has_norm, is_list_sorted, tmp_path, batches, monkeypatch
):
    files = write_files(tmp_path, [2 * WINDOW] * 32, is_sorted=True)
    if not is_list_sorted:
        np.random.default_rng(0).shuffle(files)

    def measure_distance():
        batches.clear()
        train(files, 4 if has_norm else 1, make_model(has_norm))
        shares = np.array([np.bincount(y, minlength=CLASSES) / len(y) for _, y in batches])
        return np.abs(shares - 1 / CLASSES).sum(1).mean() / 2

    distance = measure_distance()
    monkeypatch.setattr(sample_order, "_FEWER_STRETCHES", ())
    assert distance <= measure_distance()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_norm", [False, True])
def test_stretches_are_shorter_if_the_labels_cannot_be_judged(has_norm, tmp_path, counts):
    files = write_files(tmp_path, [WINDOW] * 60)
    for name in files:
        with h5py.File(name, "r+") as file:
            del file["labels"]
            file["labels"] = np.zeros((WINDOW, 2, 2), "f2")
    model = nn.Sequential(make_model(has_norm), nn.Unflatten(1, (2, 2)))
    train(files, model=model, loss="mse")
    stretches = 16 if has_norm else 4
    assert counts["rows"] / counts["reads"] == pytest.approx(WINDOW / stretches, rel=0.3)


def test_batchnorm_keeps_all_stretches_since_files_may_differ_in_their_features(tmp_path, counts):
    train(write_files(tmp_path, [WINDOW] * 60), model=make_model(has_norm=True))
    assert counts["rows"] / counts["reads"] == pytest.approx(WINDOW / 16, rel=0.3)


@pytest.mark.sweep
def test_a_run_with_short_stretches_resumes_in_its_own_order(tmp_path, monkeypatch):
    files = write_files(tmp_path, [WINDOW] * 60)
    with monkeypatch.context() as earlier:
        earlier.setattr(sample_order, "_FEWER_STRETCHES", ())
        unbroken = train(files, epochs=2)
        train(files, checkpoint=tmp_path / "checkpoint")
    resumed = train(files, epochs=2, restore=tmp_path / "checkpoint")
    torch.testing.assert_close(resumed, unbroken, rtol=0, atol=0)
    assert not torch.allclose(train(files, epochs=2)["0.weight"], unbroken["0.weight"])


def test_a_file_that_makes_room_for_another_is_closed(tmp_path):
    files = write_files(tmp_path, [2] * 10)
    data = nnlo.H5Data(2)
    for file in files:
        data.read_spans(file, [(0, 2)])
    assert sorted(file.path for file in psutil.Process().open_files() if file.path in files) == files[-4:]
    data.close_files()
