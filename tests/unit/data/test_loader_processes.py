"""A dataset in loader processes has what it has under torch's DataLoader."""

import multiprocessing
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import namedtuple
from multiprocessing import resource_tracker
from multiprocessing.shared_memory import SharedMemory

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
    """Gives a function by which a loader process reads a row. By default, that is a fork."""

    def open_loader(read, num_workers=2, method="fork", **settings):
        data = as_data(DataLoader(Rows(read), num_workers=num_workers, multiprocessing_context=method, **settings))
        request.addfinalizer(data.close_files)
        processes = data.processes.begin_pass(0)
        return lambda process, row: processes.submit(process, "read_for", None, [row], 0).result(60)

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


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver", pytest.param("spawn", marks=pytest.mark.sweep)])
def test_what_processes_share_stays_shared(method, open_loader, request, tmp_path):
    context = multiprocessing.get_context(method)
    total = context.Value("i", 0)
    raw = context.RawArray("i", 8)
    queue = context.Queue()
    tensor = torch.zeros(8, 2).share_memory_()
    column = tensor[:, 1]
    private = torch.zeros(8)
    block = SharedMemory(create=True, size=8)
    request.addfinalizer(block.unlink)
    torch.save(torch.arange(8) * 10, tmp_path / "x.pt")
    mapped = torch.load(tmp_path / "x.pt", mmap=True)

    def note(row):
        with total.get_lock():
            total.value += row
        for target in (raw, tensor[:, 0], column, private, block.buf):
            target[row] = row
        queue.put(torch.tensor(row))
        return int(mapped[row])

    read = open_loader(note, method=method, worker_init_fn=int)
    assert [read(0, 2), read(1, 5)] == [20, 50]
    assert total.value == 7
    assert list(raw) == list(block.buf) == tensor[:, 0].tolist() == column.tolist() == [0, 0, 2, 0, 0, 5, 0, 0]
    assert {int(queue.get(timeout=60)) for _ in range(2)} == {2, 5}
    assert not private.any() and not private.is_shared()


@pytest.mark.slow
def test_a_rank_without_a_resource_tracker_starts_one_for_its_loader_processes(open_loader, monkeypatch):
    """A tracker of the loader process would delete, at its end, each SharedMemory that the dataset has attached."""

    def identify_tracker(row=0):
        return os.fstat(resource_tracker.getfd()).st_ino

    monkeypatch.setattr(resource_tracker._resource_tracker, "_fd", None)
    monkeypatch.setattr(resource_tracker._resource_tracker, "_pid", None)
    read = open_loader(identify_tracker, num_workers=1, method="spawn", worker_init_fn=int)
    assert read(0, 0) == identify_tracker()
    os.close(resource_tracker.getfd())  # so that this tracker ends with the loader process


def test_a_lock_that_only_forks_can_share_is_named():
    lock = multiprocessing.get_context("fork").Lock()
    loader = DataLoader(Rows(lambda row: lock), num_workers=1, worker_init_fn=int, multiprocessing_context="spawn")
    with pytest.raises(DataError, match=r"cannot be pickled.*fork"):
        as_data(loader).read_batch([0])


def test_a_process_is_not_killed_while_it_holds_a_shared_lock():
    context = multiprocessing.get_context("fork")
    lock = context.Lock()
    is_held = context.Event()

    def read(row):
        with lock:
            is_held.set()
            time.sleep(0.1)
        return row

    data = as_data(DataLoader(Rows(read), num_workers=1, multiprocessing_context=context))
    data.processes.submit_trial("read_for", None, [0], 0)
    assert is_held.wait(60)
    data.close_files()
    assert lock.acquire(block=False)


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
        def __init__(self):
            self.owner = os.getpid()

        def __setstate__(self, state):
            self.__init__()

        def __getitem__(self, row):
            if row and os.getpid() != self.owner:
                raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
            return row

        def __len__(self):
            return 3

    data = as_data(DataLoader(OnGpu(), num_workers=1, multiprocessing_context="fork"))
    request.addfinalizer(data.close_files)
    for _ in range(2):
        processes = data.processes.begin_pass(0)
        requests = [processes.submit(0, "read_for", None, [row], 0) for row in range(3)]
        assert [each.result(100) for each in requests] == [0, 1, 2]


@pytest.mark.slow
def test_under_spawn_a_thread_that_the_dataset_starts_runs_in_its_loader_process(open_loader):
    class Served:
        def __reduce__(self):
            def start():
                thread = threading.Thread(target=threading.Event().wait, daemon=True)
                thread.start()
                return lambda row: thread.is_alive()

            return start, ()

    assert open_loader(Served(), num_workers=1, method="spawn")(0, 0)


@pytest.mark.parametrize("is_persistent", [False, True])
def test_each_epoch_has_its_own_processes_and_seeds_unless_they_persist(is_persistent):
    seen = {}

    def step(model, batch):
        if place := nnlo.get_worker_info():
            seen[place.epoch] = int(batch[0][0]), int(batch[1][0])
        return model.weight.sum()

    rows = Rows(lambda row: (os.getpid(), torch.utils.data.get_worker_info().seed))
    loader = DataLoader(rows, 2, num_workers=1, persistent_workers=is_persistent)
    nnlo.fit(torch.nn.Linear(1, 1), loader, step=step, epochs=3, verbose=False)
    ids, seeds = map(set, zip(*seen.values(), strict=True))
    assert len(ids) == len(seeds) == (1 if is_persistent else 3)
    assert not any(os.path.exists(f"/proc/{pid}") for pid in ids)


def test_the_processes_of_a_dropped_pass_end_after_their_last_answer(request):
    data = as_data(DataLoader(Rows(lambda row: os.getpid()), num_workers=1))
    request.addfinalizer(data.close_files)
    pid = int(data.processes.begin_pass(0).submit(0, "read_for", None, [0], 0).result(60))
    ended = os.pidfd_open(pid)
    request.addfinalizer(lambda: os.close(ended))
    assert select.select([ended], [], [], 60)[0]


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


def test_a_default_timeout_for_sockets_leaves_the_processes_alone(open_loader, request):
    request.addfinalizer(lambda: socket.setdefaulttimeout(None))
    socket.setdefaulttimeout(60)
    read = open_loader(lambda row: torch.full((1 << 18,), row))
    assert [int(read(row, row)[0, 0]) for row in range(4)] == [0, 1, 2, 3]


def test_a_file_that_was_open_for_writing_is_unlocked_once_it_is_closed(open_loader, tmp_path):
    with h5py.File(tmp_path / "log.h5", "w") as file:
        file["rows"] = np.arange(8)
        file.flush()
        read = open_loader(lambda row: file["rows"][row])
        assert [int(read(process, 5)) for process in range(2)] == [5, 5]
    with h5py.File(tmp_path / "log.h5", "r+") as file:
        assert len(file["rows"]) == 8


def end_a_program(_):
    process = subprocess.Popen(["sleep", "30"])
    process.terminate()
    return process.wait(10)


def end_a_fork(_):
    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=(30,))
    process.start()
    process.terminate()
    process.join(10)
    return process.exitcode or 0


@pytest.mark.parametrize("end", [end_a_program, end_a_fork])
def test_a_dataset_may_terminate_a_process_that_it_starts(open_loader, end):
    assert int(open_loader(end)(0, 0)) == -signal.SIGTERM
