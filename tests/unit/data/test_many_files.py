"""The set-up's work on each file does not grow with the workers, nor its reads with the runs of selected rows."""

import os
import tracemalloc
from hashlib import blake2b
from unittest import mock

import h5py
import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.index import SampleIndex, find_real_paths
from nnlo.data.lists import find_first_file, summarize_files
from nnlo.data.partition import DataSplit, select_classes
from tests.support.file_calls import count_setup_calls
from tests.support.large_files import CLASSES, small_limits, write_files

FILES = 60


def train(folder, workers, **options):
    torch.manual_seed(0)
    model = nn.Linear(8, CLASSES)
    with small_limits():
        nnlo.fit(model, folder, comm=VirtualWorld(workers + 1), rounds=1, verbose=False, **options)
    return model.state_dict()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "dsgd"},
        {"mode": "dsgd", "data_split": "label"},
        {"mode": "downpour", "train_split": 0.8},
        {"train_split": 0.8, "gather_loss": False},  # without the trial of parts, which reads a few batches
    ],
)
def test_each_file_is_opened_once_before_training(tmp_path, options):
    write_files(tmp_path, [40] * FILES, chunk_rows=10, is_sorted=True)
    with count_setup_calls() as calls:
        train(tmp_path, 4, **options)
    assert FILES <= calls["opens"] < 1.3 * FILES
    assert calls["stats"] < 5 * FILES


def test_a_stored_split_and_validation_files_need_no_further_opening(tmp_path, monkeypatch):
    monkeypatch.setattr("nnlo.manager.provenance._PLACE_BYTES", 1)  # or it would span several of these small files
    for name in ("train", "val"):
        (tmp_path / name).mkdir()
        write_files(tmp_path / name, [40] * FILES, chunk_rows=10)
    with count_setup_calls() as calls:
        train(tmp_path / "train", 4, mode="dsgd", train_split=0.8, output=tmp_path / "out")
    assert FILES <= calls["opens"] < 1.5 * FILES  # the fingerprint of stored weights reads at 16 places
    with count_setup_calls() as calls:
        train(tmp_path / "train", 4, mode="dsgd", val_data=tmp_path / "val")
    assert 2 * FILES <= calls["opens"] < 2.3 * FILES


def test_kept_labels_give_the_order_of_labels_that_are_read(tmp_path, monkeypatch):
    write_files(tmp_path, [100] * 20, chunk_rows=50, is_sorted=True)
    weights = train(tmp_path, 2, classes="1-3")
    monkeypatch.setattr("nnlo.manager.data_probe._KEPT_LABEL_BYTES", 0)
    torch.testing.assert_close(weights, train(tmp_path, 2, classes="1-3"), rtol=0, atol=0)


def test_even_parts_are_those_of_version_0_9():
    index = SampleIndex.of(["a", "b", "a", "c", "d"], [7, 3, 7, 0, 11])
    parts = DataSplit("even").parts(nnlo.H5Data(1), index, 4, seed=5)
    assert [part.ends for part in parts] == [(1, 3, 4, 4, 6), (2, 3, 5, 5, 7), (2, 2, 4, 4, 8), (2, 2, 4, 4, 7)]
    assert list(parts[1].by_file(0, parts[1].samples)) == [
        ("a", [(1, 2), (6, 7)]),
        ("b", [(1, 2)]),
        ("a", [(1, 2), (6, 7)]),
        ("d", [(1, 2), (9, 10)]),
    ]


def test_real_paths_follow_links_to_files_and_folders(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "folder").symlink_to("a/b")
    (tmp_path / "link").symlink_to("folder/x")
    files = ["x", *(f"{tmp_path}/{name}" for name in ("link", "folder/x", "folder/../x", "folder/", "folder/.."))]
    assert find_real_paths(files) == list(map(os.path.realpath, files))


@pytest.mark.parametrize("name", ["", "*.h5", "train.list"])
def test_the_first_file_is_found_without_the_others(tmp_path, name):
    files = write_files(tmp_path, [1] * 20)
    (tmp_path / "train.list").write_text("\n".join(files))
    with count_setup_calls() as calls:
        assert find_first_file(tmp_path / name, "--train-data") == files[0]
    assert calls["stats"] < 10


@pytest.mark.parametrize("count", [40, 1, 0])
def test_the_digest_of_files_is_taken_one_at_a_time(tmp_path, count):
    content = np.random.default_rng(0).bytes(70_000)
    (tmp_path / "é").write_bytes(content)
    parts = [("é", len(content), content[:65536], content[-65536:]), ("missing",)] * count
    expected = blake2b(repr(parts).encode(), digest_size=4).hexdigest()
    tracemalloc.start()
    try:
        summary = summarize_files([tmp_path / "é", tmp_path / "missing"] * count, "--train-data")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert summary == f"{2 * count} files, {expected}"
    assert peak < 4 << 20


def test_the_rows_of_some_classes_are_read_in_few_pieces(tmp_path):
    [file] = write_files(tmp_path, [40_000])
    with h5py.File(file) as stored:
        is_chosen = stored["labels"][:] < 2
        expected = stored["features"][:][is_chosen], stored["labels"][:][is_chosen]
    data = nnlo.H5Data(10)
    spans = select_classes(data, SampleIndex.of([file], [40_000]), "0-1").spans(0)
    read = mock.Mock(wraps=h5py.Dataset.__getitem__)
    with mock.patch.object(h5py.Dataset, "__getitem__", lambda dataset, rows: read(dataset, rows)):
        np.testing.assert_equal(data.read_spans(file, spans), expected)
    filled = tuple(map(np.zeros_like, expected))
    with mock.patch.object(h5py.h5s, "create_simple", wraps=h5py.h5s.create_simple) as fill:
        data.fill_spans(file, spans, *filled)
    np.testing.assert_equal(filled, expected)
    assert read.call_count == fill.call_count == 3
