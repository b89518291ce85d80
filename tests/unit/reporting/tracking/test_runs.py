"""The runs that --track leaves, in W&B offline, which starts faster than a store of MLflow."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from unittest.mock import Mock

import pytest
import torch

import nnlo
from nnlo.cli.send import send_rest
from nnlo.errors import OptionsError
from nnlo.reporting.tracking import client
from nnlo.reporting.tracking.outbox import Outbox
from nnlo.reporting.tracking.points import AcceptedNames
from nnlo.reporting.tracking.trackers import RunDescription, WandbRun
from tests.support import loops
from tests.support.trackers import read_wandb

needs_wandb = pytest.mark.skipif(not find_spec("wandb"), reason="wandb is not installed")
needs_mlflow = pytest.mark.skipif(not find_spec("mlflow"), reason="mlflow is not installed")
needs_tensorboard = pytest.mark.skipif(not find_spec("tensorboard"), reason="tensorboard is not installed")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(client, "_WAIT_SECONDS", 200.0)  # on a busy machine
    monkeypatch.setattr(client, "_WAIT_SECONDS_IN_TROUBLE", 200.0)


def fit(epochs=2, **options):
    return nnlo.fit(loops.network(), loops.batches(9), step=loops.classify, epochs=epochs, verbose=False, **options)


@needs_wandb
def test_a_fresh_job_in_the_folder_of_an_earlier_job_gets_a_run_of_its_own(tmp_path):
    expected = {}
    for lr in (0.01, 0.02):
        history = fit(track="wandb", lr=lr, checkpoint="saved", overwrite=True)
        expected[lr] = [(entry["samples"], entry["loss"]) for entry in history["epochs"]]
    assert {run.params["optimizer.lr"]: run.curves["loss"] for run in read_wandb(tmp_path)} == expected


@pytest.mark.parametrize("mode", ["allreduce", "local"])
@needs_wandb
def test_the_rate_of_a_loop_is_recorded_without_its_warmup(monkeypatch, mode):
    tracker = Mock()
    monkeypatch.setattr(client, "TrackerClient", Mock(return_value=tracker))
    model = loops.network()
    optimizer = torch.optim.SGD(model.parameters(), 0.03)
    torch.optim.lr_scheduler.LinearLR(optimizer, 0.1)
    with loops.running(track="wandb", mode=mode) as run:
        model, optimizer, loader = run.prepare(model, optimizer, loops.batches(8))
        for _ in run.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                run.backward(loops.classify(model, batch))
                optimizer.step()
        run.finish()
    assert tracker.open.call_args.args[-1]["optimizer"]["lr"] == 0.03


def test_no_setting_overrides_a_variable_of_wandb(monkeypatch):
    wandb = Mock()
    wandb.init.return_value.offline = False
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    for name, value in {"WANDB_CONSOLE": "wrap", "WANDB_PROGRAM": "own.py", "WANDB_RESUME": "never"}.items():
        monkeypatch.setenv(name, value)
    WandbRun(RunDescription("name", {}, "samples", 0.0, "training", None), None, None)
    wandb.Settings.assert_called_once_with()
    assert wandb.init.call_args.kwargs["resume"] == "never"


def test_an_address_with_credentials_is_not_stored_but_asked_for(monkeypatch):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "file://me:hunter2@/store")
    outbox = Outbox.create("mlflow", None)
    outbox.messages.touch()
    monkeypatch.delenv("MLFLOW_TRACKING_URI")
    assert "hunter2" not in str(outbox.read_job())
    with pytest.raises(OptionsError, match="MLFLOW_TRACKING_URI was not stored"):
        send_rest([str(outbox.folder)])


def test_an_unknown_tracker_is_refused():
    with pytest.raises(OptionsError, match=r"^`track`: unknown value 'comet': choose one of mlflow, wandb$"):
        fit(track="comet")


def test_a_missing_tracker_is_refused_before_training(tmp_path, monkeypatch):
    fit()  # imports all that is needed, while the path is whole
    (tmp_path / "wandb").mkdir()  # as an earlier run leaves it
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    with pytest.raises(OptionsError, match=r"^`track` wandb needs wandb: pip install wandb, or drop the flag$"):
        fit(track="wandb", output="out")
    assert not (tmp_path / "out").exists()


@needs_wandb
def test_a_wandb_that_cannot_resume_offline_is_refused(monkeypatch):
    monkeypatch.setattr("nnlo.training.config.monitoring.version", lambda _: "0.30.0")
    with pytest.raises(OptionsError, match=r"needs wandb 0\.31 or newer: pip install --upgrade wandb$"):
        fit(track="wandb")


def loop(**options):
    with loops.running(**options) as run:
        loops.train(run, loops.network(), loops.batches(9))
    return run.finish()


def search(**options):
    return nnlo.search(lambda trial: 1.0, {"x": [1, 2]}, trials=2, verbose=False, **options)


@pytest.mark.parametrize("call", [fit, loop, search])
@needs_wandb
def test_a_disabled_run_of_the_script_records_nothing(call, tmp_path):
    import wandb

    with loops.warnings_of_nnlo() as warnings, wandb.init(mode="disabled"):
        call(track="wandb")
    wandb.teardown()
    assert not [text for text in warnings if "track" in text]
    assert not read_wandb(tmp_path) and not list(tmp_path.glob(".nnlo-*"))


@pytest.mark.slow
@needs_wandb
def test_wandb_may_be_disabled_by_its_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "disabled")
    with loops.warnings_of_nnlo() as warnings:
        fit(track="wandb", output="out")
    assert not warnings and not read_wandb(tmp_path) and not list(tmp_path.glob(".nnlo-*"))


@pytest.mark.parametrize("call", [fit, loop, search])
@needs_mlflow
def test_a_library_that_raises_leaves_the_metrics_in_the_outbox(call, tmp_path, monkeypatch):
    library = Mock(__spec__=find_spec("mlflow"), active_run=Mock(side_effect=RuntimeError("broken")))
    monkeypatch.setitem(sys.modules, "mlflow", library)
    with loops.warnings_of_nnlo() as warnings:
        call(track="mlflow")
    (outbox,) = map(Outbox, tmp_path.glob(".nnlo-*"))
    cause, advice = [text for text in warnings if "track" in text]
    assert "RuntimeError: broken" in cause and advice.endswith(outbox.command)
    assert '["log", "main"' in outbox.messages.read_text()


@pytest.mark.slow
@needs_wandb
def test_without_a_private_name_of_wandb_the_curves_can_be_sent_later(tmp_path, monkeypatch):
    import wandb

    with wandb.init(name="mine"), monkeypatch.context() as patch:
        patch.delattr("wandb.sdk.wandb_run.TeardownHook")
        history = fit(track="wandb")
    wandb.teardown()
    send_rest([str(path) for path in tmp_path.glob(".nnlo-*")])
    (sent,) = [run for run in read_wandb(tmp_path) if run.name != "mine"]
    assert sent.curves["loss"] == [(entry["samples"], entry["loss"]) for entry in history["epochs"]]


@pytest.mark.slow
@needs_wandb
def test_a_late_delivery_leaves_out_the_files_that_a_later_run_has_replaced(tmp_path, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(client, "start_sender", Mock(side_effect=OSError("no process")))
        fit(track="wandb", output="out")
    (weights,) = tmp_path.glob("out/*.safetensors")
    weights.write_bytes(b"a later run's")
    send_rest([str(path) for path in tmp_path.glob(".nnlo-*")])
    sent = {path.suffix for path in tmp_path.glob("wandb/offline-run-*/files/*")}
    assert ".pt" in sent and ".safetensors" not in sent
    assert f"changed after the job: {weights}" in capsys.readouterr().out


@needs_tensorboard
def test_without_a_private_name_of_tensorboard_there_is_one_warning(monkeypatch):
    monkeypatch.setitem(sys.modules, "tensorboard.summary.writer.record_writer", None)
    with loops.warnings_of_nnlo() as warnings:
        assert fit(tensorboard="runs")["outcome"] == "done"
    assert len(warnings) == 1 and "record_writer" in warnings[0]


@needs_tensorboard
def test_an_open_tensorboard_shows_each_epoch_once_after_a_resume_and_after_a_fresh_start():
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator

    board = EventAccumulator("runs/Sequential_t", {"tensors": 100})
    options = {"tensorboard": "runs", "output": "out", "trial_name": "t", "overwrite": True}
    for epochs, checkpoint in ((2, "saved"), (4, "saved"), (1, "fresh")):
        history = fit(epochs, checkpoint=checkpoint, restore="auto", **options)
        shown = [event.step for event in board.Reload().Tensors("loss/train")]
        assert shown == [entry["samples"] for entry in history["epochs"]] and len(shown) == epochs


def test_no_name_is_the_folder_of_another_if_names_are_paths():
    names = AcceptedNames(are_paths=True)
    assert list(names.rename(dict.fromkeys(["steps/loss/a", "steps/loss"]))) == ["steps/loss_a", "steps/loss"]
    assert list(names.rename(dict.fromkeys(["steps", "a/b/c", "a", "a_b"]))) == ["steps_", "a_b_c", "a", "a_b"]
