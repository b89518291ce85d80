"""Workers take whole micro-batches, and read the same samples for them however many workers there are."""

import pytest
import torch
from torch.utils.data import DataLoader

from nnlo.data.cut import BatchCut, cut_global_batch, warn_of_uneven_parts
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.loader import DatasetLoader, DatasetOrder
from nnlo.data.datasets.micro_batches import cut_micro_batches, take_micro_batches
from nnlo.data.datasets.reading import Reading, has_getitems
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.index import SampleIndex
from nnlo.data.loader import join_sides
from nnlo.manager.data_probe import read_first_rows
from nnlo.tensors.placement import copy_samples
from tests.support.loops import assert_same, warnings_of_nnlo
from tests.support.micro_data import BATCH, MICRO_BATCH, RANDOM_LOADERS, SAMPLES, Graphs, X, join_graphs

INDEX = SampleIndex.of(["dataset"], [SAMPLES])


def make_reading(data, size, is_seeded=True):
    has_own_collation = data.takes_batches or not data.stacks_samples
    return Reading(is_seeded, has_own_collation, data.takes_batches, has_getitems(data.dataset), size)


def read_epoch(loader, shares, size=MICRO_BATCH, is_fixed=True, epoch=0):
    """The micro-batches of all workers, by the batch and by their first row in it."""
    data = DatasetData(loader.dataset, BATCH, loader, shuffles=False)
    order = DatasetOrder(data, INDEX, seed=1)
    found = {}
    for worker in range(len(shares)):
        reader = DatasetLoader(data, order, torch.float64, reading=make_reading(data, size, is_fixed))
        reader.cut = BatchCut(BATCH, worker, shares, size if is_fixed else None)
        for k, batch in enumerate(reader.iter_batches(epoch)):
            whole = join_sides(batch.x, batch.y)
            for part, rows in (
                take_micro_batches(whole, batch.samples, size, BatchLayout(stacks=True)) if batch.samples else ()
            ):
                found[k, batch.first_row + rows.start] = part
    data.close_files()
    return found


@pytest.mark.parametrize("shares", [(1,), (1, 1), (1, 1, 1), (5, 1, 2), (1,) * 7])
@pytest.mark.parametrize("size", [4, 1, 3, 50])
def test_workers_take_whole_micro_batches_in_order(shares, size):
    for samples in range(1, 30):
        parts = cut_global_batch(samples, shares, 2, size)
        own = [range(samples)[part][rows] for part in parts for rows in cut_micro_batches(part.stop - part.start, size)]
        assert own == [range(samples)[rows] for rows in cut_micro_batches(samples, size)]


def test_micro_batches_follow_the_shares():
    assert cut_global_batch(32, (3, 1), 32, 4) == [slice(0, 24), slice(24, 32)]
    assert cut_global_batch(14, (1, 1, 1), 14, 4) == [slice(0, 4), slice(4, 8), slice(8, 14)]


def test_the_log_says_what_an_uneven_cut_costs():
    with warnings_of_nnlo() as warnings:
        warn_of_uneven_parts(128, (1,) * 8, 8)
        warn_of_uneven_parts(32, (3, 1), 8)
        warn_of_uneven_parts(88, (1,) * 8, 8)
    assert [text.partition(" than")[0] for text in warnings] == ["11 micro-batches on 8 workers take 45 % longer"]


@pytest.mark.parametrize("form", [form for form in RANDOM_LOADERS if form != "stream"])
def test_fixed_micro_batches_are_the_same_on_any_workers(form):
    alone = read_epoch(RANDOM_LOADERS[form](), (1,))
    assert list(alone) == [(k, row) for k in (0, 1) for row in (0, 4, 8, 12)] + [(2, 0), (2, 3)]
    for shares in [(1, 1), (1, 2, 1), (1,) * 5]:
        assert_same(read_epoch(RANDOM_LOADERS[form](), shares), alone)


def test_loader_processes_draw_the_same_numbers():
    assert_same(read_epoch(RANDOM_LOADERS["processes"](), (1, 1)), read_epoch(RANDOM_LOADERS["collate_fn"](), (1,)))


def test_each_sample_has_numbers_of_its_own_whatever_the_size():
    def read_noise(size, epoch):
        return torch.cat([x for x, _ in read_epoch(RANDOM_LOADERS["subset"](), (1,), size, epoch=epoch).values()]) - X

    assert_same(read_noise(3, 0), read_noise(5, 0))
    assert len(torch.cat([read_noise(3, 0), read_noise(3, 1)])[:, 0].round(decimals=9).unique()) == 2 * SAMPLES


def test_graphs_are_collated_for_each_micro_batch():
    found = read_epoch(DataLoader(Graphs(), collate_fn=join_graphs), (1, 1), is_fixed=False)
    assert_same(found[1, 7], join_graphs([Graphs()[key] for key in range(21, 25)]))
    assert sum(len(labels) for *_, labels in found.values()) == SAMPLES


def test_the_sample_of_graphs_is_a_micro_batch():
    data = DatasetData(Graphs(), BATCH, DataLoader(Graphs(), collate_fn=join_graphs))
    sample = read_first_rows(data, INDEX, reading=make_reading(data, MICRO_BATCH))
    assert len(sample.x[2]) == sample.batch.samples == MICRO_BATCH


def test_a_copied_sample_leaves_the_storage_of_its_dataset_behind():
    view = X[3:5]
    view.origin = "third"
    copied = copy_samples([{"nodes": view}])[0]["nodes"]
    assert torch.equal(copied, view) and copied.origin == "third"
    assert copied.untyped_storage().nbytes() == view.nbytes and copied.data_ptr() != view.data_ptr()
