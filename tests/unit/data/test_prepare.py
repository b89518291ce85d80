"""Preparing data sets: IDX files, pieces, lists, and the GetData command."""

from __future__ import annotations

import gzip
import hashlib
import http.server
import itertools
import os
import struct
import subprocess
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest

from nnlo.data.prepare import Images, Split, data_home, mnist, prepare, prepare_for_run, prepared, preparers, writer
from nnlo.data.prepare.home import listed_files
from nnlo.data.prepare.mnist import parse_idx, read_decompressed
from nnlo.data.prepare.writer import publish, write_data_set, write_part
from nnlo.drivers import GetData
from nnlo.errors import DataError, OptionsError
from nnlo.model import load_model
from nnlo.resolve.data_lists import find_data_lists
from nnlo.training.config.core import DataArguments
from tests.support.disks import small_files

REAL = Path(os.environ.get("NNLO_TEST_MNIST") or Path(__file__).parents[3] / "../shared/data/mnist")
needs_mnist = pytest.mark.skipif(not REAL.is_dir(), reason=f"no MNIST in {REAL}: name its folder in NNLO_TEST_MNIST")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("NNLO_DATA", str(tmp_path / "home"))
    return tmp_path / "home"


def idx(array):
    return bytes([0, 0, 8, array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape) + array.tobytes()


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    """A folder of four small files in MNIST's form, whose checksums pass for MNIST's."""
    folder = tmp_path / "tiny"
    folder.mkdir()
    random = np.random.default_rng(0)
    for part, count in (("train", 11), ("t10k", 5)):
        images = random.integers(0, 256, (count, 28, 28), dtype=np.uint8)
        labels = random.integers(0, 10, count, dtype=np.uint8)
        for name, array in ((f"{part}-images-idx3-ubyte", images), (f"{part}-labels-idx1-ubyte", labels)):
            (folder / f"{name}.gz").write_bytes(gzip.compress(idx(array)))
            monkeypatch.setitem(mnist.SHA256, name, hashlib.sha256(idx(array)).hexdigest())
    return folder


def read(path):
    """All features and labels that a list names, and the number of samples of each piece."""
    features, labels = [], []
    for piece in listed_files(path):
        with h5py.File(piece) as file:
            assert sorted(file) == ["features", "labels"]
            features.append(file["features"][:])
            labels.append(file["labels"][:])
    return np.concatenate(features), np.concatenate(labels), [len(part) for part in labels]


def check_form(features, labels, count):
    assert features.shape == (count, 28, 28, 1)
    assert features.dtype == labels.dtype == np.float32
    assert features.min() == 0
    assert features.max() == 1
    assert labels.shape == (count, 10)
    assert set(np.unique(labels)) == {0, 1}
    np.testing.assert_array_equal(labels.sum(1), 1)


def small_split(count=10):
    images = Images(np.arange(count * 4, dtype=np.uint8).reshape(count, 2, 2, 1), np.arange(count) % 3, classes=3)
    return Split(images, images)


def run_driver(capsys, *words):
    """Exit code, stdout and stderr of GetData."""
    with pytest.raises(SystemExit) as end:
        GetData.main(words)
    out, err = capsys.readouterr()
    return end.value.code, out, err


# --- where data live


def test_home_follows_the_environment(monkeypatch, tmp_path):
    assert data_home() == tmp_path / "home"
    monkeypatch.setenv("NNLO_DATA", "")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    assert data_home() == tmp_path / "cache/nnlo"
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert data_home() == tmp_path / ".cache/nnlo"


@pytest.fixture
def spare(monkeypatch, tmp_path):
    """The folder that replaces a home folder which is a file, so that not even root can write there."""
    (tmp_path / "file").touch()
    monkeypatch.setenv("HOME", str(tmp_path / "file"))
    monkeypatch.delenv("NNLO_DATA")
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path / f"nnlo_data_{os.getuid()}"


def test_a_run_makes_its_digits_elsewhere_if_home_cannot_be_written(spare):
    train, val, _ = find_data_lists(DataArguments(), load_model("mlp"), splits=False, evaluates=False)
    assert (train, val) == prepared("digits", spare)
    assert spare.stat().st_mode & 0o077 == 0


def test_a_user_without_a_home_has_the_spare_folder(spare, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", "~no-such-user/.cache")
    assert data_home() == spare


def test_a_folder_that_the_user_has_named_is_not_replaced(spare, monkeypatch, tmp_path):
    monkeypatch.setenv("NNLO_DATA", str(tmp_path / "file"))
    with pytest.raises(DataError, match="file: cannot write 'digits'"):
        prepare_for_run("digits")
    assert not spare.exists()


def test_a_link_in_place_of_the_spare_folder_is_not_followed(spare, tmp_path):
    spare.symlink_to(tmp_path)
    with pytest.raises(DataError, match=r"cannot write 'digits'.*NNLO_DATA"):
        prepare_for_run("digits")


def test_prepared_needs_both_lists_and_every_piece(home):
    assert prepared("digits") is None
    done = prepare("digits")
    assert (
        prepared("digits")
        == (done.train_list, done.test_list)
        == (home / "train_digits.list", home / "test_digits.list")
    )
    (home / "digits/train_002.h5").unlink()
    assert prepared("digits") is None
    assert prepare("digits").samples is not None
    done.test_list.write_text("")
    assert prepared("digits") is None


def test_a_prepared_folder_can_be_moved(tmp_path, home):
    prepare("digits")
    home.rename(tmp_path / "moved")
    assert prepared("digits") is None
    assert prepared("digits", tmp_path / "moved") is not None


# --- digits


def test_digits(home):
    done = prepare("digits")
    assert done.pieces == (4, 1)
    assert done.samples == (1437, 360)
    train, train_labels, sizes = read(done.train_list)
    test, test_labels, _ = read(done.test_list)
    check_form(train, train_labels, 1437)
    check_form(test, test_labels, 360)
    assert max(sizes) - min(sizes) <= 1
    assert test_labels.sum(0).min() >= 20
    assert done.train_list.read_text() == "".join(f"digits/train_00{i}.h5\n" for i in range(4))


def test_digits_look_like_their_originals():
    from sklearn.datasets import load_digits

    order = np.random.default_rng(0).permutation(1797)
    originals = load_digits().images[order][-360:] / 16
    shown = preparers["digits"].load(None).test.arrays(0, 360)["features"][:, 4:24, 4:24, 0]
    for image, original in zip(shown, originals, strict=True):
        blocks = np.kron(original, np.ones((5, 5))), np.kron(image, np.ones((2, 2)))
        assert np.corrcoef(blocks[0].ravel(), blocks[1].ravel())[0, 1] > 0.8


def test_the_same_digits_every_time(tmp_path):
    for name in "ab":
        prepare("digits", tmp_path / name)
    files = sorted(path.relative_to(tmp_path / "a") for path in (tmp_path / "a").rglob("*") if path.is_file())
    assert len(files) == 7
    assert all((tmp_path / "a" / file).read_bytes() == (tmp_path / "b" / file).read_bytes() for file in files)


# --- pieces


def test_pieces_hold_all_samples_in_order(tmp_path):
    write_data_set("x", tmp_path, small_split(), (3, 10))
    features, labels, sizes = read(tmp_path / "train_x.list")
    assert sizes == [3, 3, 4]
    np.testing.assert_array_equal(features, (np.arange(40).reshape(10, 2, 2, 1) / np.float32(255)).astype(np.float32))
    np.testing.assert_array_equal(labels.argmax(1), np.arange(10) % 3)
    assert read(tmp_path / "test_x.list")[2] == [1] * 10


@pytest.mark.parametrize("count", [0, -1, 11])
def test_impossible_pieces_leave_nothing(tmp_path, count):
    with pytest.raises(OptionsError, match=f"--test-pieces must be from 1 to the 10 samples there are, not {count}"):
        write_data_set("x", tmp_path / "x", small_split(), (1, count))
    assert not (tmp_path / "x").exists()


def test_pieces_of_zero_are_refused():
    with pytest.raises(OptionsError, match="--train-pieces"):
        prepare("digits", train_pieces=0)


def test_overwriting_leaves_no_old_piece_and_nobody_elses_file(tmp_path):
    write_data_set("x", tmp_path, small_split(), (4, 2))
    (tmp_path / "x/train-images-idx3-ubyte.gz").write_text("somebody's")
    write_data_set("x", tmp_path, small_split(), (2, 1), overwrite=True)
    assert sorted(path.name for path in (tmp_path / "x").iterdir()) == [
        "test_000.h5",
        "train-images-idx3-ubyte.gz",
        "train_000.h5",
        "train_001.h5",
    ]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["test_x.list", "train_x.list", "x"]


class Breaking:
    """Samples whose second half cannot be had."""

    def __len__(self):
        return 10

    def arrays(self, start, stop):
        if start >= 5:
            raise KeyboardInterrupt
        return {"features": np.zeros((stop - start, 1))}


def test_an_interrupted_preparation_leaves_nothing(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        write_data_set("x", tmp_path, Split(small_split().train, Breaking()), (2, 2))
    assert list(tmp_path.iterdir()) == []


def test_an_interrupted_preparation_keeps_what_was_there(tmp_path):
    write_data_set("x", tmp_path, small_split(), (2, 2))
    with pytest.raises(KeyboardInterrupt):
        write_data_set("x", tmp_path, Split(Breaking(), Breaking()), (2, 2), overwrite=True)
    assert prepared("x", tmp_path) is not None
    assert len(read(tmp_path / "train_x.list")[0]) == 10


@pytest.mark.slow
def test_what_a_killed_preparation_leaves_is_removed_by_the_next(tmp_path):
    """Also while another one is under way, whose files stay."""
    slow = (
        "import sys, time; from pathlib import Path; from nnlo.data.prepare import writer\n"
        "class Slow:\n    def __len__(self): return 4\n"
        "    def arrays(self, start, stop): print('begun', flush=True); time.sleep(60)\n"
        "writer.write_data_set('x', Path(sys.argv[1]), writer.Split(Slow(), Slow()), (1, 1))"
    )
    jobs = [subprocess.Popen([sys.executable, "-c", slow, tmp_path], stdout=subprocess.PIPE) for _ in range(2)]
    try:
        assert all(job.stdout.readline() for job in jobs) and len(list(tmp_path.glob(".x-*"))) == 2
        jobs[0].kill()
        jobs[0].wait()
        write_data_set("x", tmp_path, small_split(), (2, 2))
        assert len(list(tmp_path.glob(".x-*"))) == 1
    finally:
        for job in jobs:
            job.kill()
            job.communicate()


def test_publishing_cut_short_counts_as_not_prepared(tmp_path, monkeypatch):
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    for part in Split._fields:
        write_part("x", part, scratch, small_split().train, 2)
    real, calls = os.link, []

    def failing(source, target):
        calls.append(target)
        if len(calls) >= 6:
            raise OSError(28, "No space left on device")
        real(source, target)

    monkeypatch.setattr("os.link", failing)
    monkeypatch.setattr("os.replace", failing)
    with pytest.raises(OSError, match="No space"):
        publish("x", scratch, tmp_path)
    assert prepared("x", tmp_path) is None


def describe_files(folder):
    """What changes if a published file of the set x is removed or replaced."""
    paths = [*folder.glob("*.list"), *folder.glob("x/*")]
    return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in paths}


@pytest.mark.parametrize("overtaken_at", range(6))
def test_a_slower_process_leaves_the_files_alone_that_a_faster_one_reads(overtaken_at, tmp_path, monkeypatch):
    """Both have found no set. The faster one publishes all of it before a chosen move of the slower one's six."""
    for process in ("slow", "fast"):
        (tmp_path / process).mkdir()
        for part in Split._fields:
            write_part("x", part, tmp_path / process, small_split().train, 2)
    move = writer._move_unless_present
    moves = itertools.count()
    being_read = {}

    def overtaken_move(source, destination):
        if source.parent.name == "slow" and next(moves) == overtaken_at:
            publish("x", tmp_path / "fast", tmp_path)
            being_read.update(describe_files(tmp_path))
        move(source, destination)

    monkeypatch.setattr(writer, "_move_unless_present", overtaken_move)
    publish("x", tmp_path / "slow", tmp_path)
    assert len(being_read) == 6
    assert describe_files(tmp_path) == being_read


def test_a_set_that_appears_after_the_last_look_is_left_alone(tmp_path, monkeypatch):
    being_read = {}

    def look_too_early(name, folder):
        monkeypatch.setattr(writer, "prepared", prepared)
        write_data_set(name, folder, small_split(), (2, 2))
        being_read.update(describe_files(folder))

    monkeypatch.setattr(writer, "prepared", look_too_early)
    write_data_set("x", tmp_path, small_split(), (2, 2))
    assert len(being_read) == 6
    assert describe_files(tmp_path) == being_read


def test_an_incomplete_set_in_other_pieces_is_replaced(tmp_path):
    write_data_set("x", tmp_path, small_split(), (2, 2))
    (tmp_path / "x/train_000.h5").unlink()
    write_data_set("x", tmp_path, small_split(), (3, 2))
    assert read(tmp_path / "train_x.list")[2] == [3, 3, 4]


def test_a_file_system_without_hard_links(tmp_path, monkeypatch):
    def refuse(source, target):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr("os.link", refuse)
    write_data_set("x", tmp_path, small_split(), (2, 2))
    assert read(tmp_path / "train_x.list")[2] == [5, 5]


def test_a_set_made_meanwhile_stays(tmp_path):
    write_data_set("x", tmp_path, small_split(), (2, 2))
    write_data_set("x", tmp_path, small_split(), (5, 5))
    assert len(listed_files(tmp_path / "train_x.list")) == 2


@pytest.mark.parametrize("size", [0, 50_000])
def test_a_full_disk_is_one_line_and_leaves_nothing(size, tmp_path):
    big = Images(np.zeros((100, 28, 28, 1), np.uint8), np.zeros(100, int), classes=10)
    with small_files(size), pytest.raises(DataError, match="cannot write 'x'") as caught:
        write_data_set("x", tmp_path, Split(big, big), (1, 1))
    assert "\n" not in str(caught.value)
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_is_a_file(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(DataError, match="another folder \\(--dest"):
        prepare("digits", tmp_path / "file")


# --- IDX


def test_idx_round_trip(tmp_path):
    array = np.arange(24, dtype=np.uint8).reshape(2, 3, 4)
    for path, content in ((tmp_path / "a.gz", gzip.compress(idx(array))), (tmp_path / "a", idx(array))):
        path.write_bytes(content)
        np.testing.assert_array_equal(parse_idx(read_decompressed(path), path), array)


GOOD = idx(np.zeros((2, 3), np.uint8))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "not an IDX file"),
        (b"\x89PNG1234", "not an IDX file"),
        (b"\0\0\x0d" + GOOD[3:], "not an IDX file of bytes"),
        (GOOD[:7], "7 bytes where"),
        (GOOD[:-1], "17 bytes where its header states 18"),
        (GOOD + b"x", "19 bytes where its header states 18"),
        (b"\0\0\x08\0", "bytes where"),
    ],
)
def test_wrong_idx_content_names_the_file(content, message):
    with pytest.raises(DataError, match=message) as caught:
        parse_idx(content, Path("some/file.gz"))
    assert str(caught.value).startswith("some/file.gz: ")


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda packed: b"<html>", "not a gzip file"),
        (lambda packed: packed[: len(packed) // 2], "truncated or damaged"),
        (lambda packed: packed[:5], "truncated or damaged"),
        (lambda packed: packed[:-6] + b"\0" * 6, "gzip|damaged"),
        (lambda packed: packed[:20] + b"\xff" * 20 + packed[40:], "gzip|damaged"),
        (lambda packed: b"", "IDX"),
    ],
)
def test_damaged_gzip_names_the_file(tiny, damage, message):
    path = tiny / "t10k-images-idx3-ubyte.gz"
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(DataError, match=message) as caught:
        prepare("mnist", source=tiny)
    assert str(caught.value).startswith(str(path))
    assert "\n" not in str(caught.value)
    assert prepared("mnist") is None


# --- MNIST


def test_tiny_mnist(tiny):
    done = prepare("mnist", source=tiny, train_pieces=3, test_pieces=2)
    assert (done.pieces, done.samples) == ((3, 2), (11, 5))
    features, labels, sizes = read(done.train_list)
    check_form(features, labels, 11)
    assert sizes == [3, 4, 4]
    raw = parse_idx(read_decompressed(tiny / "train-images-idx3-ubyte.gz"), tiny)
    np.testing.assert_array_equal(np.rint(features[..., 0] * 255), raw)


def test_decompressed_and_recompressed_files_are_the_same_content(tiny):
    images, labels = tiny / "train-images-idx3-ubyte.gz", tiny / "train-labels-idx1-ubyte.gz"
    images.with_suffix("").write_bytes(read_decompressed(images))
    images.unlink()
    labels.write_bytes(gzip.compress(read_decompressed(labels), compresslevel=0))
    assert prepare("mnist", source=tiny, train_pieces=1, test_pieces=1).samples == (11, 5)


def test_other_content_under_the_same_name(tiny):
    path = tiny / "train-labels-idx1-ubyte.gz"
    path.write_bytes(gzip.compress(idx(np.zeros(11, np.uint8))))
    with pytest.raises(DataError, match="not MNIST's") as caught:
        prepare("mnist", source=tiny)
    assert str(path) in str(caught.value)


def test_missing_files_are_all_named(tiny):
    (tiny / "train-images-idx3-ubyte.gz").unlink()
    (tiny / "t10k-labels-idx1-ubyte.gz").unlink()
    with pytest.raises(DataError, match=r"no train-images-idx3-ubyte.gz, t10k-labels-idx1-ubyte.gz there"):
        prepare("mnist", source=tiny)


@needs_mnist
def test_real_mnist(capsys):
    with tempfile.TemporaryDirectory() as folder:  # 220 MB that pytest would keep
        dest = Path(folder)
        words = ["mnist", "--source", str(REAL), "--dest", folder, "--train-pieces", "24", "--test_pieces=4"]
        code, out, err = run_driver(capsys, *words)
        assert (code, err) == (0, "")
        assert "60,000 training samples in 24 pieces, 10,000 test samples in 4" in out
        assert str(dest / "train_mnist.list") in out
        assert [len(listed_files(dest / f"{part}_mnist.list")) for part in Split._fields] == [24, 4]
        with h5py.File(listed_files(dest / "train_mnist.list")[0]) as piece:
            check_form(piece["features"][:], piece["labels"][:], 2500)
            assert piece["labels"][:8].argmax(1).tolist() == [5, 0, 4, 1, 9, 2, 1, 3]
        assert read(dest / "test_mnist.list")[2] == [2500] * 4


# --- fetching


@pytest.fixture
def server(tiny, monkeypatch):
    """The address of a web server on this machine that holds the tiny files."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    quiet = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *words: None})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(quiet, directory=str(tiny))) as web:
        threading.Thread(target=web.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{web.server_port}/"
        web.shutdown()


def test_fetching_goes_on_to_the_next_mirror(server, tiny, monkeypatch):
    pytest.importorskip("pooch", reason="pooch is not installed")
    (tiny / "broken").mkdir()
    (tiny / "broken/train-labels-idx1-ubyte.gz").write_text("<html>please log in</html>")
    monkeypatch.setattr(mnist, "MIRRORS", (f"{server}broken/", server))
    assert prepare("mnist", train_pieces=1, test_pieces=1).samples == (11, 5)


def test_no_mirror_delivers(server, monkeypatch):
    pytest.importorskip("pooch", reason="pooch is not installed")
    monkeypatch.setattr(mnist, "MIRRORS", (f"{server}here/", f"{server}there/"))
    with pytest.raises(DataError, match=r"cannot fetch .*here/ HTTPError; .*there/ HTTPError.*--source"):
        prepare("mnist")


def test_without_pooch(monkeypatch):
    monkeypatch.setitem(sys.modules, "pooch", None)
    with pytest.raises(OptionsError, match=r"pip install pooch.*--source"):
        prepare("mnist")


# --- the command


def test_get_data_and_again(capsys, home):
    code, out, err = run_driver(capsys, "digits", "--train-p", "2")
    assert (code, err) == (0, "")
    assert "digits is ready: 1,437 training samples in 2 pieces, 360 test samples in 1" in out
    assert [line.strip() for line in out.splitlines()[1:3]] == [str(home / f"{p}_digits.list") for p in Split._fields]
    stamp = (home / "digits/train_000.h5").stat().st_mtime_ns
    code, out, _ = run_driver(capsys, "digits")
    assert code == 0
    assert "already there, in 2 training and 1 test pieces; --overwrite" in out
    assert (home / "digits/train_000.h5").stat().st_mtime_ns == stamp
    assert "in 4 pieces" in run_driver(capsys, "digits", "--overwrite")[1]
    assert (home / "digits/train_000.h5").stat().st_mtime_ns > stamp


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ([], "GetData digits or GetData mnist"),
        (["imagenet"], "unknown data set 'imagenet': choose one of cifar10, cifar100, digits, "),
        (["digits", "--source", "."], "--source"),
        (["digits", "--train-pieces", "0"], "--train-pieces must be at least 1"),
        (["digits", "--train-pieces", "many"], "--train-pieces must be a whole number"),
        (["digits", "--test-pieces", "361"], "--test-pieces must be from 1 to the 360"),
        (["mnist", "--source", "/nonexistent"], "--source /nonexistent"),
        (["digits", "--dest", "/proc/nnlo"], "/proc/nnlo"),
        (["digits", "--fast"], "--fast"),
    ],
)
def test_wrong_use_is_one_line_and_exit_2(capsys, home, words, said):
    code, out, err = run_driver(capsys, *words)
    assert (code, out) == (2, "")
    assert err.startswith("GetData: ")
    assert said in err
    assert err.count("\n") == 1
    assert not list(home.glob("**/*.h5"))
