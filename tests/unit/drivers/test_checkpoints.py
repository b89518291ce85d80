"""Flags of checkpoints: what is kept, what is resumed from, and what is refused in one line."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from nnlo.checkpoint.store import CheckpointDraft
from nnlo.drivers import TrainingDriver
from nnlo.errors import StorageError
from tests.support.disks import read_outcome
from tests.support.driving import COMMON, prepare_folder, refusal, run_driver

EPOCHS = ["--epochs", "4", "--seed", "3"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_folder(tmp_path, monkeypatch)


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    return refusal(capsys)


def kept() -> list[str]:
    return sorted(path.name for path in Path("cp").iterdir() if path.is_dir())


def test_a_longer_training_resumes_from_a_shorter_one() -> None:
    whole = run_driver(*EPOCHS)
    run_driver("--epochs", "2", "--seed", "3", "--checkpoint", "cp")
    again = run_driver(*EPOCHS, "--restore", "cp")
    assert [entry["loss"] for entry in again["epochs"]] == [entry["loss"] for entry in whole["epochs"]]
    (point,) = again["restored"]
    assert point["checkpoint"] == "cp/000001" and point["samples"] == 120 and point["ranks"] == 2
    assert again["seconds"] > point["seconds"] > 0


@pytest.mark.parametrize(
    ("flags", "names"),
    [
        ("--checkpoint-interval 1", ["000003", "000004"]),
        ("--checkpoint-interval 1 --keep 1", ["000004"]),
        ("--checkpoint-interval 2 --keep 9", ["000001", "000002"]),
        ("", ["000001"]),
        (
            "--checkpoint-interval 9 --checkpoint-every 0.000001s --keep 99 --mode downpour --compress fp16",
            [f"{n:06d}" for n in range(1, 25)],
        ),
    ],
)
def test_when_there_are_checkpoints(flags: str, names: list[str]) -> None:
    """At most after every update that goes through the master, as compressed ones do."""
    run_driver(*EPOCHS, "--checkpoint", "cp", *flags.split())
    assert kept() == names
    told = {"state": "done", "checkpoint": names[-1], "exit_code": 0, "output": str(Path("mlp_t").absolute())}
    assert read_outcome(Path("cp")) == told


def test_the_best_one_is_kept() -> None:
    """At a rate like this the first epoch is the best one."""
    bad = ["--optimizer", "sgd", "--lr", "3", "--val-data", "val.list", "--keep-best", "val_loss", "--keep", "1"]
    history = run_driver(*EPOCHS, *bad, "--checkpoint", "cp", "--checkpoint-interval", "1")
    losses = [entry["val_loss"] for entry in history["epochs"]]
    best = f"{losses.index(min(losses)) + 1:06d}"
    assert Path("cp/best").read_text() == f"{best}\n"
    assert kept() == sorted({best, "000004"})


def test_restore_auto_starts_anew_or_resumes() -> None:
    auto = ["--checkpoint", "cp", "--restore", "auto"]
    assert run_driver("--epochs", "2", *auto)["restored"] == []
    assert run_driver("--epochs", "3", *auto)["restored"][0]["samples"] == 120


def test_a_training_that_is_done_ends_well_and_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    run_driver(*EPOCHS, "--checkpoint", "cp")
    capsys.readouterr()
    with pytest.raises(SystemExit) as left:
        TrainingDriver.main([*COMMON, *EPOCHS, "--checkpoint", "cp", "--restore", "auto"])
    assert left.value.code == 0
    assert capsys.readouterr().err == (
        "TrainingDriver: cp/000001: all 4 epochs are done: ask for more --epochs to go on\n"
    )


@pytest.mark.slow
def test_a_training_that_is_done_is_exported(capsys: pytest.CaptureFixture[str]) -> None:
    auto = ["--checkpoint", "cp", "--restore", "auto"]
    for epochs in ("1", "2"):  # the second export replaces the first
        history = run_driver("--epochs", epochs, *auto)
        assert run_driver("--epochs", epochs, *auto, "--export", "torch-export") == history
        assert capsys.readouterr().err.endswith("; wrote mlp_t_model.pt2\n")
        exported = torch.export.load("mlp_t_model.pt2").state_dict
        torch.testing.assert_close(dict(exported), dict(torch.load("mlp_t_weights.pt")))


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--batch 20", "--restore cp: the saved run had --batch 10, and this run has --batch 20: give the same"),
        ("--seed 4", "the saved run had --seed 3, and this run has --seed 4"),
        ("--mode easgd", "the saved run had --mode downpour, and this run has --mode easgd"),
        ("--compress fp16", "the saved run had --compress none, and this run has --compress fp16"),
        ("--amp bf16", "the saved run had --amp None, and this run has --amp bfloat16"),
        ("--synchronous", "the saved run had synchronous: False, and this run has synchronous: True"),
        ("--optimizer adagrad", "the saved run had --optimizer adam, and this run has --optimizer adagrad"),
        ("--model-params inputs=8,hidden=5,classes=4", "the saved run trained another model: give the same"),
        ("--train-data val.list", "the saved run had 60 training samples, and this run has 20 training samples"),
    ],
)
def test_a_job_does_not_resume_from_another_one(
    flags: str, said: str, refused: Callable[..., str], capsys: pytest.CaptureFixture[str]
) -> None:
    run_driver(*EPOCHS, "--mode", "downpour", "--checkpoint", "cp")
    capsys.readouterr()
    assert said in refused("--epochs", "5", "--seed", "3", "--restore", "cp", *flags.split())


@pytest.mark.parametrize(("first", "second"), [("a.h5,b.h5", "b.h5,a.h5"), ("b.h5,a.h5", "moved/a.h5,moved/b.h5")])
def test_a_resume_keeps_the_order_of_the_files(first: str, second: str) -> None:
    Path("moved").mkdir()
    for name in ("a.h5", "b.h5"):
        shutil.copy(name, "moved")
    run_driver(*EPOCHS, "--train-data", first)
    whole = torch.load("mlp_t_weights.pt")
    run_driver("--rounds", "2", "--seed", "3", "--checkpoint", "cp", "--train-data", first)
    resumed = run_driver(*EPOCHS, "--restore", "cp", "--train-data", second, "--cache-data", "cache")
    torch.testing.assert_close(torch.load("mlp_t_weights.pt"), whole)
    assert "warnings" not in resumed


def test_other_files_are_refused_within_an_epoch(
    refused: Callable[..., str], capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copy("a.h5", "c.h5")
    other = [*EPOCHS, "--train-data", "c.h5,b.h5"]
    run_driver("--epochs", "1", "--seed", "3", "--checkpoint", "closed")
    assert "other training files" in str(run_driver(*other, "--restore", "closed")["warnings"])
    run_driver("--rounds", "2", "--seed", "3", "--checkpoint", "open")
    capsys.readouterr()
    assert "its open epoch would repeat some samples" in refused(*other, "--restore", "open")


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (
            "--restore nowhere",
            "--restore nowhere: no checkpoint there: name another folder, or train without --restore",
        ),
        ("--restore auto", "--restore auto looks into the folder of --checkpoint"),
        ("--restore train.list", "train.list: cannot read (Not a directory): name a folder of checkpoints"),
        ("--keep-best val_acc", "--keep-best is for --checkpoint"),
        ("--keep-best val_acc --checkpoint cp", "--keep-best val_acc: not measured"),
        ("--checkpoint-every soon --checkpoint cp", "--checkpoint-every 'soon': give a time, as 90s, 10m or 2h"),
        ("--checkpoint train.list", "--checkpoint train.list: cannot write there (File exists): name another folder"),
    ],
)
def test_what_cannot_be_is_refused(flags: str, said: str, refused: Callable[..., str]) -> None:
    assert said in refused(*flags.split())


def test_a_damaged_checkpoint_is_left_for_the_one_before(
    refused: Callable[..., str], capsys: pytest.CaptureFixture[str]
) -> None:
    run_driver("--epochs", "2", "--checkpoint", "cp", "--checkpoint-interval", "1")
    damaged = Path("cp/000002/master.safetensors")
    damaged.write_bytes(damaged.read_bytes()[:-1] + b"?")
    history = run_driver(*EPOCHS, "--restore", "cp", "--seed", "0")
    assert history["restored"][0]["checkpoint"] == "cp/000001"
    said = capsys.readouterr().err
    assert "cp/000002/master.safetensors: damaged" in said and "restoring cp/000001, an earlier checkpoint" in said
    shutil.rmtree("cp/000001")
    assert "damaged: it is not as it was written, and cp has no other checkpoint" in refused("--restore", "cp")


def test_what_callbacks_write_is_of_the_whole_run() -> None:
    whole = ["--csv", "--jsonl", "--save-best", "val_loss", "--val-data", "val.list", "--validate-every", "4"]
    run_driver(*EPOCHS, *whole)
    csv, jsonl = (Path(f"mlp_t_metrics.{ending}").read_text() for ending in ("csv", "jsonl"))
    best = Path("mlp_t_best.safetensors").read_bytes()
    run_driver("--epochs", "2", "--seed", "3", *whole, "--checkpoint", "cp")
    run_driver(*EPOCHS, *whole, "--restore", "cp")
    again = [json.loads(line) for line in Path("mlp_t_metrics.jsonl").read_text().splitlines()]
    assert [(one["event"], one["epoch"], one["val_loss"]) for one in again] == [
        (one["event"], one["epoch"], one["val_loss"]) for one in map(json.loads, jsonl.splitlines())
    ]
    epochs = [line.split(",")[0] for line in Path("mlp_t_metrics.csv").read_text().splitlines()]
    assert epochs == [line.split(",")[0] for line in csv.splitlines()] == ["epoch", "1", "2", "3", "4"]
    assert Path("mlp_t_best.safetensors").read_bytes() == best


def test_the_best_weights_survive_a_restore() -> None:
    """The rate is such that the second epoch spoils what the first one learned."""
    best = ["--optimizer", "sgd", "--lr", "0.5", "--val-data", "val.list", "--save-best", "val_loss"]
    run_driver("--epochs", "1", *best, "--checkpoint", "cp")
    kept_weights = Path("mlp_t_best.safetensors").read_bytes()
    history = run_driver("--epochs", "2", *best, "--lr", "50", "--restore", "cp")
    assert (
        history["epochs"][1]["val_loss"] is None or history["epochs"][1]["val_loss"] > history["epochs"][0]["val_loss"]
    )
    assert Path("mlp_t_best.safetensors").read_bytes() == kept_weights


@pytest.mark.parametrize("mode", [[], ["--mode", "allreduce"]])
def test_fewer_epochs_than_there_were_are_done(mode: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    run_driver(*EPOCHS, *mode, "--checkpoint", "cp", "--checkpoint-every", "0.000001s", "--keep", "99")
    capsys.readouterr()
    middle = kept()[-2]
    with pytest.raises(SystemExit) as left:
        TrainingDriver.main([*COMMON, *mode, "--epochs", "1", "--seed", "3", "--restore", f"cp/{middle}"])
    assert left.value.code == 0
    assert "all 1 epochs are done: ask for more --epochs" in capsys.readouterr().err


def test_the_checkpoints_of_another_run_stay(capsys: pytest.CaptureFixture[str]) -> None:
    run_driver(*EPOCHS, "--checkpoint", "cp")
    capsys.readouterr()
    line = [one for one in COMMON if one != "--overwrite"]
    with pytest.raises(SystemExit) as left:
        TrainingDriver.main([*line, *EPOCHS, "--trial-name", "u", "--checkpoint", "cp"])
    assert left.value.code == 2
    assert "--checkpoint cp: there are checkpoints: give --restore auto, or --overwrite" in capsys.readouterr().err
    run_driver(*EPOCHS, "--checkpoint", "cp", "--overwrite")
    assert kept() == ["000001"]


def test_a_resumed_run_replaces_nothing_of_another(
    refused: Callable[..., str], capsys: pytest.CaptureFixture[str]
) -> None:
    """Neither its results, if it is given the other's name, nor its checkpoints."""
    run_driver(*EPOCHS, "--checkpoint", "cp")
    before = {path: path.read_bytes() for path in Path().glob("mlp_t_*")}
    with pytest.raises(SystemExit):
        TrainingDriver.main([*COMMON, "--epochs", "2", "--seed", "3", "--trial-name", "mine", "--checkpoint", "mine"])
    capsys.readouterr()
    line = ["--no-overwrite", *EPOCHS, "--restore", "mine"]
    assert "already there: give another --trial-name" in refused(*line)
    assert "cp: there are checkpoints" in refused(*line, "--trial-name", "mine", "--checkpoint", "cp")
    assert before and before == {path: path.read_bytes() for path in before} and kept() == ["000001"]


def test_the_same_line_resumes_under_the_same_name() -> None:
    line = [one for one in COMMON if one != "--overwrite"]
    for epochs in ("1", "2"):
        with pytest.raises(SystemExit) as left:
            TrainingDriver.main([*line, "--epochs", epochs, "--checkpoint", "cp", "--restore", "auto"])
        assert left.value.code == 0
    assert len(json.loads(Path("mlp_t_history.json").read_text())["epochs"]) == 2


def test_the_best_checkpoint_survives_a_restore() -> None:
    best = ["--keep-best", "loss,max", "--keep", "1", "--checkpoint", "cp", "--checkpoint-interval", "1"]
    run_driver("--epochs", "2", "--seed", "3", *best)
    assert Path("cp/best").read_text() == "000001\n"
    run_driver(*EPOCHS, *best, "--restore", "auto")
    assert Path("cp/best").read_text() == "000001\n" and kept() == ["000001", "000004"]


def test_after_a_restore_the_next_one_is_made_when_it_is_time() -> None:
    run_driver("--epochs", "3", "--checkpoint", "cp", "--checkpoint-interval", "2", "--keep", "9")
    assert kept() == ["000001", "000002"]
    flags = ["--checkpoint-interval", "2", "--checkpoint-every", "1h", "--keep", "9", "--restore", "auto"]
    run_driver("--epochs", "5", "--checkpoint", "cp", *flags)
    assert kept() == ["000001", "000002", "000003", "000004"], "after the fourth epoch, and at the end"


def test_a_failure_is_recorded_in_the_status_file() -> None:
    Path("failing.py").write_text(
        "from nnlo import Callback\nclass Failing(Callback):\n    def on_epoch_end(self, epoch, logs):\n        1 / 0\n"
    )
    with pytest.raises(ZeroDivisionError):
        TrainingDriver.main([*COMMON, *EPOCHS, "--checkpoint", "cp", "--callback", "failing.py:Failing"])
    told = {"state": "failed", "checkpoint": None, "exit_code": 1, "output": str(Path("mlp_t").absolute())}
    assert read_outcome(Path("cp")) == told | {"cause": "exception"}


@pytest.mark.parametrize(("flags", "code"), [([], 0), (["--no-save-model"], 1)])
def test_the_last_checkpoint_counts_if_nothing_else_holds_the_weights(
    flags: list[str], code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The disk has room for a single checkpoint."""
    finish = CheckpointDraft.finish

    def full(draft: CheckpointDraft, *about: Any) -> Path:
        if kept():
            raise StorageError("--checkpoint cp: no room")
        return finish(draft, *about)

    monkeypatch.setattr(CheckpointDraft, "finish", full)
    with pytest.raises(SystemExit) as left:
        TrainingDriver.main([*COMMON, *EPOCHS, "--checkpoint", "cp", "--checkpoint-interval", "1", *flags])
    assert left.value.code == json.loads(Path("cp/status.json").read_text())["exit_code"] == code
    assert ("TrainingDriver: --checkpoint cp: no room\n" in capsys.readouterr().err) == bool(code)
