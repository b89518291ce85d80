"""A dataset in loader processes has what it has under torch's DataLoader."""

import multiprocessing
import os
import signal
import sys
from collections import namedtuple

import h5py
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import nnlo
from nnlo.data import as_data
from nnlo.errors import DataError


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


def test_a_read_that_hangs_ends_at_the_timeout(open_loader):
    with pytest.raises(DataError, match=r"no batch in 0\.05 s"):
        open_loader(lambda row: signal.pause(), timeout=0.05)(0, 0)


@pytest.mark.slow
def test_a_dataset_that_needs_a_gpu_moves_to_a_new_interpreter(request):
    class OnGpu(Dataset):
        def __getitem__(self, row):
            if row and multiprocessing.parent_process():
                raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
            return row

        def __len__(self):
            return 3

    data = as_data(DataLoader(OnGpu(), num_workers=1))
    request.addfinalizer(data.close_files)
    requests = [data.request_batch(0, [row], 0) for row in range(3)]
    assert [each.result(100) for each in requests] == [0, 1, 2]


def test_the_seeds_of_worker_init_fn_follow_the_seed_of_the_run():
    seen = multiprocessing.Array("q", 2)

    def note(number):
        assert torch.initial_seed() == torch.utils.data.get_worker_info().seed
        seen[number] = torch.initial_seed()

    def train(seed):
        loader = DataLoader(Rows(lambda row: (torch.ones(1), 0)), 2, num_workers=2, worker_init_fn=note)
        nnlo.fit(torch.nn.Linear(1, 2), loader, epochs=1, seed=seed, verbose=False)
        return list(seen)

    first = train(1)
    assert len({*first, *train(2)}) == 4
    assert train(1) == first
