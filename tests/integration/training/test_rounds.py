"""Training that ends after a number of rounds: neither one more nor one less, and as whole as any other."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nnlo import Algo, Callback
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Finished, OptionsError
from tests.support.jobs import Rows, Run, labelled, on_one_host, same_bits, train_here
from tests.support.resuming import BATCH, EXACT, SAMPLES, algo_of, learn, network, same_figures, sgd

GOSSIP = {mode: (4, {"mode": mode, "lr": 0.05}) for mode in ("dsgd", "dsgt", "dinno", "choco")}
ASYNCHRONOUS = {
    "asynchronous": (4, {"lr": 0.05}),
    "easgd": (4, {"mode": "easgd", "sync_every": 2}),
}
ALL = EXACT | GOSSIP | ASYNCHRONOUS


class Heard(Callback):
    """The epochs that began and ended, and the samples at each step."""

    def __init__(self) -> None:
        self.began: list[int] = []
        self.ended: list[int] = []
        self.steps: list[int] = []

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any]) -> None:
        self.began.append(epoch)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        self.ended.append(epoch)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        self.steps.append(logs["samples"])


def updates(run: Run) -> int:
    return sum(entry["updates"] for entry in run.history["epochs"])


@pytest.mark.sampled(3)
@pytest.mark.parametrize("rounds", [5])
@pytest.mark.parametrize("what", [what for what in ALL if what != "post-local"])
def test_there_are_as_many_steps_as_were_asked_for(what: str, rounds: int) -> None:
    size, options = ALL[what]
    heard = Heard()
    run = learn(size, algo_of(options), rounds=rounds, callbacks=[heard])
    assert updates(run) == len(heard.steps) == rounds
    assert run.history["outcome"] == "done"
    epochs, last = run.history["epochs"], run.history["validations"][-1]
    assert last["samples"] == epochs[-1]["samples"] == heard.steps[-1]
    assert "val_loss" in epochs[-1]
    assert heard.began == heard.ended == [entry["epoch"] - 1 for entry in epochs] == list(range(len(epochs)))
    assert len(epochs) - 1 <= heard.steps[-1] / SAMPLES <= len(epochs)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "what", ["one worker", "one worker, gem, tau", "synchronous", "vote", "allreduce, tau", "local"]
)
def test_rounds_that_are_epochs_are_what_these_are(what: str) -> None:
    size, options = EXACT[what]
    plain = learn(size, algo_of(options), epochs=2)
    run = learn(size, algo_of(options), rounds=updates(plain))
    assert same_bits(run.state, plain.state) and same_figures(run.history, plain.history)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", [14, 20])
@pytest.mark.parametrize(
    "what",
    ["one worker", *(what for what in EXACT if what.endswith("host")), "synchronous", "vote", "allreduce", "local"],
)
def test_more_rounds_go_on_where_fewer_ended(what: str, first: int, tmp_path: Path) -> None:
    """Within an epoch, which the run before has closed."""
    size, options = EXACT[what]
    costs = Costs(compute=1e-3)
    world = on_one_host(size, costs=costs) if what.endswith("host") else VirtualWorld(size, costs=costs)
    plain = learn(size, algo_of(options), rounds=31, world=world)
    learn(size, algo_of(options), rounds=first, world=world, checkpoint=tmp_path)
    more = learn(size, algo_of(options), rounds=31, world=world, checkpoint=tmp_path, restore="auto")
    assert same_bits(more.state, plain.state)


def test_an_epoch_that_rounds_have_cut_is_not_taken_for_done(tmp_path: Path) -> None:
    size, options = EXACT["one worker"]
    resuming = {"checkpoint": tmp_path, "restore": "auto"}
    learn(size, algo_of(options), rounds=5, **resuming)
    with pytest.raises(OptionsError, match=r"closed epoch 1 early, .* give --rounds above 5 "):
        learn(size, algo_of(options), epochs=1, **resuming)
    rest = learn(size, algo_of(options), rounds=SAMPLES // BATCH, **resuming)
    assert same_bits(rest.state, learn(size, algo_of(options), epochs=1).state)
    with pytest.raises(Finished, match="all 1 epochs are done"):
        learn(size, algo_of(options), epochs=1, **resuming)


def test_updates_that_are_refused_are_no_rounds() -> None:
    run = learn(5, Algo("sgd", lr=0.05, max_staleness=0), rounds=40)
    assert updates(run) == 40 and run.history["epochs"][-1]["samples"] > 2 * 40 * BATCH


def test_rates_fall_over_the_rounds() -> None:
    """The rate of step k of 16, each of a batch, is by the line from 1 to 0 at k / 16: 13 of them are an epoch."""
    run = learn(2, Algo("sgd", lr=1.0), rounds=16, schedule="linear")
    assert [entry["lr"] for entry in run.history["epochs"]] == [pytest.approx(1 - 12 / 16), pytest.approx(1 - 15 / 16)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("late", [{"max_staleness": 0}, {}])
@pytest.mark.parametrize("masters", [1, 2])
def test_rates_fall_over_the_rounds_also_if_updates_are_late(late: dict[str, int], masters: int) -> None:
    run = learn(5, Algo("sgd", lr=1.0, **late), rounds=40, schedule="linear", num_masters=masters)
    rates, steps = [entry["lr"] for entry in run.history["epochs"]], 0
    for entry, rate in zip(run.history["epochs"], rates, strict=True):
        steps += entry["updates"]
        assert rate == pytest.approx(1 - (steps - 1) / 40, abs=1 / 40 if masters > 1 else 1e-6)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("ranks", [{"num_masters": 3}, {"num_processes": 2}])
@pytest.mark.parametrize("options", [sgd(), sgd(synchronous=True), {"mode": "easgd", "sync_every": 2}])
def test_with_aggregators_and_with_teams(options: dict[str, Any], ranks: dict[str, int]) -> None:
    """They are those of the head."""
    assert updates(learn(7, algo_of(options), rounds=9, **ranks)) == 9


@pytest.mark.sampled(2)
@pytest.mark.parametrize("what", ["one worker", "synchronous", "vote", "allreduce", "local", "dsgt"])
def test_it_goes_on_from_a_checkpoint_to_the_same_end(what: str, tmp_path: Path) -> None:
    size, options = ALL[what]
    plain = learn(size, algo_of(options), rounds=20)
    learn(size, algo_of(options), rounds=9, checkpoint=tmp_path, checkpoint_interval=1, keep=9)
    first = sorted(path for path in tmp_path.iterdir() if path.is_dir())[-1]
    again = learn(size, algo_of(options), rounds=20, restore=first)
    assert again.history["restored"][0]["samples"] > 0 and updates(again) == 20
    assert same_bits(again.state, plain.state)
    with pytest.raises(Finished, match="all 9 rounds are done: ask for more --rounds to go on"):
        learn(size, algo_of(options), rounds=9, restore=first)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("what", ["allreduce", "dsgd"])
@pytest.mark.parametrize("after", range(7))
def test_a_loss_does_not_change_their_number(what: str, after: int) -> None:
    size, options = ALL[what]
    world = VirtualWorld(size, costs=Costs(compute=1e-3), faults=[Fault(2, after, FaultKind.DIE)])
    run = train_here(world, Rows(*labelled(SAMPLES), BATCH), algo_of(options), network, rounds=6)
    assert updates(run) == 6


def test_what_cannot_be_is_refused() -> None:
    with pytest.raises(OptionsError, match="--rounds must be at least 1, not 0"):
        learn(2, Algo("sgd"), rounds=0)
    with pytest.raises(OptionsError, match="--post-local-from 5 has no effect with --epochs 3"):
        learn(4, Algo(mode="local", sync_every=2, post_local_from=5), rounds=6)
