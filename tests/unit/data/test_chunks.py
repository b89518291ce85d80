"""Gzipped chunks that are decoded outside HDF5 have h5py's values, bit for bit, and h5py's errors."""

from __future__ import annotations

import copy
import ctypes
import threading
import tracemalloc
import zlib
from dataclasses import replace

import h5py
import numpy as np
import pytest
import torch
from h5py import h5d, h5p, h5s, h5t

import nnlo
from nnlo.data.h5 import H5Data
from nnlo.data.hdf5 import chunks
from nnlo.data.hdf5.arrays import StoredArray, read_arrays
from nnlo.data.hdf5.chunks import undo_filters
from nnlo.errors import DataError, OptionsError
from tests.support.hdf5 import import_netcdf

TABLE = np.dtype({"names": ["a", "b"], "formats": [">i2", ("<f4", 2)], "offsets": [0, 4], "itemsize": 13})
TYPES = [
    "u1",
    "i1",
    "?",
    TABLE,
    *(order + name for order in "<>" for name in ("i2", "u4", "i8", "f2", "f4", "f8", "c8")),
]
IMAGES = np.random.default_rng(0).integers(16, size=(24, 3, 100, 110), dtype=np.uint8)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    assert not [thread for thread in threading.enumerate() if thread.name == chunks.THREAD_NAME]


@pytest.fixture
def small_chunks(monkeypatch):
    """Have tiny datasets take the ways of large ones."""
    monkeypatch.setattr(chunks, "LEAST_CHUNK_BYTES", 0.25)
    monkeypatch.setattr(chunks, "TASK_BYTES", 64)


@pytest.fixture
def decoded(monkeypatch):
    """The thread in which each chunk was decoded outside HDF5."""
    threads = []

    def watch_decoding(*arguments):
        data = undo_filters(*arguments)
        threads.append(threading.current_thread().name)
        return data

    monkeypatch.setattr(chunks, "undo_filters", watch_decoding)
    return threads


def create(file, values, chunk_shape, pipeline=("deflate",), stored_type=None):
    """A dataset with the filters in this order, which h5py's `create_dataset` does not offer."""
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_chunk(chunk_shape)
    for name in pipeline:
        getattr(properties, f"set_{name}")()
    stored_type = stored_type or h5t.py_create(values.dtype, logical=True)
    dataset = h5py.Dataset(h5d.create(file.id, b"x", stored_type, h5s.create_simple(values.shape), properties))
    dataset[...] = values
    return dataset


def write_images(name="a.h5", images=IMAGES, **options):
    with h5py.File(name, "w") as file:
        file.create_dataset("features", data=images, **{"compression": "gzip", "chunks": (1, 3, 100, 110)} | options)
        file["labels"] = np.arange(len(images)) % 2
    return name


def assert_same_bits(values, expected):
    assert (values.dtype, values.shape) == (expected.dtype, expected.shape)
    for field in values.dtype.names or [...]:
        assert values[field].tobytes() == expected[field].tobytes()


def draw_values(rng, shape, dtype):
    """Random bits, which include NaN with payloads and denormal numbers, or bits that compress well."""
    highest = 2 if dtype.kind == "b" else rng.choice([1, 4, 256, 256])
    return rng.integers(highest, size=(*shape, dtype.itemsize), dtype=np.uint8).view(dtype)[..., 0]


def draw_spans(rng, length):
    starts = rng.integers(length + 1, size=rng.choice([1, 2, 12]))
    if rng.random() < 0.5:
        starts.sort()
    return [(int(start), int(min(length, start + rng.integers(rng.choice([3, 2 * length]))))) for start in starts]


@pytest.mark.parametrize("has_libdeflate", [chunks.HAS_LIBDEFLATE, False], ids=["installed", "zlib"])
def test_random_datasets_have_the_values_of_h5py(small_chunks, monkeypatch, has_libdeflate):
    monkeypatch.setattr(chunks, "HAS_LIBDEFLATE", has_libdeflate)
    refused = []
    monkeypatch.setattr(chunks.UndecodableChunk, "__init__", lambda error: refused.append(error))
    for seed in range(90):
        rng = np.random.default_rng([seed, has_libdeflate])
        monkeypatch.setattr(chunks, "DATASET_CACHE_BYTES", int(rng.choice([0, 300, 1 << 20])))
        dtype = np.dtype(TYPES[seed % len(TYPES)])
        samples_last = rng.random() < 0.25
        shape = (int(rng.integers(1, 30)), *rng.integers(1, 7, size=rng.integers(3)).tolist())
        chunk_shape = tuple(int(rng.integers(1, length + 1)) for length in shape)
        pipeline = rng.permutation(["deflate", *(name for name in ("shuffle", "fletcher32") if rng.random() < 0.5)])
        options = {"userblock_size": int(rng.choice([0, 512])), "libver": str(rng.choice(["earliest", "latest"]))}
        with h5py.File("a.h5", "w", **options) as file:
            dataset = create(file, draw_values(rng, shape, dtype), chunk_shape, pipeline)
            if is_matlab := samples_last and rng.random() < 0.5:
                dataset.attrs["MATLAB_class"] = "double"
        with h5py.File("a.h5") as file:
            whole = file["x"][...].T if is_matlab else np.moveaxis(file["x"][...], -1 if samples_last else 0, 0)
            array = replace(StoredArray.of(file["x"], samples_last), read_threads=int(rng.integers(1, 5)))
            assert array.decoder, seed
            for _ in range(3):  # later reads find bands of the earlier ones
                spans = draw_spans(rng, len(whole))
                expected = whole[[row for start, stop in spans for row in range(start, stop)]]
                assert_same_bits(read_arrays([array], spans)[0], expected)
                compare_columns(array, spans, expected)
                compare_fills(array, spans, expected.shape)
        assert not refused, seed


def compare_columns(array, spans, expected):
    fields = array.dtype.names or ()
    columns = [StoredArray.of(array.dataset, bool(array.axis), field) for field in fields]
    for field, values in zip(fields, read_arrays(columns, spans), strict=True):
        assert_same_bits(values, expected[field])


def compare_fills(array, spans, shape):
    """HDF5 converts to the type of the target."""
    for dtype in ("f2", "f4", "f8") if array.dtype.kind == "f" else (array.dtype.newbyteorder("="),):
        values = np.zeros(shape, dtype)
        expected = np.zeros(shape, dtype)
        if array.can_fill(spans, values):
            array.fill(spans, values)
            replace(array, read_threads=0).fill(spans, expected)
            assert_same_bits(values, expected)


@pytest.mark.parametrize("byte", [0, 255, None])
@pytest.mark.parametrize("length", [1, 2048, 300_001])
def test_the_checksum_is_that_of_hdf5(byte, length):
    values = np.random.default_rng(0).integers(256, size=length, dtype="u1") if byte is None else np.full(length, byte)
    with h5py.File("a.h5", "w") as file:
        _, stored = create(file, values.astype("u1"), (length,), ["fletcher32"]).id.read_direct_chunk((0,))
    assert chunks._fletcher32(values.astype("u1")) == int.from_bytes(stored[-4:], "little")


def test_a_chunk_may_have_skipped_filters_or_be_missing(small_chunks, decoded):
    values = np.arange(400, dtype="<u2").reshape(40, 10)
    with h5py.File("a.h5", "w") as file:
        options = {"chunks": (10, 10), "compression": "gzip", "shuffle": True, "fillvalue": 7}
        dataset = file.create_dataset("x", values.shape, values.dtype, **options)
        dataset.id.write_direct_chunk((0, 0), zlib.compress(values[:10].tobytes()), 0b01)
        dataset.id.write_direct_chunk((10, 0), values[10:20].reshape(-1, 1).view("u1").T.tobytes(), 0b10)
        dataset.id.write_direct_chunk((20, 0), values[20:30].tobytes(), 0b11)
        file.create_dataset("empty", values.shape, values.dtype, **options)
    values[30:] = 7
    with h5py.File("a.h5") as file:
        assert_same_bits(read_arrays([StoredArray.of(file["x"], False)], [(0, 40)])[0], values)
        assert (read_arrays([StoredArray.of(file["empty"], False)], [(0, 40)])[0] == 7).all()
    assert len(decoded) == 3


def test_chunks_at_the_edge_may_be_unfiltered(small_chunks, decoded):
    values = np.zeros(199, np.uint8)
    lookalike = zlib.compress(bytes([1]) * 100)
    values[100 : 100 + len(lookalike)] = list(lookalike)
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_chunk((100,))
    dont_filter_partial_chunks = 2  # h5py does not offer this setting
    assert ctypes.CDLL(h5p.__file__).H5Pset_chunk_opts(ctypes.c_int64(properties.id), dont_filter_partial_chunks) == 0
    with h5py.File("a.h5", "w", libver="latest") as file:
        properties.set_deflate()
        h5py.Dataset(h5d.create(file.id, b"x", h5t.STD_U8LE, h5s.create_simple((199,)), properties))[...] = values
    with h5py.File("a.h5") as file:
        assert_same_bits(read_arrays([StoredArray.of(file["x"], False)], [(0, 199)])[0], values)
    assert len(decoded) == 1


def test_integers_with_padding_bits_are_left_to_hdf5(small_chunks):
    stored_type = h5t.STD_I16LE.copy()
    stored_type.set_precision(12)
    stored_type.set_offset(2)
    values = np.arange(-50, 50, dtype="<i2")
    with h5py.File("a.h5", "w") as file:
        create(file, values, (30,), stored_type=stored_type)
    with h5py.File("a.h5") as file:
        assert_same_bits(read_arrays([StoredArray.of(file["x"], False)], [(0, 100)])[0], values)


@pytest.mark.parametrize("has_libdeflate", [chunks.HAS_LIBDEFLATE, False], ids=["installed", "zlib"])
@pytest.mark.parametrize("damage", ["bit", "cut", "checksum"])
def test_a_damaged_chunk_has_the_error_of_hdf5(monkeypatch, damage, has_libdeflate):
    monkeypatch.setattr(chunks, "HAS_LIBDEFLATE", has_libdeflate)
    with h5py.File(write_images(fletcher32=damage == "checksum"), "r+") as file:
        stored = bytearray(file["features"].id.read_direct_chunk((9, 0, 0, 0))[1])
        stored[-1 if damage == "checksum" else 500] ^= damage != "cut"
        file["features"].id.write_direct_chunk((9, 0, 0, 0), bytes(stored[:-2] if damage == "cut" else stored))
    messages = []
    for threads in (0, 3):
        data = H5Data(4, read_threads=threads)
        assert_same_bits(data.read_rows("a.h5", 0, 9)[0], IMAGES[:9])
        with pytest.raises(DataError, match="cannot be read") as error:
            data.load_data("a.h5")
        messages.append(str(error.value))
        data.close_files()
    assert messages[0] == messages[1]


@pytest.mark.slow
def test_netcdf_variables_are_decoded_and_unpacked(decoded):
    with import_netcdf().Dataset("a.nc", "w") as file:
        names = [file.createDimension(f"d{axis}", length).name for axis, length in enumerate(IMAGES.shape)]
        options = {"zlib": True, "shuffle": True, "fletcher32": True, "chunksizes": (5, 2, 64, 64)}
        features = file.createVariable("features", "i2", names, **options)
        features.scale_factor = 0.5
        features[:] = IMAGES
        file.createVariable("labels", "i4", names[:1])[:] = 1
    assert np.array_equal(H5Data(4).load_data("a.nc")[0], IMAGES)
    assert len(decoded) == 5 * 2 * 2 * 2


def test_a_subclass_may_have_its_own_read_threads():
    class Own(H5Data):
        read_threads = "auto"

    data = Own(4).with_hdf5_options({"read_threads": 2})
    assert_same_bits(data.load_data(write_images())[0], IMAGES)
    assert data.read_threads == "auto"


def test_reads_of_single_rows_decode_each_chunk_once_and_start_no_thread(decoded):
    data = H5Data(4, read_threads=4)
    write_images(chunks=(2, 1, 100, 110))
    for row in range(len(IMAGES)):
        assert_same_bits(data.read_rows("a.h5", row, row + 1)[0], IMAGES[row : row + 1])
    assert decoded == ["MainThread"] * 12 * 3


def test_the_threads_decode_at_the_same_time(monkeypatch):
    arrived = set()
    barrier = threading.Barrier(3, timeout=60)

    def watch_decoding(*arguments):
        if threading.get_ident() not in arrived:
            arrived.add(threading.get_ident())
            barrier.wait()
        return undo_filters(*arguments)

    monkeypatch.setattr(chunks, "undo_filters", watch_decoding)
    monkeypatch.setattr(chunks, "TASK_BYTES", 1)
    assert_same_bits(H5Data(4, read_threads=3).load_data(write_images())[0], IMAGES)
    assert len(arrived) == 3


def test_a_read_takes_little_memory_beside_its_target(monkeypatch):
    monkeypatch.setattr(chunks, "DATASET_CACHE_BYTES", 1 << 18)
    images = np.tile(IMAGES, (10, 1, 1, 1))
    spans = [(row, row + 1) for row in range(0, len(images), 2)]
    target = np.empty_like(images[::2])
    with h5py.File(write_images(images=images, chunks=(4, 1, 100, 110), compression_opts=1)) as file:
        array = replace(StoredArray.of(file["features"], False), read_threads=2)
        tracemalloc.start()
        try:
            array.fill(spans, target)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert_same_bits(target, images[::2])
    assert peak < images.nbytes / 4


@pytest.mark.parametrize("failing", ["task", "iteration"])
def test_an_error_ends_all_threads(failing):
    def fail():
        raise MemoryError

    def make_tasks():
        yield from [lambda: None] * 20
        yield fail if failing == "task" else fail()
        yield from [lambda: None] * 20

    with pytest.raises(MemoryError):
        chunks.run_tasks(make_tasks(), 4)


def test_the_caller_decodes_alone_if_no_thread_can_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert_same_bits(H5Data(4, read_threads=3).load_data(write_images())[0], IMAGES)


def test_rows_that_the_script_has_just_written_are_read():
    data = H5Data(4)
    with h5py.File(write_images(), "r+") as file:
        data.load_data("a.h5")
        file["features"][3] = 99
        assert (data.load_data("a.h5")[0][3] == 99).all()
        data.close_files()


@pytest.mark.parametrize(
    ("options", "threads", "expected"),
    [
        ({}, 3, (("deflate",), 3)),
        ({}, 0, (("deflate",), 0)),
        ({"chunks": (1, 1, 10, 10)}, 3, (("deflate",), 0)),
        ({"compression": "lzf"}, 3, (("lzf",), 0)),
        ({"compression": None}, 3, ((), 0)),
    ],
)
def test_a_reader_and_its_copies_tell_what_decodes_a_file(options, threads, expected):
    data = H5Data(4, read_threads=threads)
    for reader in (copy.deepcopy(data), copy.copy(data), data.with_own_names({}, "--val-")):
        assert reader.describe_decoding(write_images(f"{id(reader)}.h5", IMAGES[:2], **options)) == expected


@pytest.mark.parametrize("threads", [0, None])
@pytest.mark.parametrize("call", ["fit", "fit with a reader", "evaluate", "predict"])
def test_the_option_reaches_each_reader(decoded, call, threads):
    class Model(torch.nn.Linear):
        def forward(self, images):
            return super().forward(images[:, :, 0, 0].float())

    data = write_images()
    options = {"read_threads": threads}
    if call == "fit with a reader":
        data = H5Data(4)
        data.set_file_names(["a.h5"])
    if call == "predict":
        nnlo.predict(Model(3, 2), data, **options)
    elif call == "evaluate":
        nnlo.evaluate(Model(3, 2), data, loss="cross_entropy", **options)
    else:
        nnlo.fit(Model(3, 2), data, write_images("b.h5"), loss="cross_entropy", epochs=1, **options)
    assert bool(decoded) == (threads != 0)


def test_a_negative_number_of_threads_is_refused():
    with pytest.raises(OptionsError, match="--read-threads must be a whole number, at least 0, not -1"):
        H5Data(4, read_threads=-1)
