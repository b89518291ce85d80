"""A job that is told to leave does so after a checkpoint, and goes on from there as if nothing had been."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file
from torch import nn

from nnlo import Algo, Callback, MPIManager
from nnlo.callbacks import CSVLogger
from nnlo.checkpoint.store import CheckpointDraft
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, Finished, OptionsError, Preempted, PreemptedWithoutCheckpoint, TrainingError
from nnlo.roles.server.shm_worker import AsyncSharedMemoryWorker
from nnlo.roles.server.worker import Worker
from tests.support.callbacks import Told
from tests.support.disks import read_outcome
from tests.support.jobs import Batches, Built, Rows, Run, labelled, on_one_host, same_bits, train_here
from tests.support.resuming import (
    EPOCHS,
    EXACT,
    SAMPLES,
    algo_of,
    kept_in,
    learn,
    network,
    same_figures,
    sgd,
)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("samples", [1, 60])
@pytest.mark.parametrize("what", ["one worker", "one worker, pipeline", "one worker, gem", "synchronous",
                                  "synchronous, easgd, compressed", "vote", "allreduce", "local"])  # fmt: skip
def test_it_is_preempted_at_the_next_step_and_resumes_bit_for_bit(what: str, samples: int, tmp_path: Path) -> None:
    size, options = EXACT[what]
    plain = learn(size, algo_of(options))
    with pytest.raises(Preempted, match="stopped by SIGUSR1 after checkpoint 000001: --restore auto goes on"):
        learn(size, algo_of(options), checkpoint=tmp_path, restore="auto", callbacks=[Told(samples)])
    assert read_outcome(tmp_path) == {
        "state": "preempted", "checkpoint": "000001", "exit_code": 85,
    }  # fmt: skip
    again = learn(size, algo_of(options), checkpoint=tmp_path, restore="auto")
    assert same_bits(again.state, plain.state)
    assert same_figures(again.history, plain.history)
    assert samples <= again.history["restored"][0]["samples"] <= samples + 104
    assert json.loads((tmp_path / "status.json").read_text())["state"] == "done"


@pytest.mark.parametrize("what", ["synchronous", "allreduce"])
def test_without_a_checkpoint_there_is_nothing_to_go_on_from(
    what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The exit code must not be the one with which batch systems run a job again."""

    def full(draft: CheckpointDraft, *_: object) -> Path:
        raise DataError("no space left")

    monkeypatch.setattr(CheckpointDraft, "finish", full)
    size, options = EXACT[what]
    with pytest.raises(
        PreemptedWithoutCheckpoint, match="stopped by SIGUSR1, and no checkpoint could be written"
    ) as raised:
        learn(size, algo_of(options), checkpoint=tmp_path, restore="auto", callbacks=[Told(60)])
    assert raised.value.exit_code == 1
    assert read_outcome(tmp_path) == {"state": "preempted", "checkpoint": None, "exit_code": 1, "cause": "storage"}
    assert "no space left; there is no checkpoint yet" in caplog.text


@pytest.mark.sampled(2)
@pytest.mark.parametrize("samples", [20, 40, 64, 72])
@pytest.mark.parametrize("mode", ["easgd", "gem"])
def test_a_worker_that_has_to_wait_computes_nothing_that_is_dropped(mode: str, samples: int, tmp_path: Path) -> None:
    """Validations are slow, so that the next is due while one is under way, and its state would be saved."""

    def train(**options: Any) -> Run:
        world, data = on_one_host(2, costs=Costs(compute=1e-3, offload=1e-2)), Rows(*labelled(40), 8)
        val = Rows(*labelled(40, seed=1), 8)
        return train_here(world, data, Algo("sgd", mode=mode, validate_every=2), network, epochs=3, val=val, **options)

    with pytest.raises(Preempted):
        train(checkpoint=tmp_path, callbacks=[Told(samples)])
    assert same_bits(train(checkpoint=tmp_path, restore="auto").state, train().state)


class ToldAgain(Callback):
    """The job is told to leave when the validation that it gave up begins anew."""

    def on_test_begin(self, logs: dict[str, Any]) -> None:
        self.manager.signals.caught = "SIGUSR1"


@pytest.mark.sampled(2)
@pytest.mark.timeout(60)
@pytest.mark.parametrize("mode", ["downpour", "easgd", "gem"])
def test_it_can_be_preempted_again_while_a_sync_point_is_still_due(
    mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That point was left due the first time, as the validation before it was under way."""
    dropped: list[int] = []
    monkeypatch.setattr(AsyncSharedMemoryWorker, "_settle_at_stop", lambda _, header: dropped.append(header.samples))

    def train(**options: Any) -> Run:
        world, data = on_one_host(4, costs=Costs(compute=1e-3, offload=1e-2)), Rows(*labelled(80), 8)
        algo, val = Algo("sgd", mode=mode, validate_every=2), Rows(*labelled(40, seed=1), 8)
        return train_here(world, data, algo, network, epochs=6, val=val, checkpoint=tmp_path, restore="auto", **options)

    for told in (Told(40), ToldAgain()):
        with pytest.raises(Preempted):
            train(callbacks=[told])
    assert not dropped, "updates that were finished"
    run = train()
    assert run.history["outcome"] == "done"
    assert run.history["validations"][-1]["samples"] == 6 * 80


@pytest.mark.sampled(3)
@pytest.mark.timeout(60)
@pytest.mark.parametrize("samples", [16, 64, 112])
@pytest.mark.parametrize("mode", ["downpour", "easgd"])
def test_it_is_preempted_if_only_rank_0_gets_the_signal(
    mode: str, samples: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a checkpoint is under way, and a validation holds up the next point."""
    monkeypatch.setattr(Worker, "_with_signal_flag", lambda worker, header: header)
    world, data = on_one_host(4, costs=Costs(compute=1e-3, offload=1e-2)), Rows(*labelled(40), 8)
    algo, val = Algo("sgd", mode=mode, validate_every=1), Rows(*labelled(40, seed=1), 8)
    with pytest.raises(Preempted):
        train_here(
            world, data, algo, network, epochs=6, val=val, checkpoint=tmp_path, checkpoint_every="0.001s",
            callbacks=[Told(samples)],
        )  # fmt: skip


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("what", "every", "samples"),
    [
        ("one worker", None, 105),
        ("one worker", 2, 25),
        ("synchronous", 4, 50),
        ("synchronous, easgd", None, 105),
        ("allreduce", None, 105),
    ],
)
def test_it_does_not_wait_for_a_validation(what: str, every: int | None, samples: int, tmp_path: Path) -> None:
    """Which begins anew when the job goes on. Epochs take up to 0.1 s, validations 4; with `every` the next is due."""
    size, options = EXACT[what]
    more = {"epochs": 3, "early_stopping": "val_loss,<,9"}
    kept = {"checkpoint": tmp_path, "restore": "auto", "checkpoint_interval": 1, "keep_best": ["val_loss"], **more}
    algo = algo_of({**options, "validate_every": every})
    plain = learn(size, algo, **more)
    world = VirtualWorld(size, costs=Costs(compute=1e-3, offload=0.1))
    with pytest.raises(Preempted, match="stopped by SIGUSR1 after checkpoint 000001"):
        learn(size, algo, world=world, callbacks=[Told(samples)], **kept)
    assert world.now() < 1, "it was waited for"
    again = learn(size, algo, **kept)
    assert same_bits(again.state, plain.state)
    assert same_figures(again.history, plain.history)


@pytest.mark.parametrize("what", ["one worker", "synchronous", "allreduce"])
def test_a_job_that_is_signalled_at_its_end_is_done(what: str, tmp_path: Path) -> None:
    size, options = EXACT[what]
    run = learn(size, algo_of(options), checkpoint=tmp_path, callbacks=[Told(EPOCHS * SAMPLES)])
    assert run.history["outcome"] == "done"
    assert json.loads((tmp_path / "status.json").read_text())["state"] == "done"


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
def test_the_last_validation_is_not_made_twice(mode: str, tmp_path: Path) -> None:
    """The job leaves after the last batch of a generator, whose end it learns of only when it goes on."""
    x, y = labelled(64)
    batches = [(x[at : at + 8], y[at : at + 8]) for at in range(0, 64, 8)]

    def train(**options: Any) -> Run:
        world, val = VirtualWorld(3, costs=Costs(compute=1e-3)), Rows(*labelled(40, seed=1), 8)
        algo = Algo("sgd", mode=mode, validate_every=4, **({"synchronous": True} if mode == "downpour" else {}))
        return train_here(world, Batches(batches), algo, lambda: nn.Linear(8, 4), epochs=2, val=val, **options)

    with pytest.raises(Preempted):
        train(checkpoint=tmp_path, callbacks=[Told(97)])
    run = train(checkpoint=tmp_path, restore="auto")
    assert [one["samples"] for one in run.history["validations"]] == [32, 64, 96, 128]


class Enough(Callback):
    """Asks to stop after the first epoch; `told`: the job is told to leave at the same time."""

    def __init__(self, told: bool) -> None:
        self.told = told

    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        if epoch == 0:
            self.manager.stop("one is enough")
            if self.told:
                self.manager.signals.caught = "SIGUSR1"


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options", [sgd(), sgd(synchronous=True), sgd(mode="allreduce"), {"mode": "local"}, {"mode": "dsgd"}]
)
def test_a_request_to_stop_outlives_it(options: dict[str, Any], tmp_path: Path) -> None:
    ranks = 2 if options == sgd() else 4
    plain = learn(ranks, algo_of(options), epochs=5, callbacks=[Enough(told=False)])
    with pytest.raises(Preempted):
        learn(ranks, algo_of(options), epochs=5, checkpoint=tmp_path, callbacks=[Enough(told=True)])
    again = learn(ranks, algo_of(options), epochs=5, checkpoint=tmp_path, restore="auto")
    assert again.history["outcome"] == plain.history["outcome"] == "stopped"
    assert again.history["stop_reason"] == "one is enough"
    assert same_bits(again.state, plain.state)
    assert same_figures(again.history, plain.history)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("what", ["one worker", "allreduce"])
@pytest.mark.parametrize("rule", [{}, {"early_stopping": "val_loss,<,1"}])
@pytest.mark.slow
def test_results_that_were_not_written_are_written_when_it_is_run_again(
    what: str, rule: dict[str, Any], tmp_path: Path
) -> None:
    size, options = EXACT[what]
    data, val = Rows(*labelled(SAMPLES), 8), Rows(*labelled(40, seed=1), 8)

    def train(folder: str) -> None:
        MPIManager(
            VirtualWorld(size), data, algo_of({**options, "lr": 0.0, "momentum": 0.0}), Built(network), 4, ["all"],
            ["all"], val_data=val, output=tmp_path / folder, trial_name="t", save_model=True, report=True,
            checkpoint=tmp_path / "kept", restore="auto", **rule,
        ).train()  # fmt: skip

    def history(folder: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads((tmp_path / folder / "Built_t_history.json").read_text())
        return found

    train("first")
    advice = "drop that rule" if rule else "ask for more --epochs"
    with pytest.raises(Finished, match=rf"{advice} to go on; wrote \S*second/Built_t_report.html$"):
        train("second")
    status = tmp_path / "kept" / "status.json"
    status.write_text('{"state": "running"}')
    with pytest.raises(Finished, match=r"; its results, which were missing, are now in .*second$"):
        train("second")
    first, second = (sorted(path.name for path in (tmp_path / name).iterdir()) for name in ("first", "second"))
    assert first == second
    assert same_bits(*(load_file(tmp_path / name / "Built_t_weights.safetensors") for name in ("first", "second")))
    assert same_figures(history("first"), history("second"))
    assert history("first")["outcome"] == history("second")["outcome"] == json.loads(status.read_text())["state"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("what", ["one worker", "vote", "allreduce"])
def test_a_training_that_is_done_is_not_done_again(what: str, tmp_path: Path) -> None:
    size, options = EXACT[what]
    learn(size, algo_of(options), checkpoint=tmp_path)
    with pytest.raises(Finished, match=f"all {EPOCHS} epochs are done: ask for more --epochs"):
        learn(size, algo_of(options), checkpoint=tmp_path, restore="auto")
    plain = learn(size, algo_of(options), epochs=EPOCHS + 2)
    longer = learn(size, algo_of(options), epochs=EPOCHS + 2, checkpoint=tmp_path, restore="auto")
    assert same_bits(longer.state, plain.state)


def test_what_a_rule_has_seen_goes_on(tmp_path: Path) -> None:
    """Three epochs without a better accuracy than that of a model that cannot learn, over two stops."""
    size, options = EXACT["synchronous"]
    rule = {"early_stopping": "val_acc,>,3", "epochs": 9}
    still = {**options, "lr": 0.0, "momentum": 0.0}
    plain = learn(size, algo_of(still), **rule)
    assert plain.history["outcome"] == "stopped"
    for samples in (150, 300):
        with pytest.raises(Preempted):
            learn(size, algo_of(still), checkpoint=tmp_path, restore="auto", callbacks=[Told(samples)], **rule)
    again = learn(size, algo_of(still), checkpoint=tmp_path, restore="auto", **rule)
    assert again.history["stop_reason"] == plain.history["stop_reason"]
    assert len(again.history["epochs"]) == len(plain.history["epochs"])
    assert [point["samples"] for point in again.history["restored"]] == sorted(
        point["samples"] for point in again.history["restored"]
    )
    with pytest.raises(Finished, match=r"it was stopped .--early-stopping val_acc.*: drop that rule to go on"):
        learn(size, algo_of(still), checkpoint=tmp_path, restore="auto", **rule)
    assert len(kept_in(tmp_path)) == 2


def test_a_stricter_target_is_another_rule(tmp_path: Path) -> None:
    """Though the text of one begins with that of the other."""
    size, options = EXACT["synchronous"]
    kept: dict[str, Any] = {"epochs": 9, "checkpoint": tmp_path, "restore": "auto"}
    runs = [learn(size, algo_of(options), target_metric=f"val_loss,<,{limit}", **kept) for limit in ("9.5", "9")]
    assert [run.history["outcome"] for run in runs] == ["stopped"] * 2
    assert len(runs[1].history["epochs"]) > len(runs[0].history["epochs"])


@pytest.mark.parametrize("way", ["downpour", "gem"])
def test_a_job_that_fails_while_it_is_saved_ends(way: str, tmp_path: Path) -> None:
    """One worker waits with its state, while the updates of another are bad."""
    costs = Costs(compute=lambda rank, samples: samples * (1e-4 if rank == 1 else 1e-2), notice=0.01)
    world = VirtualWorld(3, costs=costs, faults=[Fault(2, 2, FaultKind.DIE)])
    data = Rows(*labelled(SAMPLES), 8)
    algo = algo_of(sgd() if way == "downpour" else {"mode": "gem"})
    with pytest.raises(TrainingError, match="--on-worker-loss stop"):
        train_here(
            world, data, algo, network, epochs=2, checkpoint=tmp_path, checkpoint_every="0.001s", on_worker_loss="stop"
        )


class Unsaveable(Callback):
    def state_dict(self) -> dict[str, Any]:
        return {"x": object()}


def test_a_callback_that_cannot_be_saved_is_refused_before_training(tmp_path: Path) -> None:
    told = Told(0)
    with pytest.raises(TrainingError, match="callback Unsaveable, state_dict: TypeError: object cannot be saved: use"):
        learn(2, algo_of(sgd()), checkpoint=tmp_path, callbacks=[told, Unsaveable()])
    assert told.manager.signals.caught is None, "it was trained"


class Dies(Callback):
    changes_training = False

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        raise TrainingError("killed")


def test_one_that_dies_before_its_first_checkpoint_begins_again_over_its_own_files(tmp_path: Path) -> None:
    def train(name: str, *callbacks: Callback) -> None:
        MPIManager(
            VirtualWorld(2), Rows(*labelled(SAMPLES), 8), algo_of(sgd()), Built(network), 1, ["all"], None,
            output=tmp_path, trial_name=name, checkpoint=tmp_path / "kept", restore="auto",
            callbacks=[CSVLogger(), *callbacks],
        ).train()  # fmt: skip

    with pytest.raises(TrainingError, match="killed"):
        train("t", Dies())
    assert (tmp_path / "Built_t_history.json").exists()
    (tmp_path / "Built_u_metrics.csv").touch()
    with pytest.raises(OptionsError, match=r"Built_u_metrics.csv already there"):
        train("u")
    train("t")
    assert (tmp_path / "Built_t_metrics.csv").read_text().count("\n") == 2
