"""Fixtures for TrainingDriver in this process: a folder of good and bad inputs, and the refusal of arguments."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nnlo.drivers import TrainingDriver
from nnlo.runtime.launcher import RANK_VARIABLES
from tests.support.driving import write_h5
from tests.support.hdf5 import copy_file
from tests.support.jobs import labelled

MLP = ["--model", "mlp", "--model-params", "inputs=8,hidden=4,classes=4"]
DATA = ["--train-data", "train.list"]
OK = [*MLP, *DATA, "--batch", "10", "--epochs", "1", "--log-level", "warning"]
Driver = Callable[..., str]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder: two HDF5 files, lists of good and of bad ones, and no MPI."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TrainingDriver, "run_on_all_sync", lambda work, undo=None: work())
    monkeypatch.setattr(TrainingDriver, "world_comm", lambda: None)
    for name in RANK_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    x, y = labelled(60)
    write_h5("a.h5", features=x[:40], labels=y[:40])
    write_h5("b.h5", features=x[40:], labels=y[40:])
    write_h5("uneven.h5", features=x, labels=y[:50])
    write_h5("one_hot.h5", features=x, labels=np.eye(7, dtype=np.float32)[y])
    write_h5("empty.h5", features=x[:0], labels=y[:0])
    Path("text.h5").write_text("nothing\n" * 100)
    Path("cut.h5").write_bytes(Path("a.h5").read_bytes()[:3000])
    lists = {"train": "a.h5\nb.h5\n", "none": "\n", "uneven": "uneven.h5", "seven": "one_hot.h5", "zero": "empty.h5"}
    lists["val"] = f"{copy_file('a.h5')}\n{copy_file('b.h5')}\n"
    for name, content in {**lists, "bad": "a.h5\ngone.h5\ntext.h5\ncut.h5\n"}.items():
        Path(f"{name}.list").write_text(content)
    Path("file").touch()
    return tmp_path


@pytest.fixture
def refused(folder: Path, capsys: pytest.CaptureFixture[str]) -> Driver:
    """What TrainingDriver says of arguments that it refuses, without its name."""

    def said(*argv: str) -> str:
        before = sorted(folder.rglob("*"))
        with pytest.raises(SystemExit) as left:
            TrainingDriver.main(argv)
        out, err = capsys.readouterr()
        assert left.value.code == 2 and not out
        assert err.startswith("TrainingDriver: ") and err.count("\n") == 1
        assert sorted(path for path in folder.rglob("*") if "__pycache__" not in path.parts) == before
        return err.removeprefix("TrainingDriver: ").rstrip("\n")

    return said


def history(name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(Path(name).read_text())
    return found


def trained(*argv: str) -> None:
    with pytest.raises(SystemExit) as left:
        TrainingDriver.main(argv)
    assert left.value.code == 0
