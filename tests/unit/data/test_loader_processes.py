"""A dataset in loader processes has what it has under torch's DataLoader."""

import multiprocessing
import os
import sys
from collections import namedtuple

import h5py
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import nnlo
from nnlo.data import as_data


class Rows(Dataset):
    def __init__(self, read):
        self.read = read

    def __len__(self):
        return 8

    def __getitem__(self, row):
        return self.read(row)


@pytest.fixture
def open_loader(request):
    """Gives a function by which a loader process reads a row."""

    def open_loader(read, num_workers=2, **settings):
        data = as_data(DataLoader(Rows(read), num_workers=num_workers, **settings))
        request.addfinalizer(data.close_files)
        return lambda process, row: data.request_batch(process, [row], 0).result(60)

    return open_loader


def test_a_file_that_is_opened_on_first_use_serves_loaders_with_and_without_processes(tmp_path):
    x = torch.randn(8, 4)
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = x.numpy()
    opened = {}

    def read(row):
        if not opened:
            opened[os.getpid()] = h5py.File(tmp_path / "x.h5")
        return opened[os.getpid()]["x"][row], row % 2

    model = torch.nn.Linear(4, 2)
    rows = Rows(read)
    history = nnlo.fit(model, DataLoader(rows, 2, num_workers=2), DataLoader(rows, 2), epochs=2, verbose=False)
    expected = torch.nn.functional.cross_entropy(model(x), torch.arange(8) % 2)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(expected.item())


def test_mapped_memory_is_not_copied(tmp_path, open_loader):
    mapped = np.memmap(tmp_path / "x", np.int64, "w+", shape=8)
    read = open_loader(lambda row: mapped[row])
    assert read(0, 3) == 0
    mapped[3] = 7
    assert read(0, 3) == 7


def test_a_shared_value_is_shared(open_loader):
    last = multiprocessing.Value("i", 0)

    def note(row):
        last.value = row
        return row

    open_loader(note)(1, 5)
    assert last.value == 5


def test_each_process_has_its_own_position_in_an_open_file(tmp_path, open_loader):
    (tmp_path / "x").write_bytes(bytes(range(8)))
    with open(tmp_path / "x", "rb", buffering=0) as file:
        file.seek(2)
        read = open_loader(lambda row: file.read(1)[0])
        assert [read(0, 0), read(0, 0), read(1, 0), file.tell()] == [2, 3, 2, 2]


def test_a_batch_has_the_class_of_the_script(monkeypatch, open_loader):
    event = namedtuple("Event", "energy", module="__main__")
    monkeypatch.setattr(sys.modules["__main__"], "Event", event, raising=False)
    assert type(open_loader(event)(0, 1)) is event


def test_a_failure_of_worker_init_fn_is_reported(open_loader):
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        open_loader(int, worker_init_fn=lambda number: 1 / number)(0, 0)
