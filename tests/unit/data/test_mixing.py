"""Sorted samples are mixed, however they are stored; where they cannot be, there is one warning."""

from collections import Counter
from itertools import pairwise

import h5py
import numpy as np
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st
from torch import nn

from nnlo import Algo, Data, H5Data
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.fold import Fold
from nnlo.data.index import SampleIndex
from nnlo.data.loader import IndexedLoader
from nnlo.data.order.balance import label_skew, read_label_groups
from nnlo.data.order.shuffle import MIXING_LEVELS, StratifiedShuffle, StreamedShuffle, WindowShuffle, stretch_edges
from nnlo.data.partition import SampleSubset
from nnlo.errors import DataError
from tests.support.jobs import train_here

CLASSES = 4
SAMPLES = 4000
BATCH = 100
BUFFER = 600
#: The first feature of a sample is its number.
FEATURES = np.arange(SAMPLES, dtype="float32")[:, None]
SORTED = np.arange(SAMPLES) * CLASSES // SAMPLES
MIXED = np.random.default_rng(0).permutation(SORTED)
WARNING = "far from the overall shares"


def stratified(counts, batch, buffer, chunk=1, level=0, redraws=True, seed=0):
    index = SampleIndex.of([str(number) for number in range(len(counts))], counts)
    consecutive = WindowShuffle(index.samples, batch, min(buffer, index.samples), seed)
    edges = stretch_edges(index, dict.fromkeys(index.files, chunk), consecutive, MIXING_LEVELS[level])
    return StratifiedShuffle(edges, batch, consecutive.buffer, seed, redraws)


def samples_in(order, window):
    return np.concatenate([np.arange(*span) for span in order.spans(window)])


def batches_of(order, epoch):
    return [
        [int(one) for piece in order.batch_pieces(epoch, k) for one in samples_in(order, piece.window)[piece.rows]]
        for k in range(order.batches)
    ]


@seed(0)
@given(
    counts=st.lists(st.integers(0, 60), min_size=1, max_size=6).filter(any),
    batch=st.integers(1, 12),
    buffer=st.integers(1, 80),
    chunk=st.sampled_from([0, 1, 7, 100]),
    level=st.integers(0, len(MIXING_LEVELS) - 1),
    redraws=st.booleans(),
    epoch=st.integers(0, 50),
)
def test_an_epoch_has_each_sample_once(counts, batch, buffer, chunk, level, redraws, epoch):
    order = stratified(counts, batch, buffer, chunk, level, redraws)
    found = batches_of(order, epoch)
    assert sorted(one for some in found for one in some) == list(range(sum(counts)))
    assert {len(one) for one in found[:-1]} <= {batch}
    sizes = [len(samples_in(order, window)) for window in range(order.num_windows)]
    assert min(sizes) == order.shortest_window
    assert max(sizes) <= buffer


def test_the_order_is_a_function_of_seed_and_epoch():
    """A checkpoint names batches by their numbers, so this order must stay."""
    used = stratified([9, 7], 4, 6, seed=5)
    batches_of(used, 3)
    pinned = [[12, 11, 0, 15], [7, 3, 1, 13], [9, 8, 6, 4], [5, 10, 14, 2]]
    assert batches_of(used, 2) == batches_of(stratified([9, 7], 4, 6, seed=5), 2) == pinned
    assert batches_of(stratified([9, 7], 4, 6, seed=6), 2) != batches_of(used, 2)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("samples", [20_001, 25_000, 100_100, 109_900])
@pytest.mark.parametrize("files", [1, 7, 500])
def test_every_buffer_has_equal_shares_of_every_region(samples, files):
    counts = np.diff(np.linspace(0, samples, files + 1).astype(int)).tolist()
    order = stratified(counts, 100, 10_000, level=1)
    for window in range(2 * order.num_windows):
        regions = samples_in(order, window) * 5 // samples
        assert np.bincount(regions) / len(regions) == pytest.approx([0.2] * 5, abs=0.04)


@pytest.mark.parametrize("redraws", [True, False])
def test_other_stretches_meet_in_each_epoch_unless_buffers_stay_in_memory(redraws):
    order = stratified([5000], 10, 500, redraws=redraws)
    first, second = (
        {tuple(order.spans(order.batch_pieces(epoch, k)[0].window)) for k in range(order.batches)} for epoch in (0, 1)
    )
    assert len(first & second) == (0 if redraws else order.num_windows)


def test_stretches_of_a_part_begin_with_chunks_of_its_files():
    whole = SampleIndex.of(["a", "b"], [1000, 3000])
    part = SampleSubset.where(whole, np.random.default_rng(0).random(4000) < 0.5)
    chunks = {"a": 32, "b": 50}
    edges = stretch_edges(part, chunks, WindowShuffle(part.samples, 10, 500, 0), MIXING_LEVELS[0])
    reads = Counter()
    for start, stop in pairwise(edges.tolist()):
        reads.update({(file, row // chunks[file]) for file, *span in part.parts(start, stop) for row in range(*span)})
    assert len(edges) > 50
    assert set(reads.values()) == {1}


@pytest.mark.parametrize("level", range(len(MIXING_LEVELS)))
def test_a_chunk_is_read_no_more_often_than_the_level_allows(level):
    order = stratified([20_000], 100, 5000, chunk=1000, level=level)
    spans = [span for window in range(order.num_windows) for span in order.spans(window)]
    reads = sum((stop - 1) // 1000 - start // 1000 + 1 for start, stop in spans)
    assert reads <= 20 * MIXING_LEVELS[level].reads + order.num_windows, "each buffer may end within a stretch"


def test_label_skew():
    rng = np.random.default_rng(0)
    assert label_skew([np.full(5000, one) for one in range(3)], classifies=True) == pytest.approx(2, abs=0.01)
    uneven = [np.repeat([0, 1], [7500, 2500]), np.repeat([0, 1], [2500, 7500])]
    assert label_skew(uneven, classifies=True) == pytest.approx(0.25, abs=0.01)
    assert label_skew(list(np.sort(rng.normal(size=10_000)).reshape(2, -1)), classifies=False) > 0.99
    for classes in (1, 2, 1000):
        assert label_skew(list(rng.integers(classes, size=(50, 32))), classifies=True) == 0


def test_large_groups_are_examined_by_a_random_sample():
    class Alternating(Data):
        def load_data(self, file):
            return np.zeros(200_000), np.arange(200_000) % 2

    groups = read_label_groups(
        Alternating(1), SampleIndex.of(["a"], [200_000]), [[(0, 99_999)], [(99_999, 200_000)]], True
    )
    assert [len(group) for group in groups] == pytest.approx([16384] * 2, rel=0.05)
    assert label_skew(groups, classifies=True) == 0


class WholeFiles(H5Data):
    """Can only load whole files."""

    def load_data(self, file):
        return super().load_data(file)


@pytest.fixture
def seen(monkeypatch):
    """The numbers of the samples in each batch that is assembled for training."""
    batches = []
    assemble = IndexedLoader._assemble

    def spy(loader, *arguments):
        batch = assemble(loader, *arguments)
        if isinstance(loader._order, WindowShuffle):
            batches.append(batch.x[:, 0].long().numpy())
        return batch

    monkeypatch.setattr(IndexedLoader, "_assemble", spy)
    return batches


@pytest.fixture
def large(monkeypatch):
    """The data are several shuffle buffers, and too large to stay in memory."""
    monkeypatch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", BUFFER * 12)
    monkeypatch.setattr("nnlo.data.buffer.KEPT_BYTES", 0)


def write(folder, files, labels=SORTED, **layout):
    names = [str(folder / f"{number}.h5") for number in range(files)]
    for name, rows in zip(names, np.array_split(np.arange(SAMPLES), files), strict=True):
        with h5py.File(name, "w") as file:
            file.create_dataset("features", data=FEATURES[rows], **layout)
            file["labels"] = labels[rows]
    return names


def train(data, files=None, ranks=3, loss="categorical_crossentropy", outputs=CLASSES, **options):
    algo = Algo("sgd", lr=1e-9, loss=loss, synchronous=True)
    return train_here(VirtualWorld(ranks), data, algo, lambda: nn.Linear(1, outputs), train_list=files, **options)


def distance_from_overall(batches):
    """The mean total variation distance of the batches' classes: about 0.07 if they are random, 0.75 if pure."""
    shares = np.array([np.bincount(SORTED[batch], minlength=CLASSES) / len(batch) for batch in batches])
    return np.abs(shares - shares.mean(0)).sum(1).mean() / 2


WAYS = {
    "one file per class": (H5Data, 4, {}, {}),
    "one file": (H5Data, 1, {}, {}),
    "many small files": (H5Data, 40, {}, {}),
    "gzip": (H5Data, 1, {"chunks": (16, 1), "compression": "gzip"}, {}),
    "one huge chunk": (H5Data, 1, {"chunks": (SAMPLES, 1), "compression": "gzip"}, {}),
    "whole files": (WholeFiles, 8, {}, {}),
    "preloading": (lambda batch: H5Data(batch, preloading=2), 4, {}, {}),
    "explicit buffer": (H5Data, 4, {}, {"shuffle_buffer": 250}),
    "train split": (H5Data, 4, {"chunks": (16, 1)}, {"train_split": 0.8}),
    "fold": (H5Data, 1, {}, {"train_split": Fold(1, 5)}),
    "data split": (H5Data, 4, {}, {"data_split": "even"}),
    "classes": (H5Data, 1, {}, {"classes": "1-3"}),
    "teams": (H5Data, 4, {}, {"ranks": 5, "num_processes": 2}),
}


@pytest.mark.sampled(7)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.slow
def test_sorted_samples_are_mixed(way, tmp_path, large, seen, caplog):
    kind, files, layout, options = WAYS[way]
    run = train(kind(BATCH), write(tmp_path, files, **layout), **options)
    numbers = np.concatenate(seen)
    assert len(set(numbers)) == run.history["train_samples"]
    assert set(Counter(numbers).values()) == {1}
    assert distance_from_overall(seen) < 0.11
    assert "far from" not in caplog.text


def test_samples_sorted_by_a_continuous_label_are_mixed(tmp_path, large, seen):
    train(WholeFiles(BATCH), write(tmp_path, 8, FEATURES), loss="mse", outputs=1)
    assert distance_from_overall(seen) < 0.11


def test_data_that_stay_in_memory_are_shuffled_as_a_whole(tmp_path, monkeypatch, seen):
    files = write(tmp_path, 4)
    train(WholeFiles(BATCH), files, ranks=2)
    in_one_buffer = np.concatenate(seen)
    seen.clear()
    monkeypatch.setattr("nnlo.manager.data_setup.buffers.BUFFER_BYTES", BUFFER * 12)
    train(WholeFiles(BATCH), files, ranks=2)
    assert np.array_equal(np.concatenate(seen), in_one_buffer)


def test_mixed_files_that_are_loaded_whole_are_not_cut(tmp_path, large):
    loads = Counter()

    class Counting(WholeFiles):
        def load_data(self, file):
            loads[file] += 1
            return super().load_data(file)

    files = write(tmp_path, 20, MIXED)
    train(Counting(BATCH), files, ranks=2, epochs=3)
    assert loads.total() <= 2.5 * len(files) + 3 * (len(files) + SAMPLES // BUFFER), "at the start, and in each epoch"


def test_a_file_that_breaks_costs_little_more_than_its_samples(tmp_path, large, seen):
    files = write(tmp_path, 4)

    class Breaking(H5Data):
        def fill_spans(self, file, spans, x, y):
            if file == files[1]:
                raise DataError(f"{file}: gone")
            super().fill_spans(file, spans, x, y)

    run = train(Breaking(10), files, on_bad_file="skip")
    numbers = np.concatenate(seen)
    assert set(SORTED[numbers]) == {0, 2, 3}
    assert run.last["skipped_samples"] == SAMPLES - len(numbers) < 1000 + 10 * 7


def test_one_warning_where_files_cannot_be_mixed(tmp_path, large, monkeypatch, caplog):
    monkeypatch.setattr("nnlo.manager.order.order_choices.MIXING_LEVELS", MIXING_LEVELS[:2])
    monkeypatch.setattr("nnlo.data.buffer.MOST_BYTES", 0)
    train(WholeFiles(BATCH), write(tmp_path, 8))
    assert caplog.text.count(WARNING) == 1
    assert "`shuffle_buffer`" in caplog.text


def test_classes_that_a_data_split_separates_are_no_reason_to_warn(tmp_path, large, caplog):
    train(H5Data(BATCH), write(tmp_path, 4), data_split="label")
    assert WARNING not in caplog.text


@pytest.mark.parametrize(("classes", "files", "warnings"), [(100, 1, 1), (4, 1, 0), (10, 10, 0)])
def test_one_warning_for_a_split_that_holds_out_whole_classes(classes, files, warnings, tmp_path, caplog):
    labels = np.arange(SAMPLES) * classes // SAMPLES
    train(H5Data(1000), write(tmp_path, files, labels), outputs=classes, train_split=0.8)
    assert caplog.text.count("`train_split` holds out") == warnings


@pytest.mark.parametrize(("samples", "batch"), [(400, 40), (401, 40), (417, 23), (100, 3), (30, 50)])
def test_streams_give_each_sample_once(samples, batch):
    order = StreamedShuffle(np.arange(samples + 1), batch, 7, seed=0, redraws=True, streams=16)
    pieces = [piece for k in range(order.batches) for piece in order.batch_pieces(1, k)]
    taken = [sample for piece in pieces for sample in samples_in(order, piece.window)[piece.rows]]
    assert sorted(taken) == list(range(samples))
