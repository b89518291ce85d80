"""An epoch decodes each chunk, and each file that is loaded whole, about once, and opens each file a few times."""

import copy
import re
import resource
import weakref
from collections import Counter

import h5py
import numpy as np
import psutil
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import buffer
from nnlo.data.hdf5 import files as hdf5_files
from nnlo.data.hdf5 import limits
from nnlo.data.index import SampleIndex
from nnlo.data.loader import IndexedLoader
from nnlo.data.order.aligned_shuffle import AlignedShuffle
from nnlo.data.order.balance import LabelSample
from nnlo.data.scheduler import BatchSpan
from tests.support.jobs import Built
from tests.support.large_files import CLASSES, WholeFiles, small_limits, write_files

BATCH = 160
COUNTS = [200, 170, 230, 205] * 4
CHUNK_ROWS = 100


@seed(0)
@given(
    lengths=st.lists(st.integers(1, 30), min_size=1, max_size=12),
    batch=st.integers(1, 20),
    window=st.integers(1, 70),
    streams=st.sampled_from([1, 2, 16]),
    epoch=st.integers(0, 50),
)
def test_an_aligned_epoch_has_each_sample_once(lengths, batch, window, streams, epoch):
    edges = np.cumsum([0, *lengths])
    order = AlignedShuffle(edges, batch, window, 0, min(streams, batch))
    taken = []
    for k in range(order.batches):
        pieces = order.batch_pieces(epoch, k)
        assert {piece.window for piece in pieces} == set(order.windows_of(BatchSpan(epoch, k, 1)))
        for piece in pieces:
            spans = order.spans(piece.window)
            samples = np.concatenate([np.arange(*span) for span in spans])
            assert len(samples) <= window
            assert max(lengths) > window or np.isin(spans, edges).all()
            taken.extend(samples[piece.rows])
        assert len(taken) == order.batch_span(k)[1]
    assert sorted(taken) == list(range(sum(lengths)))


class CountedChunks(nnlo.H5Data):
    """Counts each chunk that a read touches. Its copies share `decoded` and `rows`."""

    def __init__(self, **options):
        super().__init__(BATCH, **options)
        self.decoded = Counter()
        self.rows = Counter()

    def count(self, file, spans):
        self.rows[file] += sum(stop - start for start, stop in spans)
        self.decoded.update({(file, row // CHUNK_ROWS) for span in spans for row in range(*span)})

    def read_spans(self, file, spans):
        self.count(file, spans)
        return super().read_spans(file, spans)

    def fill_spans(self, file, spans, x, y):
        self.count(file, spans)
        super().fill_spans(file, spans, x, y)


class CountedFiles(WholeFiles):
    def __init__(self):
        super().__init__(BATCH)
        self.decoded = Counter()

    def load_data(self, file):
        self.decoded[file] += 1
        return super().load_data(file)


def make_manager(data, files, workers, model=lambda: nn.Linear(8, CLASSES), mode="allreduce", **options):
    algo = nnlo.Algo("sgd", lr=0.1, mode=mode, loss="sparse_categorical_crossentropy")
    # `gather_loss=False` skips the trial of parts, whose reads a test of its own counts.
    options = {"split_batches": True, "gather_loss": False, "output": None, **options}
    return nnlo.MPIManager(VirtualWorld(workers + 1), data, algo, Built(model), 1, files, None, **options)


def count_reads(data, files, workers, most_samples=4000, **options):
    """How often an epoch with its set-up decodes a unit, on average."""
    with small_limits(most_samples):
        make_manager(data, files, workers, **options).train()
    return data.decoded.total() / len(data.decoded)


@pytest.mark.parametrize(
    ("workers", "options", "preloading", "most"),
    [(1, {}, 0, 1.05), (3, {}, 0, 1.3), (8, {}, 0, 1.3), (2, {}, 1, 1.1), (3, {"split_batches": False}, 0, 1.15)],
)
def test_a_chunk_is_decoded_about_once(workers, options, preloading, most, tmp_path, caplog):
    files = write_files(tmp_path, COUNTS, CHUNK_ROWS)
    assert count_reads(CountedChunks(preloading=preloading), files, workers, **options) <= most
    assert "reads the files" not in caplog.text


@pytest.mark.parametrize(("workers", "rows"), [(1, 0), (3, 3 * 108), (8, 4 * 64)])
def test_the_trial_reads_two_parts_or_64_rows_on_at_most_four_workers(workers, rows, tmp_path):
    files = write_files(tmp_path, COUNTS, CHUNK_ROWS)
    tried, untried = CountedChunks(preloading=0), CountedChunks(preloading=0)
    count_reads(tried, files, workers, gather_loss=None)
    count_reads(untried, files, workers)
    assert tried.rows.total() - untried.rows.total() == rows


@pytest.mark.parametrize("workers", [1, 8])
def test_a_file_is_loaded_to_count_its_samples_and_about_once_in_an_epoch(workers, tmp_path):
    data = CountedFiles()
    count_reads(data, write_files(tmp_path, COUNTS), workers)
    assert data.decoded.total() <= 2 * len(COUNTS) + 1 + 2 * (workers - 1), "the first rows, and at each border"
    assert max(data.decoded.values()) <= 4


@pytest.mark.parametrize("kind", [CountedChunks, CountedFiles])
@pytest.mark.parametrize("has_norm", [False, True])
def test_sorted_files_give_mixed_batches_and_with_batchnorm_mixed_parts(kind, has_norm, tmp_path, monkeypatch):
    def spy(loader, *arguments):
        batch = assemble(loader, *arguments)
        labels.append(batch.y.numpy())
        return batch

    def model():
        norm = nn.BatchNorm1d(CLASSES, track_running_stats=False) if has_norm else nn.Identity()
        return nn.Sequential(nn.Linear(8, CLASSES), norm)

    labels = []
    assemble = IndexedLoader._assemble
    monkeypatch.setattr(IndexedLoader, "_assemble", spy)
    files = write_files(tmp_path, [200] * 16, CHUNK_ROWS, is_sorted=True)
    reads = count_reads(kind(), files, 2 if has_norm else 1, model=model)
    shares = np.array([np.bincount(part, minlength=CLASSES) / len(part) for part in labels])
    assert np.abs(shares - 1 / CLASSES).sum(1).mean() / 2 < 0.1, "0.08 for 80 random samples, 0.75 for one class"
    assert has_norm or reads < 1.1 + (kind is CountedFiles)


@pytest.mark.parametrize(("workers", "most_samples"), [(1, 450), (4, 450), (4, 4000)])
def test_all_workers_together_hold_no_more_than_the_limit(workers, most_samples, tmp_path, monkeypatch):
    def spy(template, samples, dtype):
        sizes.append(samples)
        memory = allocate(template, samples, dtype)
        features.append(weakref.ref(memory.arrays[0]))
        return memory

    sizes = []
    features = []
    allocate = buffer.WindowMemory.allocate
    monkeypatch.setattr(buffer.WindowMemory, "allocate", spy)
    count_reads(CountedChunks(), write_files(tmp_path, [1600] * 4, CHUNK_ROWS), workers, most_samples)
    assert 0 < sum(sizes) <= 2 * min(most_samples, 16 * CHUNK_ROWS)
    assert all(array() is None for array in features), "a later run has the memory"


def test_workers_share_no_stream_of_a_few_files_that_fit_into_the_limit(tmp_path):
    data = CountedFiles()
    count_reads(data, write_files(tmp_path, [480] * 6), workers=8, most_samples=3500)
    assert data.decoded.total() <= 2 * 6 + 1 + 7, "to count and to train, the first rows, and at each border"


@pytest.mark.parametrize(
    ("kind", "workers", "options", "storage"),
    [
        (CountedChunks, 1, {"shuffle_buffer": 25}, "store 'features' with chunks=(1, 8)"),
        (CountedChunks, 4, {}, "store 'features' with chunks=(13, 8)"),
        (CountedFiles, 4, {}, "store at most 13 samples in each file"),
    ],
)
def test_units_that_are_too_large_get_one_warning_whose_buffer_helps(kind, workers, options, storage, tmp_path, caplog):
    files = write_files(tmp_path, [200] * 16, CHUNK_ROWS)
    counting = kind is CountedFiles
    reads = count_reads(kind(), files, workers, most_samples=220, **options) - counting
    [warning] = [text for text in caplog.messages if "reads the files" in text]
    assert float(re.search(r"about ([\d.]+) times", warning)[1]) == pytest.approx(reads, abs=0.1)
    assert warning.endswith(storage)
    caplog.clear()
    advised = int(re.search(r"shuffle.buffer.(\d+)", warning)[1])
    assert count_reads(kind(), files, workers, most_samples=220, shuffle_buffer=advised) - counting < 1.3
    assert "reads the files" not in caplog.text


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("chunk_rows", [None, CHUNK_ROWS])
def test_more_workers_than_shards_get_one_warning_whose_shards_help(chunk_rows, tmp_path, monkeypatch, caplog):
    def count_row_reads(**options):
        data = CountedChunks()
        count_reads(data, files, 6, most_samples=220, **options)
        return data.rows.total() / 3200

    monkeypatch.setattr("nnlo.manager.order.order_choices.DEFAULT_STREAMS", 2)
    files = write_files(tmp_path, [200] * 16, chunk_rows)
    reads = count_row_reads()
    [warning] = [text for text in caplog.messages if "reads the files" in text]
    assert float(re.search(r"about ([\d.]+) times", warning)[1]) == pytest.approx(reads, abs=0.2)
    assert re.search(r"6 workers share 2 shards .*shuffle.shards.6", warning)
    caplog.clear()
    assert count_row_reads(shuffle_shards=6) < 1.3
    assert "shards" not in caplog.text


def test_a_worker_with_too_many_shards_is_warned_of_their_memory(tmp_path, caplog):
    files = write_files(tmp_path, [200] * 4, CHUNK_ROWS)
    count_reads(CountedChunks(), files, 1, most_samples=220, shuffle_shards=6)
    assert caplog.text.count("a worker holds 6 shards") == 1


def test_a_dry_run_prints_the_factor(tmp_path):
    files = write_files(tmp_path, [200] * 4, CHUNK_ROWS)
    with small_limits():
        report = make_manager(CountedChunks(), files, 1, shuffle_buffer=25).rehearse()
    assert "an epoch reads the files about 4.0 times" in report


@pytest.mark.parametrize("options", [{"mode": "downpour"}, {"data_split": "even"}], ids=str)
def test_the_factor_counts_workers_that_share_files(options, tmp_path):
    files = write_files(tmp_path, [1280] * 12)
    options = {"split_batches": False, **options}
    with small_limits():
        report = make_manager(CountedFiles(), files, 3, **options).rehearse()
    reads = count_reads(CountedFiles(), files, 3, **options) - 1
    assert float(re.search(r"about ([\d.]+) times", report)[1]) == pytest.approx(reads, rel=0.2)


def test_the_kept_labels_of_a_large_file_count_for_all_its_samples():
    counts = [50_000, *[100] * 500]
    index = SampleIndex.of(list(map(str, range(len(counts)))), counts)
    labels = LabelSample(len(counts), classifies=True)
    for file, count in zip(index.files, counts, strict=True):
        labels.add(file, np.full(count, file == "0"))
    assert labels.select(index, [(0, index.samples)]).mean() == pytest.approx(0.5, abs=0.1)


def test_several_spans_of_a_chunk_are_read_in_one_piece(tmp_path):
    """As `train_split` leaves them. The chunks that lie side by side are more than HDF5 keeps."""
    features = np.random.default_rng(0).random((100, 1 << 15), "f4")
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("features", data=features, chunks=(100, 256))
        file["labels"] = np.arange(100)
    spans = [(start, start + 8) for start in range(0, 100, 10)]
    x, y = np.empty((80, 1 << 15), "f4"), np.empty(80, "i8")
    before = psutil.Process().io_counters().read_chars
    nnlo.H5Data(1).fill_spans(str(tmp_path / "a.h5"), spans, x, y)
    assert psutil.Process().io_counters().read_chars - before < 1.2 * features.nbytes
    assert y.tolist() == [row for span in spans for row in range(*span)]
    assert np.array_equal(x, features[y])


def test_files_stay_open(tmp_path, monkeypatch):
    def spy(file):
        opens[file] += 1
        return open_file(file)

    opens = Counter()
    open_file = hdf5_files.open_file
    monkeypatch.setattr(hdf5_files, "open_file", spy)
    count_reads(CountedChunks(), write_files(tmp_path, [30] * 24), workers=1)
    assert len(opens) == 24
    assert max(opens.values()) <= 2, "by the worker, and by rank 0"


def test_a_long_list_stays_within_the_descriptors_and_the_chunk_caches(tmp_path, monkeypatch):
    def count_open(kind):
        return h5py.h5f.get_obj_count(types=kind)

    files = write_files(tmp_path, [10] * 40, chunk_rows=10)
    earlier_files, earlier_datasets = count_open(h5py.h5f.OBJ_FILE), count_open(h5py.h5f.OBJ_DATASET)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (4 * (earlier_files + 20), 4096))
    monkeypatch.setattr("nnlo.data.hdf5.limits.CACHE_BYTES", 0)
    readers = [nnlo.H5Data(1), nnlo.H5Data(1)]
    for file in files:
        for reader in readers:
            reader.read_rows(file, 0, 1)
    assert count_open(h5py.h5f.OBJ_FILE) <= earlier_files + 20
    assert count_open(h5py.h5f.OBJ_DATASET) <= earlier_datasets + 2 * 4 * 2, "each reader keeps those of four files"


def test_the_files_that_another_copy_keeps_open_count_against_the_caches(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "CACHE_BYTES", 10 << 20)  # which 20 open files take
    files = write_files(tmp_path, [10] * 20, chunk_rows=10)
    inspector = nnlo.H5Data(1)
    for file in files:
        inspector.inspect_file(file)
    earlier_datasets = h5py.h5f.get_obj_count(types=h5py.h5f.OBJ_DATASET)
    reader = copy.copy(inspector)
    for file in files[:10]:
        reader.read_rows(file, 0, 1)
    assert h5py.h5f.get_obj_count(types=h5py.h5f.OBJ_DATASET) <= earlier_datasets + 2 * limits.LEAST_OPEN_FILES


@pytest.mark.parametrize("is_linked", [False, True])
def test_chunk_indexes_stay_within_their_limit(is_linked, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "METADATA_BYTES", 1 << 20)
    features = np.arange(1000, dtype="f4")
    reader = nnlo.H5Data(1)
    sources = [str(tmp_path / f"{number}.h5") for number in range(6)]
    for source in sources:
        with h5py.File(source, "w") as file:
            file.create_dataset("features", data=features, chunks=(1,))
            file["labels"] = features
        with h5py.File(f"{source}.link", "w") as file:
            file["features"] = h5py.ExternalLink(source, "features")
            file["labels"] = features
    for source in sources * 2:
        x, _ = reader.read_rows(f"{source}.link" if is_linked else source, 0, None)
        assert np.array_equal(x, features)
    entries = 0
    for source in sources:
        with hdf5_files.open_file(source) as file:  # shares the caches of the reader's handle
            capacity, _, _, count = file.id.get_mdc_size()
        entries += count
        assert capacity == 2 << 20, "an emptied cache can fill again"
    assert 20 < entries < 80, "the index of a file has 19 nodes of 20 KiB, so two fit"


def test_open_files_leave_less_room_for_chunk_caches():
    chunk_caches = [8 << 20] * 8
    assert not limits.are_caches_too_large(8, chunk_caches, [limits.METADATA_BYTES])
    assert limits.are_caches_too_large(128, chunk_caches, [])
    assert not limits.are_caches_too_large(128, [0] * 128, [limits.METADATA_BYTES]), "contiguous datasets stay open"


@pytest.mark.parametrize("method", ["describe_file", "chunk_rows"])
def test_a_look_at_the_layout_leaves_no_chunk_cache(method, tmp_path):
    [file] = write_files(tmp_path, [10], chunk_rows=10)
    reader = nnlo.H5Data(1)
    getattr(reader, method)(file)
    with hdf5_files.open_file(file) as handle:
        assert h5py.h5f.get_obj_count(handle.id, h5py.h5f.OBJ_DATASET) == 0


def test_small_chunks_count_with_their_bookkeeping(tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        dataset = file.create_dataset("features", (4000,), "f4", chunks=(1,))
        assert limits.count_cache_bytes(file, [dataset]) > 1500 << 10, "as HDF5 2.0 allocates for these 16 kB"


def test_the_aligned_order_stays():
    """A checkpoint names batches by their numbers."""
    order = AlignedShuffle(np.array([0, 3, 7, 9, 12, 14]), 4, 5, seed=5, streams=2)
    loader = IndexedLoader(WholeFiles(4), SampleIndex.of(["a"], [14]), order, None)
    assert [loader.list_keys(2, k).tolist() for k in range(order.batches)] == [
        [6, 3, 8, 13],
        [4, 5, 12, 7],
        [10, 9, 0, 1],
        [11, 2],
    ]
