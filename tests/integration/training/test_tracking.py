"""--track with the real libraries: MLflow on a local store, W&B offline, and servers on loopback that fail."""

from __future__ import annotations

import math
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
import torch

import nnlo
from nnlo.errors import Preempted
from nnlo.logs import LOG
from nnlo.optimize.journal import read_trial_journal
from nnlo.reporting.tracking import client
from tests.support import loops
from tests.support.step_logs import EVERY, SAMPLES
from tests.support.trackers import read_mlflow, read_wandb
from tests.support.wandb_server import WandbServer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Creating a database takes seconds, so all tests share one."""
    return f"sqlite:///{tmp_path_factory.mktemp('mlflow')}/mlflow.db"


@pytest.fixture(autouse=True)
def read(store, tmp_path, monkeypatch, request):
    """Gives the test a place of its own in both trackers; the function reads its runs from one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", store)
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", request.node.name)
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(client, "_WAIT_SECONDS", 200.0)  # on a busy machine
    return lambda tracker: read_mlflow(store, request.node.name) if tracker == "mlflow" else read_wandb(tmp_path)


@pytest.fixture
def warnings(monkeypatch):
    said = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values, **_: said.append(text % values))
    return said


def step(model, batch):
    loss = loops.classify(model, batch)
    return {"loss": loss, "p<1": loss.detach() * 0 + 1, "p>1": loss.detach() * math.inf}


def fit(**options):
    options = {
        "lr": 0.02,
        "epochs": 2,
        "log_every": EVERY,
        "verbose": False,
        "output": "out",
        "trial_name": "t",
        **options,
    }
    return nnlo.fit(loops.network(), loops.batches(4, SAMPLES), loops.batches(8), step=step, **options)


def list_senders():
    return [
        process
        for process in psutil.process_iter(["cmdline", "cwd"])
        if client.sender.__name__ in (process.info["cmdline"] or ()) and process.info["cwd"] == os.getcwd()
    ]


def wait_for_senders():
    for process in list_senders():
        while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.1)


def test_a_job_that_dies_and_resumes_from_an_older_checkpoint_is_one_run(read, warnings):
    options = {"track": "mlflow,wandb", "checkpoint": "saved", "checkpoint_interval": 1, "restore": "auto"}
    script = f"""if True:
        import os, time, nnlo
        from pathlib import Path
        from nnlo.runtime.status import read_status
        from tests.integration.training.test_tracking import fit

        class Kill(nnlo.Callback):
            def on_epoch_end(self, epoch, logs):
                while epoch and not read_status(Path("saved"))["checkpoint"]:
                    time.sleep(0.01)
                if epoch:
                    os.kill(os.getpid(), 9)

        fit(callbacks=[Kill()], **{options})
    """
    root = str(Path(__file__).parents[3])
    killed = subprocess.run([sys.executable, "-c", script], env=os.environ | {"PYTHONPATH": root})
    assert killed.returncode == -9
    wait_for_senders()
    for tracker, status in (("mlflow", "KILLED"), ("wandb", 1)):
        (run,) = read(tracker)
        assert (run.status, run.notes["state"]) == (status, "killed")
        assert run.curves["steps/loss"][-1][0] > SAMPLES

    history = fit(epochs=3, **options)
    assert history["restored"][0]["samples"] < 2 * SAMPLES - 4 * EVERY and not warnings
    for tracker, status in (("mlflow", "FINISHED"), ("wandb", 0)):
        (run,) = read(tracker)
        assert (run.name, run.status, run.notes["state"]) == ("Sequential_t", status, "done")
        for prefix, kind, name in (
            ("steps/", "steps", "loss"),
            ("", "epochs", "loss"),
            ("", "validations", "val_loss"),
        ):
            assert run.curves[prefix + name] == [(entry["samples"], entry[name]) for entry in history[kind]]
        assert [value for _, value in run.curves["p_1"]] == [1.0] * 3
        assert [math.isnan(value) for _, value in run.curves["p_1_"]] == [True] * 3
        assert float(run.params["optimizer.lr"]) == 0.02
        assert (run.params["model"], run.params["loss"]) == ("Sequential", "of the step step")
        assert {"Sequential_t_history.json", "Sequential_t_weights.pt"} <= run.files
        assert int(run.notes.get("changed.epochs", run.params["epochs"])) == 3


@pytest.mark.sweep
def test_a_restarted_search_is_one_parent_with_a_run_for_each_trial(read, warnings):
    class Preempt(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            if self.manager.lr == 0.2 and epoch == 1 and not self.manager.restored:
                signal.raise_signal(signal.SIGUSR1)

    def search():
        rates = [0.3, 1e30, 0.2, 0.25, 1e-6]
        options = {"points_to_evaluate": [{"lr": lr} for lr in rates], "pruner": "median:min_trials=2", "epochs": 4}
        options |= {"track": "mlflow,wandb", "checkpoint": "search", "opt_restore": True, "callbacks": [Preempt()]}
        options |= {"step": loops.classify, "optimizer": "sgd", "trials": len(rates), "verbose": False}
        data = (loops.batches(4), loops.batches(8))
        return nnlo.search(lambda: loops.network(torch.nn.Linear(8, 8)), {"lr": rates}, *data, **options)

    with pytest.raises(Preempted):
        search()
    for tracker in ("mlflow", "wandb"):
        assert [run.notes["state"] for run in read(tracker)] == ["preempted", "done", "failed", "preempted"]
    result = search()
    assert [row["status"] for row in result.trials] == ["done", "failed", "done", "done", "pruned"]
    journal = {trial.number: trial for trial in read_trial_journal(Path("search")).trials}
    for tracker, statuses in (("mlflow", "FINISHED FAILED FINISHED FINISHED KILLED"), ("wandb", "0 1 0 0 0")):
        parent, *trials = read(tracker)
        assert [str(run.status) for run in trials] == statuses.split()
        assert parent.notes["state"] == "done" and "results.csv" in parent.files
        assert not parent.notes.get("reason"), "that of the preemption is gone"
        assert parent.curves["best_val_loss"][-1] == (5, result.best_value)
        for run, row in zip(trials, result.trials, strict=True):
            assert run.parent == (parent.parent or parent.id)
            assert (run.notes["state"], float(run.params["lr"])) == (row["status"], row["lr"])
            if row["status"] != "failed":
                assert run.curves["val_loss"] == list(enumerate(journal[row["trial"]].figures, 1))
                assert run.curves["loss"][-1] == (row["epochs"], row["loss"])
                assert len(run.curves["loss"]) == row["epochs"]
    assert len(list(Path("wandb").glob("offline-run-*"))) == 4 + 4, "trials that had ended are not opened again"
    assert not [text for text in warnings if "--track" in text]


@pytest.mark.sweep
def test_two_loops_record_in_the_runs_of_their_script_and_leave_it_its_values(read, warnings):
    import mlflow
    import wandb

    expected = []
    with mlflow.start_run(run_name="mine"), wandb.init(name="mine", config={"epochs": "own"}) as own:
        mlflow.set_tag("state", "own")
        own.summary["state"] = "own"
        for number in range(2):
            mlflow.log_metric("lr", 7, step=number)
            own.log({"lr": 7}, step=number)
            with loops.running(track=["mlflow", "wandb"]) as run:
                loops.train(run, loops.network(), loops.batches(8))
                history = run.finish()
            offset = expected[-1][0] if expected else 0
            expected += [(offset + entry["samples"], entry["loss"]) for entry in history["epochs"]]
        assert read("mlflow")[0].status == "RUNNING"
        mlflow.log_param("epochs", "own")
    wandb.teardown()
    assert not warnings and not list(Path().glob(".nnlo-*"))
    for tracker in ("mlflow", "wandb"):
        (recorded,) = read(tracker)
        assert (recorded.name, recorded.params["epochs"], recorded.notes["state"]) == ("mine", "own", "own")
        assert recorded.curves["lr"] == [(0, 7), (1, 7)]
        assert recorded.curves["loss"] == expected
        assert float(recorded.params["nnlo.optimizer.lr"]) == recorded.curves["nnlo/lr"][0][1]


@pytest.mark.sweep
def test_the_named_command_sends_the_rest_to_a_run_that_stays_closed(read, warnings, monkeypatch):
    import mlflow

    start = client.start_sender

    def start_and_kill(*arguments):
        process = start(*arguments)
        process.kill()
        return process

    monkeypatch.setattr(client, "start_sender", start_and_kill)
    experiment = mlflow.create_experiment(os.environ["MLFLOW_EXPERIMENT_NAME"])
    with mlflow.start_run(experiment_id=experiment):
        history = fit(track="mlflow", lr=None, optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.03))
    monkeypatch.delenv("MLFLOW_TRACKING_URI")
    command = shlex.split(warnings[-1].partition("send the rest with: ")[2])
    subprocess.run([sys.executable, "-m", *command], check=True)
    (run,) = read("mlflow")
    assert (run.status, run.params["nnlo.optimizer.lr"]) == ("FINISHED", "0.03")
    assert run.curves["loss"] == [(entry["samples"], entry["loss"]) for entry in history["epochs"]]
    assert "Sequential_t_weights.pt" in run.files and not Path(command[-1]).exists()


def test_a_tracker_that_fails_or_hangs_is_reported_once_and_not_waited_for(monkeypatch, warnings):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert fit(track="mlflow")["outcome"] == "done"
        assert list_senders(), "the sender is still waiting"
    wait_for_senders()  # now the connection fails too
    assert len(warnings) == 1 and warnings[0].startswith("--track mlflow: no answer within 10 s")


@contextmanager
def serving(server):
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with server:
        yield server
        server.shutdown()


@pytest.fixture
def wandb_server(tmp_path, monkeypatch):
    with serving(WandbServer()) as server:
        monkeypatch.setenv("WANDB_BASE_URL", server.url)
        monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        for name in ("WANDB_CONFIG_DIR", "WANDB_DATA_DIR", "NETRC"):
            monkeypatch.setenv(name, str(tmp_path / name))
        yield server


def test_a_resumed_offline_run_is_synced_with_its_whole_curve_and_its_own_weights(wandb_server, monkeypatch):
    monkeypatch.setenv("WANDB_DIR", "runs [b]")
    options = {"output": "out [a]*", "overwrite": True}
    for epochs in (1, 3):
        fit(track="wandb", epochs=epochs, checkpoint="saved", restore="auto", **options)
        wait_for_senders()
    weights = Path(options["output"], "Sequential_t_weights.pt")
    own = weights.read_bytes()
    fit(lr=0.5, **options)
    assert weights.read_bytes() != own
    monkeypatch.setenv("WANDB_MODE", "online")
    for part in sorted(Path("runs [b]").glob("wandb/offline-run-*")):
        subprocess.run([sys.executable, "-m", "wandb", "sync", part], check=True)
    assert wandb_server.list_epochs() == [[1, 2, 3]]
    assert wandb_server.uploads[weights.name] == own


def test_an_offline_run_of_the_script_keeps_its_own_weights():
    import wandb

    weights = Path("out/Sequential_t_weights.pt")
    with wandb.init() as run:
        fit(track="wandb")
        kept = Path(run.dir, weights.name)
    wandb.teardown()
    own = weights.read_bytes()
    fit(lr=0.5, overwrite=True)
    assert kept.read_bytes() == own != weights.read_bytes()


@pytest.mark.sweep
def test_a_resume_continues_its_wandb_run_or_replaces_a_deleted_one(wandb_server, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "online")
    options = {"track": "wandb", "checkpoint": "saved", "restore": "auto"}
    fit(epochs=1, **options)
    wandb_server.deleted.add(wandb_server.runs.popitem()[0])
    for epochs in (2, 3):
        fit(epochs=epochs, **options)
        wait_for_senders()
        assert wandb_server.list_epochs() == [list(range(1, epochs + 1))]


def test_a_busy_reply_as_the_run_opens_and_as_it_ends_costs_nothing(read, store, monkeypatch):
    import flask
    from mlflow.server import app, handlers
    from mlflow.store.tracking.sqlalchemy_store import SqlAlchemyStore
    from werkzeug.serving import make_server

    to_refuse = {"/api/2.0/mlflow/runs/create", "/api/2.0/mlflow/runs/update"}

    def be_busy_once(environ, respond):
        if environ["PATH_INFO"] not in to_refuse:
            return app(environ, respond)
        to_refuse.remove(environ["PATH_INFO"])
        return flask.Response("{}", 503)(environ, respond)

    monkeypatch.setattr(handlers, "_tracking_store", SqlAlchemyStore(store, os.path.abspath("artifacts")))
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    with serving(make_server("127.0.0.1", 0, be_busy_once, threaded=True)) as server:
        monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://127.0.0.1:{server.port}")
        history = fit(track="mlflow")
        wait_for_senders()
    (run,) = read("mlflow")
    assert run.status == "FINISHED" and not to_refuse
    assert run.curves["loss"] == [(entry["samples"], entry["loss"]) for entry in history["epochs"]]


def fit_with_a_part_of_the_loss(**options):
    def step_with_part(model, batch):
        loss = loops.classify(model, batch)
        return {"loss/recon": torch.tensor(2.0), "loss": loss}

    return nnlo.fit(loops.network(), loops.batches(4), step=step_with_part, track="mlflow", verbose=False, **options)


@pytest.fixture
def file_store(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "mlruns").as_uri())
    monkeypatch.delenv("MLFLOW_EXPERIMENT_NAME")
    return os.environ["MLFLOW_TRACKING_URI"]


def test_the_file_store_gets_a_metric_below_another_also_after_a_resume(file_store):
    for epochs in (1, 2):
        history = fit_with_a_part_of_the_loss(epochs=epochs, checkpoint="saved", restore="auto")
    (run,) = read_mlflow(file_store)
    assert run.status == "FINISHED"
    assert run.curves["loss"] == [(entry["samples"], entry["loss"]) for entry in history["epochs"]]
    assert run.curves["loss_recon"] == [(entry["samples"], 2.0) for entry in history["epochs"]]


def test_the_file_store_gets_the_loss_beside_a_metric_of_the_script_below_it(file_store):
    import mlflow

    with mlflow.start_run():
        mlflow.log_metric("loss/own", 7)
        history = fit(track="mlflow")
    (run,) = read_mlflow(file_store)
    assert run.curves["nnlo/loss"] == [(entry["samples"], entry["loss"]) for entry in history["epochs"]]


def test_the_experiment_of_the_script_counts_for_more_than_the_variable(store, monkeypatch):
    import mlflow

    monkeypatch.setattr("mlflow.tracking.fluent._active_experiment_id", None)  # to undo `set_experiment`
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", "0")
    mlflow.set_experiment("chosen")
    fit_with_a_part_of_the_loss(epochs=1)
    (run,) = read_mlflow(store, "chosen")
    assert {"loss", "loss/recon"} <= run.curves.keys(), "a database takes both names"
