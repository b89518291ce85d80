"""Large batches are assembled in the background, into memory that is reused, while the next windows are read."""

import gc
import threading
from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual.local import LocalWorld
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data import Data
from nnlo.data.batches import indexed
from nnlo.data.batches.indexed import BatchMemory, IndexedLoader
from nnlo.data.buffer import ShuffleBuffer
from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import SequentialOrder, StreamedShuffle, WindowShuffle
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError
from nnlo.roles.compute.prefetch import DEPTH, Prefetcher
from nnlo.tensors.staging import HostBlock
from tests.support.large_batches import write_numbered_images

FILE_ROWS = 10
WIDTH = 3


class Numbered(Data):
    """Files of `FILE_ROWS` samples, whose values are their numbers. `failures` counts how often a file will fail."""

    def __init__(self, failures=(), has_labels=True):
        super().__init__(batch_size=1)
        self.failures = Counter(failures)
        self.has_labels = has_labels

    def load_data(self, file):
        if self.failures[file]:
            self.failures[file] -= 1
            raise DataError(f"{file} is broken")
        numbers = np.arange(FILE_ROWS) + int(file) * FILE_ROWS
        features = np.repeat(numbers[:, None], WIDTH, axis=1).astype("float32")
        return features, numbers if self.has_labels else np.empty((FILE_ROWS, 0))


def make_loader(order, data=None, dtype=torch.float32):
    files = [str(number) for number in range(order.samples // FILE_ROWS)]
    return IndexedLoader(data or Numbered(), SampleIndex.of(files, [FILE_ROWS] * len(files)), order, dtype)


def prefetch(loader, epochs=2, look=lambda batch: batch, world=None, skips=False):
    """What `look` returns for each batch that a worker takes."""

    async def main(transport):
        prefetcher = Prefetcher(transport, loader, skips)
        for epoch in range(epochs):
            prefetcher.add(BatchSpan(epoch, 0, loader._order.batches))
        while prefetcher.spans:
            seen.append(look(await prefetcher.next()))

    seen = []
    (world or LocalWorld(1)).run(main)
    return seen


def describe(batch):
    return batch.fault or (batch.x.dtype, batch.x.tolist(), batch.y is None or batch.y.tolist())


def streamed(samples, batch, window, streams):
    return StreamedShuffle(np.arange(0, samples + 1, 2), batch, window, seed=1, redraws=True, streams=streams)


@pytest.fixture
def all_large(monkeypatch):
    monkeypatch.setattr(indexed, "LARGE_BYTES", 1)
    monkeypatch.setattr(indexed, "_LEAST_BYTES", 1)


@pytest.fixture(autouse=True)
def few_windows_in_memory(monkeypatch):
    monkeypatch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)


@pytest.fixture
def window_reads(monkeypatch):
    reads = []
    read = ShuffleBuffer._read
    monkeypatch.setattr(ShuffleBuffer, "_read", lambda buffer, *given: reads.append(given[0]) or read(buffer, *given))
    return reads


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("has_labels", [True, False])
@pytest.mark.parametrize("order", [WindowShuffle(120, 7, 20, 0), streamed(250, 8, 14, 4)], ids=["windows", "streams"])
def test_kept_and_dropped_batches_have_the_values_of_small_batches(order, has_labels, dtype, request):
    small = make_loader(order, Numbered(has_labels=has_labels), dtype)
    expected = [describe(small.read(epoch, k)) for epoch in range(2) for k in range(order.batches)]
    request.getfixturevalue("all_large")
    assert prefetch(make_loader(order, Numbered(has_labels=has_labels), dtype), look=describe) == expected
    assert list(map(describe, prefetch(make_loader(order, Numbered(has_labels=has_labels), dtype)))) == expected


@pytest.mark.parametrize("world", [LocalWorld, VirtualWorld])
@pytest.mark.parametrize("failures", [{"2": 1}, {"2": 1000}, {"1": 2, "5": 1}], ids=["once", "always", "two"])
def test_windows_that_fail_spoil_the_same_batches_as_with_small_batches(failures, world, request):
    def take_all():
        loader = make_loader(SequentialOrder.of(80, 2, 10), Numbered(failures))
        return prefetch(loader, look=describe, world=world(1), skips=True)

    expected = take_all()
    request.getfixturevalue("all_large")
    assert take_all() == expected
    assert any("is broken" in batch for batch in expected)


def test_a_batch_is_not_used_if_its_window_was_replaced_during_the_copy(all_large):
    class Deferred:
        """A task that runs when its result is first needed."""

        def __init__(self, work, name="reading"):
            self._work = work
            self._results = [work()] if name == "reading" else []

        def result(self):
            self._results = self._results or [self._work()]
            return self._results[0]

    loader = make_loader(SequentialOrder.of(40, 5, 10))
    loader.read(0, 0)
    pending = loader.read_ahead(0, 1, [], Deferred)
    for k in (2, 4, 6):
        loader.read(0, k)
    assert pending.batch.y.tolist() == [5, 6, 7, 8, 9]


def keep_for_backward(x):
    weight = torch.ones_like(x, requires_grad=True)
    loss = (weight * x).sum()
    return lambda: torch.autograd.grad(loss, weight)[0]


def keeping(take, read=torch.as_tensor):
    return lambda x: partial(read, take(x))


KEEPERS = {
    "tensor": keeping(lambda x: x),
    "view": keeping(lambda x: x[1:, ::2]),
    "numpy": keeping(lambda x: x.numpy()[1:]),
    "detach": keeping(torch.Tensor.detach),
    "detach_": keeping(torch.Tensor.detach_),
    "data": keeping(lambda x: x.data),
    "dlpack": keeping(np.from_dlpack),
    "storage": keeping(torch.Tensor.untyped_storage, lambda storage: torch.empty(0).set_(storage)),
    "autograd": keep_for_backward,
}


@pytest.mark.parametrize("keep", KEEPERS.values(), ids=KEEPERS)
def test_memory_returns_only_after_its_last_use(keep):
    def allocate(value):
        return pool.allocate((4, 1 << 15), torch.float32).fill_(value)

    pool = BatchMemory()
    first = allocate(1)
    address = first.data_ptr()
    read_kept = keep(first)
    del first
    second = allocate(2)
    assert read_kept().eq(1).all()
    del read_kept
    assert allocate(3).data_ptr() == address != second.data_ptr()


def test_a_short_batch_reuses_a_block_and_has_a_storage_of_its_own_size():
    pool = BatchMemory()
    address = pool.allocate((4, 1 << 17), torch.float32).data_ptr()
    short = pool.allocate((3, 1 << 17), torch.float32)
    assert (short.data_ptr(), short.untyped_storage().nbytes()) == (address, short.nbytes)
    del short
    assert pool.allocate((5, 1 << 17), torch.float32).shape == (5, 1 << 17)


@pytest.mark.parametrize(("most_bytes", "most_ahead"), [(1 << 20, DEPTH), (200, 2), (1, 1)])
def test_the_batches_that_are_assembled_ahead_have_a_limit(most_bytes, most_ahead, all_large, monkeypatch):
    monkeypatch.setattr(indexed, "MOST_BYTES_AHEAD", most_bytes)
    loader = make_loader(SequentialOrder.of(100, 5, 50))  # a batch has 100 bytes
    assert max(prefetch(loader, look=lambda batch: len(loader._assemblies))) == most_ahead


def test_small_batches_are_assembled_by_the_thread_that_takes_them():
    loader = make_loader(SequentialOrder.of(100, 5, 50))
    assert not any(prefetch(loader, look=lambda batch: len(loader._assemblies)))


@pytest.mark.parametrize("order", [streamed(400, 4, 100, 1), streamed(800, 8, 50, 4)], ids=["windows", "streams"])
def test_each_window_is_read_while_the_one_before_is_trained_on_also_across_epochs(order, window_reads):
    reads_by_step = prefetch(make_loader(order), 3, lambda batch: len(window_reads), VirtualWorld(1))
    window_steps = order.buffer * order.streams // order.batch
    # After the first batch of a window, the read of the next window has begun.
    begun = reads_by_step[::window_steps]
    assert begun == [min(order.streams * (2 + number), 3 * order.num_windows) for number in range(len(begun))]


@pytest.mark.parametrize("window", [6, 14, 22, 38])
def test_reading_ahead_reads_no_window_more_often(window, window_reads):
    """The streams change their windows at different batches."""
    order = streamed(800, 8, window, 4)
    on_demand = make_loader(order)
    for k in range(order.batches):
        on_demand.read(0, k)
    needed = len(window_reads)
    prefetch(make_loader(order), 1)
    assert len(window_reads) - needed <= needed


@pytest.mark.parametrize("split_batches", [True, False])
def test_fit_reuses_a_few_blocks_that_another_thread_fills(split_batches, tmp_path, monkeypatch):
    def step(model, batch):
        x, y = batch
        assert torch.equal(x, y.float()[:, None].expand_as(x))
        steps.append(len(y))
        return model(x[:, :1]).sum()

    steps, blocks, copiers = [], [], []
    make_block, assemble = HostBlock.__init__, IndexedLoader._assemble
    monkeypatch.setattr(HostBlock, "__init__", lambda *given: blocks.append(1) or make_block(*given))
    monkeypatch.setattr(
        IndexedLoader, "_assemble", lambda *given: copiers.append(threading.current_thread()) or assemble(*given)
    )
    files = write_numbered_images(tmp_path, samples=32, batch=4)
    gc.disable()  # a block must not wait in a cycle
    try:
        nnlo.fit(nn.Linear(1, 1), files, step=step, batch=4, epochs=5, split_batches=split_batches, verbose=False)
    finally:
        gc.enable()
    assert len(steps) >= 40
    assert len(blocks) <= DEPTH + 3
    assert len(copiers) <= DEPTH + 1  # the first batches, whose size is not known yet
