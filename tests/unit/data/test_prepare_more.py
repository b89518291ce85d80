"""Pickles, ImageNet32 and 64, CIFAR-100, Fashion-MNIST and showers, on files that the tests make."""

from __future__ import annotations

import gzip
import hashlib
import http.server
import io
import os
import pickle
import struct
import tarfile
import threading
import tracemalloc
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest

from nnlo.cli.training import command
from nnlo.data.prepare import imagenet, mnist, prepare, prepared, showers, writer
from nnlo.data.prepare.home import listed_files
from nnlo.data.prepare.pickles import read_pickled_arrays
from nnlo.drivers import GetData
from nnlo.errors import DataError, OptionsError
from nnlo.resolve.training import build_manager

ONE_PIECE = {"train_pieces": 1, "test_pieces": 1}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("NNLO_DATA", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


def read(path, name):
    parts = []
    for piece in listed_files(path):
        with h5py.File(piece) as file:
            parts.append(file[name][:])
    return np.concatenate(parts)


def random_rows(count, side=32, seed=0):
    return np.random.default_rng(seed).integers(0, 256, (count, 3 * side * side), np.uint8)


# --- pickles


@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_arrays_of_every_protocol(protocol):
    table = np.arange(6, dtype=">f8").reshape(2, 3)
    stored = {"data": random_rows(2), "mean": np.asfortranarray(table), b"labels": [1, np.int64(1000)]}
    found = read_pickled_arrays(io.BytesIO(pickle.dumps(stored, protocol)), "file")
    np.testing.assert_array_equal(found["data"], stored["data"])
    np.testing.assert_array_equal(found["mean"], table)
    assert found["labels"] == [1, 1000]


def test_an_array_as_python_2_wrote_it():
    content = (
        b"\x80\x02}U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R(K\x01K\x02\x85"
        b"cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89U\x02\x07\xfetbs."
    )
    assert read_pickled_arrays(io.BytesIO(content), "file")["data"].tolist() == [7, 254]


class MakesFolder:
    def __reduce__(self):
        return os.mkdir, ("made",)


@pytest.mark.parametrize("stored", [{"data": MakesFolder()}, {"data": np.array([None])}, [1], {"data": Path("a")}])
def test_other_pickles_are_refused_and_nothing_runs(stored):
    with pytest.raises(DataError, match="file: not a pickled dict of arrays"):
        read_pickled_arrays(io.BytesIO(pickle.dumps(stored)), "file")
    assert not Path("made").exists()


# --- ImageNet


def write_imagenet(folder, side=32, npz=False, count=3, last_label=1000):
    """File k has the label k, but for its last image. Returns the rows of all files."""
    files = [random_rows(count, side, seed) for seed in range(11)]
    for number, (name, rows) in enumerate(zip((*imagenet.TRAIN, imagenet.TEST), files, strict=True), 1):
        entries = {"data": rows, "labels": [number] * (count - 1) + [last_label]}
        place = Path(folder, f"Imagenet{side}_{name.split('_')[0]}_npz" if npz else "")
        place.mkdir(parents=True, exist_ok=True)
        if npz:
            np.savez(place / name, **entries)
        else:
            (place / name).write_bytes(pickle.dumps(entries))
    return np.concatenate(files)


@pytest.mark.parametrize(("side", "npz"), [(32, False), (32, True), (64, False)])
def test_imagenet_keeps_bytes_order_labels_and_names(side, npz):
    rows = write_imagenet("source", side, npz)
    Path("source", imagenet.NAMES).write_text("".join(f"n{i} {i} name {i}\n" for i in range(1000, 0, -1)))
    done = prepare(f"imagenet{side}", source=Path("source"), train_pieces=4)
    features = read(done.train_list, "features")
    assert features.dtype == np.uint8 and features.shape == (30, side, side, 3)
    assert features[29, 5, 7, 2] == rows[29, 2 * side * side + 5 * side + 7]
    np.testing.assert_array_equal(features.transpose(0, 3, 1, 2).reshape(30, -1), rows[:30])
    assert read(done.train_list, "labels").tolist() == [label for k in range(10) for label in (k, k, 999)]
    assert read(done.test_list, "class_names")[[0, 999]].tolist() == [b"name 1", b"name 1000"]


def test_imagenet_holds_one_file_at_a_time(monkeypatch):
    monkeypatch.setattr(writer, "_BLOCK_SAMPLES", 16)
    file_bytes = write_imagenet("source", count=400).nbytes / 11
    tracemalloc.start()
    try:
        writer.write_data_set("imagenet32", Path(), imagenet.load(32, Path("source")), (1, 1), overwrite=True)
        assert tracemalloc.get_traced_memory()[1] < 2 * file_bytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("settings", "damaged", "said"),
    [
        ({"last_label": 0}, "", "class 0 is not from 1 to 1000"),
        ({"last_label": 1001}, "", "class 1001 is not from 1 to 1000"),
        ({"side": 64}, "", r"not uint8 \(N, 3072\)"),
        ({}, "val_data", "val_data: not a pickled dict"),
        ({"npz": True}, "val_data.npz", "val_data.npz: cannot be read"),
        ({}, imagenet.NAMES, "synset number name"),
    ],
)
def test_wrong_imagenet_files(settings, damaged, said):
    write_imagenet("source", **settings)
    if damaged:
        Path("source", damaged).write_text("<html>")
    with pytest.raises(DataError, match=said):
        prepare("imagenet32", source=Path("source"))
    assert prepared("imagenet32") is None


def test_imagenet_is_never_downloaded():
    with pytest.raises(OptionsError, match="give --source"):
        prepare("imagenet32")
    with pytest.raises(DataError, match="no train_data_batch_1, "):
        prepare("imagenet32", source=Path())


@pytest.mark.slow
def test_lenet_takes_its_sizes_from_the_files_and_trains_on_bytes():
    write_imagenet("source")
    prepare("imagenet32", source=Path("source"))
    options = {"model": "lenet", "data": "imagenet32", "epochs": 1}
    history = build_manager(command(), options, None, output=None, verbose=False).train()
    assert history["parameters"] == 146_156
    assert history["arguments"]["model_params"] == {"size": 32, "channels": 3, "classes": 1000}
    assert history["epochs"][0]["val_loss"] == pytest.approx(np.log(1000), abs=0.5)


# --- CIFAR-100


@pytest.mark.parametrize("version", ["binary", "python"])
@pytest.mark.parametrize("packed", [True, False])
def test_cifar100_has_the_fine_classes(version, packed):
    rows = random_rows(3)
    folder = Path(f"cifar-100-{version}")
    folder.mkdir()
    for name in ("train", "test"):
        if version == "binary":
            (folder / f"{name}.bin").write_bytes(np.c_[np.uint8([1, 2, 3]), np.uint8([99, 0, 50]), rows].tobytes())
        else:
            (folder / name).write_bytes(pickle.dumps({b"data": rows, b"fine_labels": [99, 0, 50]}, 2))
    source = Path(f"{folder}.tar.gz" if packed else ".")
    if packed:
        with tarfile.open(source, "w:gz") as archive:
            archive.add(folder)
    done = prepare("cifar100", source=source, **ONE_PIECE)
    np.testing.assert_array_equal(read(done.test_list, "labels"), np.eye(100)[[99, 0, 50]])
    pixels = np.rint(read(done.train_list, "features") * 255)
    np.testing.assert_array_equal(pixels.transpose(0, 3, 1, 2).reshape(3, -1), rows)


# --- Fashion-MNIST


def write_idx_files(labels=(9, 0)):
    arrays = {"images-idx3": np.full((2, 28, 28), 255, np.uint8), "labels-idx1": np.uint8(labels)}
    for part in ("train", "t10k"):
        for kind, array in arrays.items():
            header = bytes([0, 0, 8, array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape)
            Path(f"{part}-{kind}-ubyte.gz").write_bytes(gzip.compress(header + array.tobytes()))


def test_fashion_mnist_is_not_confused_with_other_files(monkeypatch):
    write_idx_files(labels=(10, 0))
    with pytest.raises(DataError, match="up to 10 are not Fashion-MNIST's"):
        prepare("fashion-mnist", source=Path())
    name = "train-images-idx3-ubyte"
    monkeypatch.setitem(mnist.SHA256, name, hashlib.sha256(mnist.read_decompressed(Path(f"{name}.gz"))).hexdigest())
    with pytest.raises(DataError, match="MNIST's file of the same name"):
        prepare("fashion-mnist", source=Path())


def test_fashion_mnist_is_fetched_if_the_checksums_agree(monkeypatch, tmp_path):
    pytest.importorskip("pooch", reason="pooch is not installed")
    write_idx_files()
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    quiet = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *words: None})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(quiet, directory=str(tmp_path))) as web:
        threading.Thread(target=web.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setattr(mnist, "FASHION_MIRRORS", (f"http://127.0.0.1:{web.server_port}/",))
        with pytest.raises(DataError, match=r"cannot fetch .*ValueError"):
            prepare("fashion-mnist")
        for name in mnist.FASHION_MD5:
            monkeypatch.setitem(mnist.FASHION_MD5, name, hashlib.md5(Path(f"{name}.gz").read_bytes()).hexdigest())
        done = prepare("fashion-mnist", **ONE_PIECE)
        web.shutdown()
    assert read(done.train_list, "labels").argmax(1).tolist() == [9, 0]


# --- showers


def get_data(*words):
    with pytest.raises(SystemExit) as end:
        GetData.main(words)
    return end.value.code


def test_showers_have_the_known_truth_and_lists_in_the_current_folder():
    assert get_data("showers", "--size", "6", "--samples", "40") == 0
    cells, ones, energies, sums = (read(Path("train_3d.list"), name) for name in ("X", "y/a", "y/b", "y/c"))
    assert cells.shape == (40, 6, 6, 6, 1) and cells.dtype == np.float32 and (ones == 1).all()
    assert cells[cells > 0].min() >= 1e-4
    np.testing.assert_allclose(sums, cells.sum((1, 2, 3, 4)), rtol=1e-5)
    assert np.mean(sums / (energies * showers.response(energies))) == pytest.approx(1, abs=0.01)
    assert [showers.response(1), showers.response(2)] == pytest.approx([2.0188, 1.9348])
    assert not set(energies) & set(read(Path("test_3d.list"), "y/b"))
    assert get_data("showers") == 0


def test_showers_replace_nothing_unasked(capsys):
    Path("train_3d.list").write_text("measured.h5\n")
    assert get_data("showers", "--samples", "8") == 2
    assert Path("train_3d.list").read_text() == "measured.h5\n"
    assert get_data("showers", "--size", "25") == 2
    assert get_data("digits", "--size", "25") == 2
    lines = capsys.readouterr().err.splitlines()
    assert ["lists other files" in lines[0], "give --overwrite" in lines[1], "not read by" in lines[2]] == [True] * 3
