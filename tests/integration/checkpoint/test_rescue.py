"""A run with output files and no checkpoint folder saves a rescue checkpoint, which only that run may use up."""

from __future__ import annotations

import shlex
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.checkpoint import checkpointer
from nnlo.checkpoint.checkpointer import Checkpointer
from nnlo.checkpoint.store import UNFINISHED_PREFIX, SavedCheckpoint
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, Preempted, PreemptedWithoutCheckpoint
from nnlo.storage.io.reserved_names import reserve_stem
from tests.support.callbacks import Told
from tests.support.jobs import same_bits
from tests.support.resuming import EXACT, algo_of, kept_in, learn

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)


@pytest.fixture(autouse=True)
def keep_handlers() -> Iterator[None]:
    """A preempted job ignores copies of its signal for a while."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGTERM)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def ten_minutes_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpointer, "DEFAULT_SECONDS", 1e-6)


class Crashes(nnlo.Callback):
    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        if epoch == 1:
            raise MemoryError


class Signals(nnlo.Callback):
    def on_epoch_begin(self, epoch: int, logs: dict[str, Any]) -> None:
        if epoch == 1:
            signal.raise_signal(signal.SIGUSR1)


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(4, 1)


def fit(output: Path | None, *callbacks: nnlo.Callback, **options: Any) -> torch.Tensor:
    model = make_model()
    options = {"epochs": 3, "batch": 10, "loss": "mse", "seed": 1, "verbose": False, **options}
    nnlo.fit(model, (X, Y), callbacks=callbacks, **({"output": output} if output else {}), **options)
    return model.weight.detach()


def loop(output: Path, signal_at: int = -1, state: Any = 0, **options: Any) -> torch.Tensor:
    with nnlo.init(output=output, seed=1, verbose=False, **options) as run:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(X, Y), 10))
        run.state["anything"] = state
        for _ in run.epochs(3):
            for x, y in loader:
                if run.step == signal_at:
                    signal.raise_signal(signal.SIGUSR1)
                optimizer.zero_grad()
                run.backward(nn.functional.mse_loss(model(x), y))
                optimizer.step()
    return model.weight.detach()


def plain_loop() -> torch.Tensor:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x, y in list(zip(X.split(10), Y.split(10), strict=True)) * 3:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    return model.weight.detach()


def list_folders(output: Path) -> list[Path]:
    return sorted(path for path in output.iterdir() if path.is_dir())


def preempt(output: Path, **options: Any) -> Path:
    with pytest.raises(Preempted) as raised:
        fit(output, Signals(), **options)
    folder = list_folders(output)[-1]
    assert shlex.quote(str(folder)) in str(raised.value)
    return folder


def test_a_short_run_saves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Checkpointer, "begin", lambda *_: pytest.fail("a checkpoint was begun"))
    fit(tmp_path)
    loop(tmp_path)
    assert not list_folders(tmp_path)


@pytest.mark.parametrize("name", [{}, {"trial_name": "a"}])
def test_a_signalled_fit_resumes_and_then_removes_its_checkpoint(name: dict[str, str], tmp_path: Path) -> None:
    folder = preempt(tmp_path, **name)
    assert torch.equal(fit(tmp_path, restore=folder, **name), fit(None))
    assert not list_folders(tmp_path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("what", ["synchronous", "one worker, easgd", "allreduce", "local", "vote"])
def test_other_modes_resume_bit_for_bit(what: str, tmp_path: Path) -> None:
    size, options = EXACT[what]
    with pytest.raises(Preempted):
        learn(size, algo_of(options), output=tmp_path, callbacks=[Told(60)])
    (folder,) = list_folders(tmp_path)
    again = learn(size, algo_of(options), output=tmp_path, restore=folder)
    assert same_bits(again.state, learn(size, algo_of(options)).state)
    assert not list_folders(tmp_path)


def test_a_signalled_loop_resumes(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="85"):
        loop(tmp_path, signal_at=5)
    (folder,) = list_folders(tmp_path)
    assert torch.allclose(loop(tmp_path, restore=folder), plain_loop())
    assert not list_folders(tmp_path)


@pytest.mark.usefixtures("ten_minutes_pass")
def test_a_long_run_that_crashes_says_where_its_checkpoint_is(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(MemoryError):
        fit(tmp_path, Crashes())
    (folder,) = list_folders(tmp_path)
    assert str(folder) in caplog.text
    assert torch.equal(fit(tmp_path, restore=folder), fit(None))
    assert not list_folders(tmp_path)


@pytest.mark.usefixtures("ten_minutes_pass")
def test_other_runs_neither_resume_from_it_nor_delete_it(tmp_path: Path) -> None:
    folder = preempt(tmp_path, trial_name="a")
    copy = shutil.copytree(folder, tmp_path / "copy")
    before = sorted(folder.rglob("*"))
    assert torch.equal(fit(tmp_path, trial_name="a", overwrite=True, seed=2), fit(None, seed=2))
    fit(tmp_path, trial_name="b", restore=folder)
    fit(tmp_path, trial_name="a", restore=copy, overwrite=True)
    assert list_folders(tmp_path) == sorted([folder, copy])
    assert sorted(folder.rglob("*")) == before


def read_files(output: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in output.iterdir() if path.is_file()}


@pytest.mark.parametrize("train", [fit, loop])
def test_an_abandoned_checkpoint_does_not_replace_a_finished_run(train: Any, tmp_path: Path) -> None:
    with pytest.raises((Preempted, SystemExit)):
        train(tmp_path, Signals() if train is fit else 5, trial_name="a")
    (folder,) = list_folders(tmp_path)
    train(tmp_path, trial_name="a", overwrite=True)
    finished = read_files(tmp_path)
    with pytest.raises(OptionsError, match="the checkpoint is of another run"):
        train(tmp_path, trial_name="a", restore=folder)
    with pytest.raises(OptionsError, match="already there: give another"):
        train(tmp_path, trial_name="a")
    assert read_files(tmp_path) == finished


@pytest.mark.parametrize("left", ["checkpoints", "only the status", "a last checkpoint without results"])
def test_an_abandoned_checkpoint_folder_does_not_replace_a_finished_run(left: str, tmp_path: Path) -> None:
    first = {"trial_name": "a", "checkpoint": tmp_path / "cp", "restore": "auto"}
    if left == "a last checkpoint without results":
        fit(tmp_path, **first)
        (tmp_path / "cp" / "status.json").unlink()
    else:
        with pytest.raises(Preempted):
            fit(tmp_path, Signals(), **first)
    if left == "only the status":
        for folder in kept_in(tmp_path / "cp"):
            shutil.rmtree(folder)
    fit(tmp_path, trial_name="a", overwrite=True, seed=2)
    finished = read_files(tmp_path)
    with pytest.raises(OptionsError, match="already there"):
        fit(tmp_path, **first)
    assert read_files(tmp_path) == finished


def test_any_checkpoint_of_the_finished_run_itself_replaces_its_files(tmp_path: Path) -> None:
    folder = preempt(tmp_path, trial_name="a")
    copy = shutil.copytree(folder, tmp_path / "copy")
    fit(tmp_path, trial_name="a", restore=folder)
    assert torch.equal(fit(tmp_path, trial_name="a", restore=copy, epochs=4), fit(None, epochs=4))


def test_the_same_call_is_refused_with_a_quoted_way_to_go_on(tmp_path: Path) -> None:
    folder = preempt(tmp_path, trial_name="it is $mine")
    with pytest.raises(OptionsError) as raised:
        fit(tmp_path, trial_name="it is $mine")
    assert str(folder) in shlex.split(str(raised.value))


def test_the_same_call_with_a_checkpoint_folder_is_told_to_restore(tmp_path: Path) -> None:
    with pytest.raises(Preempted):
        fit(tmp_path, Signals(), trial_name="a", checkpoint=tmp_path / "cp")
    with pytest.raises(OptionsError, match=r"restore='auto' to go on from the checkpoint in .*cp"):
        fit(tmp_path, trial_name="a", checkpoint=tmp_path / "cp")


@pytest.mark.parametrize("options", [{}, {"trial_name": "a", "overwrite": True}])
def test_a_call_that_begins_anew_names_the_checkpoint(
    options: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = preempt(tmp_path, **options)
    caplog.clear()
    fit(tmp_path, trial_name="b")
    assert str(folder) not in caplog.text
    fit(tmp_path, **options)
    assert str(folder) in caplog.text


def test_the_folder_of_a_running_job_is_neither_named_nor_cleaned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = preempt(tmp_path)
    draft = folder / f"{UNFINISHED_PREFIX}1"
    draft.mkdir()
    caplog.clear()
    with ExitStack() as stack:
        reserve_stem(tmp_path, folder.name.removesuffix("_checkpoint"), "other", "", stack)
        fit(tmp_path)
    assert str(folder) not in caplog.text and draft.exists()


def test_the_next_job_removes_what_a_kill_within_a_save_has_left(tmp_path: Path) -> None:
    folder = preempt(tmp_path, trial_name="a")
    for killed in (folder, tmp_path / "Linear_20260131-235959-123_checkpoint"):
        (killed / f"{UNFINISHED_PREFIX}1").mkdir(parents=True)
    (tmp_path / "my_checkpoint").mkdir()
    fit(tmp_path)
    assert list_folders(tmp_path) == [folder, tmp_path / "my_checkpoint"]
    assert [path.name for path in folder.iterdir()] == ["000001"]


@pytest.mark.parametrize("name", ["manifest.json", "master.safetensors"])
def test_the_last_good_checkpoint_survives_a_damaged_one(name: str, tmp_path: Path) -> None:
    def signal_at(step: int, **options: Any) -> None:
        with pytest.raises(SystemExit, match="85"):
            loop(tmp_path, signal_at=step, trial_name="a", **options)

    signal_at(2)
    (folder,) = list_folders(tmp_path)
    for step in (5, 8):
        signal_at(step, restore=folder)
        first, last = kept_in(folder)
        assert first.name == "000001"
        (last / name).write_bytes(b"damaged")
    assert torch.allclose(loop(tmp_path, trial_name="a", restore=folder), plain_loop())
    assert not list_folders(tmp_path)


def test_sigusr1_in_the_set_up_ends_the_job_with_a_checkpoint(tmp_path: Path) -> None:
    class SignalsEarly(nnlo.Callback):
        def check(self, measured: Any) -> None:
            signal.raise_signal(signal.SIGUSR1)

    signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    with pytest.raises(Preempted, match="SIGUSR1"):
        fit(tmp_path, SignalsEarly())
    (folder,) = list_folders(tmp_path)
    assert torch.equal(fit(tmp_path, restore=folder), fit(None))


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
def test_a_signal_that_is_too_late_for_one_training_stops_the_next(number: signal.Signals, tmp_path: Path) -> None:
    class SignalsLate(nnlo.Callback):
        def on_train_end(self, logs: dict[str, Any]) -> None:
            signal.raise_signal(number)

    fit(tmp_path, SignalsLate())
    with pytest.raises(Preempted, match=number.name):
        fit(tmp_path)
    assert torch.equal(fit(tmp_path), fit(None))


def test_a_resume_with_nothing_to_train_keeps_it(tmp_path: Path) -> None:
    folder = preempt(tmp_path)
    fit(tmp_path, restore=folder, epochs=1)
    assert list_folders(tmp_path) == [folder]


class Unsavable(nnlo.Callback):
    def state_dict(self) -> dict[str, Any]:
        return {"lock": object()}


@pytest.mark.usefixtures("ten_minutes_pass")
def test_a_state_that_no_checkpoint_can_hold_still_trains(tmp_path: Path) -> None:
    assert torch.equal(fit(tmp_path, Unsavable()), fit(None))
    assert torch.allclose(loop(tmp_path, state=object()), plain_loop())
    with pytest.raises(PreemptedWithoutCheckpoint, match="no checkpoint can hold the state"):
        fit(tmp_path, Unsavable(), Signals())
    assert not list_folders(tmp_path)


def test_the_script_keeps_its_own_handler(tmp_path: Path) -> None:
    seen = []
    signal.signal(signal.SIGUSR1, lambda number, _: seen.append(number))
    assert torch.equal(fit(tmp_path, Signals()), fit(None))
    assert seen == [signal.SIGUSR1]


def test_a_record_with_rescue_checkpoints_replays_without_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train(seed: int, **options: Any) -> Any:
        world = VirtualWorld(4, costs=Costs(compute=1e-3, jitter=0.3), seed=seed)
        return learn(4, nnlo.Algo("sgd", mode="downpour"), world=world, **options).state

    with monkeypatch.context() as patch:
        patch.setattr(Checkpointer, "_is_periodic_due", lambda self: self.seconds() - self._began > 0.02)
        recorded = train(1, output=tmp_path, record=tmp_path / "record")
    assert same_bits(train(2, replay=tmp_path / "record"), recorded)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", ["downpour", "allreduce", "dsgd"])
def test_a_folder_gets_every_long_epoch(mode: str, tmp_path: Path) -> None:
    world = VirtualWorld(4, costs=Costs(compute=2.0))
    learn(4, nnlo.Algo("sgd", mode=mode), epochs=3, world=world, checkpoint=tmp_path, keep=99)
    assert [int(SavedCheckpoint(path).manifest["epoch"]) for path in kept_in(tmp_path)] == [1, 2, 3]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("interval", [None, 5])
@pytest.mark.parametrize("mode", ["downpour", "allreduce", "dsgd"])
def test_keep_best_keeps_the_best_epoch_whatever_the_interval(mode: str, interval: int | None, tmp_path: Path) -> None:
    """The labels are random, so the first epoch has the lowest validation loss."""
    options = {"checkpoint_interval": interval, "keep_best": "val_loss", "keep": 99}
    run = learn(4, nnlo.Algo("sgd", mode=mode, lr=0.05), epochs=6, checkpoint=tmp_path, **options)
    losses = {entry["epoch"]: entry["val_loss"] for entry in run.history["epochs"]}
    epochs = {path.name: int(SavedCheckpoint(path).manifest["epoch"]) for path in kept_in(tmp_path)}
    assert epochs[(tmp_path / "best").read_text().strip()] == min(losses, key=losses.__getitem__) == 1
    if interval:
        assert list(epochs.values()) == [1, 5, 6]
