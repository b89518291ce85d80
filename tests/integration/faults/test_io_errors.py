"""An I/O error is tried again, and never passes for a missing or damaged file."""

from __future__ import annotations

import builtins
import errno
import io
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import h5py
import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import nnlo
from nnlo import io_errors
from nnlo.checkpoint import store
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.h5 import H5Data
from nnlo.data.lists import read_list
from nnlo.data.sources import as_data
from nnlo.errors import DataError, FileSystemError
from nnlo.runtime import supervision
from nnlo.runtime.status import StatusFile, describe_ending, read_status
from tests.support import failing_io

X = np.random.default_rng(0).random((16, 3), np.float32)
Y = np.arange(16) % 2
ALWAYS = range(10**9)


@pytest.fixture(autouse=True)
def sleep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(io_errors, "time", mock.Mock())
    with h5py.File("samples", "w") as file:
        file["features"] = X
        file["labels"] = Y
    return io_errors.time.sleep


def stale():
    return OSError(errno.ESTALE, os.strerror(errno.ESTALE))


def failing(owner, name, file, calls):
    """A context in which these calls of a function fail, counting those whose arguments name `file`."""
    function = getattr(owner, name)
    numbers = itertools.count()

    def call(*args, **kwargs):
        if file in str(args) and next(numbers) in calls:
            raise stale()
        return function(*args, **kwargs)

    return mock.patch.object(owner, name, call)


def train(data, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    nnlo.fit(model, data, loss="cross_entropy", epochs=2, seed=0, verbose=False, **options)
    return model.weight.tolist()


def test_a_bad_descriptor_is_replaced_although_another_reader_shares_it(sleep):
    readers = [H5Data(4), H5Data(4)]
    for reader in readers:
        reader.inspect_file("samples")
    with open("other", "wb") as unreadable:
        os.dup2(unreadable.fileno(), readers[0]._H5Data__open_files.handles["samples"].id.get_vfd_handle())
    for reader in readers:
        assert np.array_equal(reader.read_rows("samples", 0, None)[0], X)
    assert sleep.call_count == 1


@pytest.mark.parametrize(("file", "message"), [("absent", "no such file"), ("samples", "truncated")])
def test_a_missing_or_damaged_file_is_wrong_use_at_once_even_after_an_io_error(file, message, sleep):
    os.truncate("samples", 1000)
    try:
        raise stale()
    except OSError:
        with pytest.raises(DataError, match=message) as caught:
            H5Data(4).inspect_file(file)
    assert caught.value.exit_code == 2 and not sleep.called


@pytest.mark.parametrize(("owner", "name"), [(h5py.h5f, "open"), (os, "stat"), (H5Data, "_H5Data__select_stored")])
def test_passing_errors_change_no_weight(owner, name, sleep):
    with failing(owner, name, "samples", {0, 1, 4, 7}):
        weights = train(["samples"], batch=4, on_bad_file="skip")
    assert sleep.called and weights == train(["samples"], batch=4)


def test_a_lasting_error_is_not_skipped(monkeypatch):
    select = H5Data._H5Data__select_stored

    def fail_in_training(*arguments):
        if threading.current_thread() is not threading.main_thread():
            raise stale()
        return select(*arguments)

    monkeypatch.setattr(H5Data, "_H5Data__select_stored", fail_in_training)
    with pytest.raises(DataError, match=r"samples: .* Stale file handle"):
        train(["samples"], batch=4, preload_data=1, on_bad_file="skip", checkpoint="cp")
    assert read_status(Path("cp")).items() >= {"cause": "io", "exit_code": 1}.items()


def test_a_column_that_cannot_be_read_is_not_missing(monkeypatch):
    error = KeyError("Unable to synchronously open object (file read failed: errno = 5, error message = ...)")
    monkeypatch.setattr(h5py.h5o, "open", mock.Mock(side_effect=error))
    with pytest.raises(FileSystemError):
        H5Data(4, feature_columns="labels", label_columns="labels").inspect_file("samples")


def test_labels_of_an_open_file_that_cannot_be_read_are_not_missing(monkeypatch):
    error = KeyError("Unable to synchronously open object (file read failed: errno = 5, error message = ...)")
    with h5py.File("samples") as file, pytest.raises(OSError, match="Input/output error"):
        monkeypatch.setattr(h5py.h5o, "open", mock.Mock(side_effect=[file["features"].id, error]))
        SampleKeys(features=("features",)).select(file)


class Flaky(Dataset):
    def __init__(self, calls):
        self.calls = calls
        self.numbers = itertools.count()

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        x = torch.from_numpy(X[row]) + torch.rand(3)
        if next(self.numbers) in self.calls:
            raise stale()
        return x, Y[row]


@pytest.mark.parametrize("processes", [0, 1])
def test_a_dataset_is_not_asked_again(processes, sleep):
    with pytest.raises(FileSystemError):
        train(DataLoader(Flaky({30}), 4, num_workers=processes, persistent_workers=processes > 0))
    assert not sleep.called


def test_a_dataset_is_not_read_after_an_error_that_nobody_has_taken():
    data = as_data(Flaky({0}), 4)
    for rows in ([0], [1]):
        with pytest.raises(FileSystemError):
            data.read_batch(rows)


def test_an_error_in_a_process_of_torchs_loader_has_the_same_cause():
    with pytest.raises(OSError) as caught:
        list(DataLoader(Flaky(ALWAYS), num_workers=1))
    assert describe_ending(caught.value)["cause"] == "io"


@pytest.mark.parametrize(("owner", "name"), [(builtins, "open"), (os, "listdir"), (os, "stat")])
def test_a_folder_keeps_its_files(owner, name, tmp_path):
    with failing(owner, name, tmp_path.name, {0}):
        assert read_list(tmp_path, "--train-data") == [str(tmp_path / "samples")]


@pytest.fixture
def checkpoints():
    saved = store.CheckpointStore(Path("cp"), keep=1)
    for name in ("000001", "000002"):
        draft = saved.create_draft()
        draft.open_file("state")
        draft.write(b"abcdef")
        draft.close_file()
        draft.finish({}, name)
    return saved


@pytest.mark.parametrize(("owner", "file"), [(builtins, "000002/state"), (io, "000002/manifest")])
def test_a_sound_checkpoint_does_not_give_way_to_the_one_before(checkpoints, owner, file):
    with failing(owner, "open", file, {0, 1}):
        assert store.find_latest_checkpoint(checkpoints.base).folder.name == "000002"
    with failing(owner, "open", file, ALWAYS), pytest.raises(FileSystemError):
        store.find_latest_checkpoint(checkpoints.base)


def test_a_checkpoint_is_read_on_from_where_it_has_failed(checkpoints, monkeypatch):
    class File(io.FileIO):
        def read(self, size):
            return super().read(min(size, 2))

    monkeypatch.setattr(store, "open", File, raising=False)
    with failing(File, "read", "state", {1, 3}):
        assert store.SavedCheckpoint(checkpoints.base / "000002").read_bytes("state") == b"abcdef"


def test_the_best_checkpoint_is_not_pruned(checkpoints):
    checkpoints.mark_best("000001")
    with failing(io, "open", "best", {0}):
        checkpoints.prune()
    assert checkpoints.list_names() == ["000001", "000002"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_supervised", [False, True])
def test_a_search_ends_and_repeats_the_trial_when_it_resumes(is_supervised, tmp_path, monkeypatch):
    numbers = []

    def objective(trial):
        numbers.append(trial.number)
        if len(numbers) == 2:
            raise stale()
        return 1.0

    def search():
        nnlo.search(objective, {"x": (0.0, 1.0)}, trials=3, checkpoint="cp", opt_restore=True, verbose=False)

    if is_supervised:
        Path("cp").mkdir()
        StatusFile(tmp_path / "cp", "boss-1").begin()
        monkeypatch.setenv("NNLO_ATTEMPT", f"boss-1:{tmp_path / 'cp'}")
        monkeypatch.setattr(supervision, "_start_watching", mock.Mock())
    with pytest.raises(FileSystemError):
        search()
    search()
    assert [number - numbers[0] for number in numbers] == [0, 1, 1, 2]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs LD_PRELOAD and a C compiler")
def test_an_error_at_any_open_or_read_gives_no_other_samples(tmp_path):
    script = Path(failing_io.__file__)
    subprocess.run(["cc", "-shared", "-fPIC", script.with_suffix(".c"), "-o", "failing.so", "-ldl"], check=True)
    variables = os.environ | {"LD_PRELOAD": str(tmp_path / "failing.so"), "PYTHONPATH": str(script.parents[2])}
    endings = json.loads(subprocess.check_output([sys.executable, "-m", failing_io.__name__, "read"], env=variables))
    for form in failing_io.PATHS:
        assert endings[form].keys() == {"right"} and len(endings[form]["right"]) > 10
    for form in failing_io.OPEN:
        assert endings[form].keys() == {"right", "FileSystemError"}


@pytest.mark.parametrize("call", [0, 5, 25, 40])
def test_no_probe_hides_an_error_of_a_dataset(call):
    with pytest.raises(FileSystemError):
        train(Flaky({call}), batch=4, checkpoint="cp", model_accuracy=True)
