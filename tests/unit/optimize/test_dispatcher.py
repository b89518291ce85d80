"""A dispatcher and its blocks on the virtual clock: every trial runs once, and blocks are never idle."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from nnlo.comm.base import Transport
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import PeerLost, Preempted, RanksLost, TrainingError
from nnlo.optimize.dispatcher import SearchObserver
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plan import run_search
from nnlo.optimize.protocol import EpochDecision, TrialAssignment, TrialOutcome
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space import Real, Space
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer, WeightsSerializer
from nnlo.optimize.trial import Status, Trial
from nnlo.topology import Blocks
from nnlo.training.signals import SignalCatcher

EPOCHS = 9
SPACE = Space([Real("x", 0.0, 1.0)])


class Curves(TrialTrainer):
    """Trials whose figure in epoch e is x + 1 / e; an epoch takes a second, or as long as `seconds` says."""

    def __init__(
        self, fails: Callable[[TrialAssignment], bool] = lambda assignment: False, epochs: int = EPOCHS
    ) -> None:
        self.fails, self.epochs = fails, epochs
        self.trained: list[tuple[int, int]] = []

    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        if link is None:
            return None, None
        for epoch in range(assignment.reported_epochs + 1, self.epochs + 1):
            await group.compute(lambda: None, 1)
            self.trained.append((assignment.number, epoch))
            if self.fails(assignment):
                return TrialOutcome(Status.FAILED, reason="on purpose"), None
            verdict = await link.report_epoch(epoch, assignment.parameters["x"] + 1 / epoch)
            if verdict.decision is not EpochDecision.CONTINUE:
                break
        status = {
            EpochDecision.CONTINUE: Status.DONE,
            EpochDecision.PAUSE: Status.RESTING,
            EpochDecision.STOP: Status.PRUNED,
        }
        if link.verdict.decision is EpochDecision.INTERRUPT:
            return TrialOutcome(Status.RUNNING, reason=link.verdict.reason), None
        outcome = TrialOutcome(status[link.verdict.decision], reason=link.verdict.reason)
        return outcome, lambda: {"number": assignment.number}


def search_here(
    blocks: int,
    trials: int,
    trainer: TrialTrainer,
    *,
    searcher: str = "random",
    pruner: str = "none",
    seed: int = 0,
    limits: Limits | None = None,
    compute: Any = 1.0,
    before: list[Trial] | None = None,
    signals: SignalCatcher | None = None,
    faults: Sequence[Fault] = (),
    watcher: SearchObserver | None = None,
) -> Search:
    """A search on blocks of two ranks each."""
    world = VirtualWorld(1 + 2 * blocks, costs=Costs(compute=compute, notice=0.5), faults=faults)

    def make(clock: Callable[[], float]) -> tuple[Search, SearchObserver]:
        chosen = SEARCHERS[searcher](SPACE, seed, trials)
        search = Search(chosen, pruner_of(pruner, EPOCHS, trials), FigureOfMerit.of("val_loss"), clock, limits=limits)
        search.go_on(before or [])
        return search, watcher or SearchObserver()

    plan = Blocks.of(world.size, 2)
    found = world.run(lambda transport: run_search(transport, plan, make, trainer, signals or SignalCatcher()))
    assert found is not None
    return found


@pytest.mark.sweep
@pytest.mark.slow
def test_a_thousand_trials_on_64_blocks() -> None:
    """As long as it takes: 1000 trials of 3 epochs, 64 at a time; nobody waits for another's end."""
    trainer = Curves(epochs=3)
    search = search_here(64, 1000, trainer)
    assert sorted(trainer.trained) == [(number, epoch) for number in range(1000) for epoch in range(1, 4)]
    assert [search.trials[number].status for number in range(1000)] == [Status.DONE] * 1000
    assert max(one.ended for one in search.stretches) == pytest.approx(math.ceil(1000 / 64) * 3, rel=1e-3)
    assert search.best == min(search.trials.values(), key=lambda one: one.parameters["x"])


def test_blocks_of_unlike_speed_get_as_much_as_they_can_do() -> None:
    search = search_here(3, 60, Curves(), compute=lambda peer, samples: {1: 1.0, 3: 2.0, 5: 4.0}.get(peer, 0.0))
    done = [sum(trial.block == block for trial in search.trials.values()) for block in (1, 2, 3)]
    assert sum(done) == 60
    assert done[0] == pytest.approx(2 * done[1], abs=2) and done[0] == pytest.approx(4 * done[2], abs=4)
    worked = {
        block: sum(one.ended - one.began for one in search.stretches if one.block == block) for block in (1, 2, 3)
    }
    whole = max(one.ended for one in search.stretches)
    assert all(seconds > whole - 4 * EPOCHS for seconds in worked.values())


def test_the_same_seed_makes_the_same_trials() -> None:
    def points(seed: int) -> list[float]:
        return [trial.parameters["x"] for trial in search_here(4, 20, Curves(), seed=seed).trials.values()]

    assert points(1) == points(1) != points(2)


@pytest.mark.parametrize("searcher", ["genetic", "bayesian"])
def test_a_single_block_gets_points_that_follow_from_all_earlier_results(searcher: str) -> None:
    trials = search_here(1, 4, Curves(epochs=1), searcher=searcher).trials
    assert len(trials) >= 4
    assert [trial.after for trial in trials.values()] == list(trials)


def test_trials_fail_alone() -> None:
    search = search_here(4, 40, Curves(lambda assignment: assignment.number % 3 == 0))
    failed = [trial.number for trial in search.trials.values() if trial.status is Status.FAILED]
    assert failed == list(range(0, 40, 3)) and len(search.ended) == 40
    assert all(search.trials[number].figure is None for number in failed)
    assert search.trials[0].reason == "on purpose"


def test_a_metric_that_is_not_finite_is_a_failure() -> None:
    class Diverging(Curves):
        async def train(
            self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
        ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
            bad = {"x": math.nan if assignment.number == 2 else assignment.parameters["x"]}
            return await super().train(group, replace(assignment, parameters=bad), link)

    search = search_here(1, 6, Diverging())
    assert [number for number, one in search.trials.items() if one.status is Status.FAILED] == [2]
    assert search.trials[2].reason == "its val_loss is not finite"


def test_too_many_failures_in_a_row_end_it() -> None:
    trainer = Curves(lambda assignment: assignment.number > 4)
    with pytest.raises(TrainingError, match="4 trials in a row failed, the last one: on purpose; to go on"):
        search_here(1, 40, trainer, limits=Limits(failures=3))
    assert max(number for number, _ in trainer.trained) == 8


def test_a_trial_that_is_paused_has_not_failed() -> None:
    trainer = Curves(lambda assignment: assignment.number % 2 == 1)
    search = search_here(1, 14, trainer, pruner="asha:reduction=8", limits=Limits(failures=1))
    assert [search.trials[number].status is Status.FAILED for number in range(14)] == [False, True] * 7


def test_too_many_failures_end_what_runs_beside_them_so_that_it_can_resume() -> None:
    slow = {1: 1.0, 3: 50.0}
    ended: list[int] = []

    class Heard(SearchObserver):
        def on_trial_end(self, trial: Trial) -> None:
            ended.append(trial.number)

    trainer = Curves(lambda assignment: assignment.number > 1)
    with pytest.raises(TrainingError, match="4 trials in a row failed, the last one: on purpose"):
        search_here(
            2, 40, trainer, limits=Limits(failures=3), watcher=Heard(), compute=lambda peer, _: slow.get(peer, 0)
        )
    assert ended == [0, 2, 3, 4, 5], "trial 1 has not ended"


class Failing(Curves):
    """The trials that `fails` selects by their number and block fail after `seconds`; the others take 9 s.

    Attributes:
        begun: The number of each trial that was given to a block.
    """

    def __init__(self, fails: Callable[[int, int], bool], seconds: int = 0) -> None:
        super().__init__()
        self._fails_on_block = fails
        self._seconds = seconds
        self.begun: list[int] = []

    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        if link is None:
            return None, None
        self.begun.append(assignment.number)
        block = (group.peers[0] + 1) // 2
        if not self._fails_on_block(assignment.number, block):
            return await super().train(group, assignment, link)
        for _ in range(self._seconds):
            await group.compute(lambda: None, 1)
        return TrialOutcome(Status.FAILED, reason="on purpose"), None


def failed_numbers(search: Search) -> list[int]:
    return [number for number, trial in sorted(search.trials.items()) if trial.status is Status.FAILED]


@pytest.mark.sampled(6)
@pytest.mark.parametrize("seconds", [0, 30])
@pytest.mark.parametrize("pruner", ["none", "asha"])
@pytest.mark.parametrize("blocks", [8, 2, 1])
def test_failures_count_by_number_and_not_as_they_arrive(blocks: int, pruner: str, seconds: int) -> None:
    trainer = Failing(lambda number, block: number % 3 != 0, seconds)
    search = search_here(blocks, 18, trainer, pruner=pruner, limits=Limits(failures=2))
    assert len(search.ended) == 18
    assert failed_numbers(search) == [number for number in range(18) if number % 3]


def test_a_late_failure_joins_the_rows_before_and_after_it() -> None:
    trainer = Curves(lambda assignment: assignment.number <= 2)
    slow = {3: 3.0}  # the block of trial 1
    with pytest.raises(TrainingError, match="3 trials in a row failed"):
        search_here(3, 3, trainer, limits=Limits(failures=2), compute=lambda peer, _: slow.get(peer, 1.0))


def test_a_good_trial_that_ends_among_the_failures_keeps_the_search_going() -> None:
    trainer = Failing(lambda number, block: 1 <= number <= 6, seconds=2)
    search = search_here(2, 10, trainer)
    assert len(search.ended) == 10
    assert failed_numbers(search) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("blocks", [4, 1, 16])
def test_a_search_in_which_all_fail_ends_early(blocks: int) -> None:
    trainer = Failing(lambda number, block: True, seconds=1)
    with pytest.raises(TrainingError, match="6 trials in a row failed, the last one: on purpose; to go on"):
        search_here(blocks, 200, trainer)
    assert len(trainer.begun) <= 6 + blocks


@pytest.mark.parametrize("seconds", [0, 4])
def test_a_bad_block_gets_few_trials_and_does_not_end_the_search(seconds: int) -> None:
    search = search_here(3, 40, Failing(lambda number, block: block == 2, seconds))
    assert len(search.ended) == 40
    assert 5 <= len(failed_numbers(search)) <= 9


def test_a_bad_block_gets_few_trials_also_if_many_may_fail() -> None:
    search = search_here(3, 40, Failing(lambda number, block: block == 2), limits=Limits(failures=100))
    assert 5 <= len(failed_numbers(search)) <= 9


def test_a_block_that_goes_bad_later_gets_few_trials() -> None:
    search = search_here(3, 40, Failing(lambda number, block: block == 2 and number > 2, seconds=3))
    assert len(search.ended) == 40
    assert 6 <= len(failed_numbers(search)) <= 9


def test_an_earlier_failure_does_not_blame_its_block() -> None:
    trainer = Failing(lambda number, block: number == 0 or (block > 4 and number > 15))
    with pytest.raises(TrainingError, match="only on blocks 5, 6, 7, 8,"):
        search_here(8, 200, trainer)


def test_a_bad_host_with_several_blocks_ends_the_search_early() -> None:
    trainer = Failing(lambda number, block: block > 4)
    with pytest.raises(TrainingError, match=r"6 trials in a row failed.*only on blocks 5, 6, 7, 8,.*--max-failures 5"):
        search_here(8, 200, trainer)
    assert len(trainer.begun) <= 6 + 8


def test_a_block_that_was_only_unlucky_gets_its_share_again() -> None:
    trainer = Failing(lambda number, block: number in (1, 2))
    search = search_here(2, 21, trainer, limits=Limits(failures=2))
    assert [search.trials[number].block for number in (1, 2, 3)] == [2, 2, 1]
    assert sum(trial.block == 2 for trial in search.trials.values()) >= 2 + 9


def test_a_search_goes_on_when_all_its_blocks_are_held_back() -> None:
    trainer = Failing(lambda number, block: number == 0)
    search = search_here(2, 6, trainer, limits=Limits(failures=1), faults=[Fault(3, 4, FaultKind.DIE)])
    assert len(search.ended) == 6
    assert failed_numbers(search) == [0]


def test_a_trial_that_fails_after_a_pause_does_not_join_the_failures_of_its_neighbours() -> None:
    trainer = Curves(lambda assignment: assignment.number % 4 == 1 or assignment.until == EPOCHS)
    search = search_here(1, 5, trainer, pruner="asha:reduction=6", limits=Limits(failures=3))
    assert len(failed_numbers(search)) == 4
    assert search.gave_up is None


def test_a_trial_that_fails_after_a_pause_counts() -> None:
    trainer = Curves(lambda assignment: assignment.reported_epochs > 0)
    with pytest.raises(TrainingError, match="1 trial in a row failed"):
        search_here(1, 5, trainer, pruner="asha:reduction=6", limits=Limits(failures=0))


def test_resumed_trials_do_not_fail_in_a_row_if_good_ones_lie_between_them() -> None:
    done = search_here(1, 8, Curves(epochs=1)).trials
    before = [Trial(n, done[n].parameters, Status.RUNNING, reason="SIGTERM") if n % 2 else done[n] for n in done]
    search = search_here(2, 9, Failing(lambda number, block: number % 2 == 1), limits=Limits(failures=1), before=before)
    assert failed_numbers(search) == [1, 3, 5, 7]


def test_a_resumed_search_counts_only_its_own_failures() -> None:
    before = [Trial(number, {"x": number / 10}, Status.FAILED, reason="earlier") for number in range(3)]
    before.append(Trial(3, {"x": 0.5}, Status.RUNNING, reason="3 trials in a row failed"))
    trainer = Failing(lambda number, block: True)
    with pytest.raises(TrainingError, match="3 trials in a row failed"):
        search_here(1, 40, trainer, limits=Limits(failures=2), before=before)
    assert trainer.begun == [3, 4, 5]


def test_a_target_ends_it() -> None:
    trainer = Curves()
    search = search_here(4, 200, trainer, limits=Limits(target=0.2))
    assert search.closing and "--target-objective 0.2 is reached by trial" in search.closing
    assert search.best and search.best.figure is not None and search.best.figure <= 0.2
    assert search.best.status is Status.DONE and search.closing.endswith(f"by trial {search.best.number}")
    assert len(search.trials) < 200 and all(one.status is not Status.RUNNING for one in search.trials.values())
    assert search.best.figures[-1] <= 0.2 < search.best.figures[-2]
    assert (search.best.number, search.best.epochs + 1) not in trainer.trained, "it stops where it has reached it"


def test_a_search_that_has_reached_its_target_does_not_resume() -> None:
    limits = Limits(target=0.2)
    whole = search_here(1, 200, Curves(), limits=limits)
    assert whole.best
    before = [*whole.trials.values(), Trial(len(whole.trials), {"x": 0.5}, Status.RUNNING, 0)]
    trainer = Curves()
    again = search_here(1, 300, trainer, limits=limits, before=before)
    assert not trainer.trained and again.closing == whole.closing and again.best == whole.best
    assert len(again.trials) == len(before) and again.trials[len(whole.trials)].status is Status.PRUNED


def test_no_trial_begins_after_the_timeout() -> None:
    search = search_here(2, 200, Curves(), limits=Limits(seconds=20.5))
    assert len(search.trials) == 6 and all(one.status is Status.DONE for one in search.trials.values())


def test_trials_paused_at_the_timeout_can_resume() -> None:
    search = search_here(2, 200, Curves(), pruner="asha:reduction=3", limits=Limits(seconds=20.5))
    statuses = [one.status for one in search.trials.values()]
    assert Status.RESTING in statuses and Status.RUNNING not in statuses


@pytest.mark.parametrize("pruner", ["asha", "hyperband", "median"])
@pytest.mark.parametrize("seconds", [0.5, 4.5, 20.5])
def test_the_best_trial_is_finished_after_the_timeout(pruner: str, seconds: float) -> None:
    trainer = Curves()
    search = search_here(2, 200, trainer, pruner=pruner, limits=Limits(seconds=seconds))
    assert search.best == min(search.trials.values(), key=lambda one: one.parameters["x"])
    assert search.best.epochs == EPOCHS and len(trainer.trained) == len(set(trainer.trained))


@pytest.mark.parametrize("pruner", ["asha", "hyperband"])
@pytest.mark.parametrize("seed", range(4))
def test_the_best_trial_is_finished_after_each_extension(pruner: str, seed: int) -> None:
    before: list[Trial] = []
    for trials in (1, 3, 6, 12):
        search = search_here(2, trials, Curves(), pruner=pruner, seed=seed, before=before)
        before = list(search.trials.values())
        assert search.best == min(before, key=lambda one: one.parameters["x"]) and search.best.epochs == EPOCHS
    trainer = Curves()
    search_here(2, 12, trainer, pruner=pruner, seed=seed, before=before)
    assert not trainer.trained


def test_a_search_gives_up_on_finalists_that_fail() -> None:
    search = search_here(2, 5, Curves(lambda assignment: assignment.until == EPOCHS), pruner="asha:reduction=6")
    ranked = sorted(search.trials.values(), key=lambda one: one.parameters["x"])
    assert [one.status for one in ranked] == [Status.FAILED] * 3 + [Status.PRUNED] * 2


def test_optuna_receives_paused_trials() -> None:
    pytest.importorskip("optuna")
    search = search_here(4, 24, Curves(), searcher="optuna", pruner="asha:reduction=2")
    assert len(search.ended) == 24


def test_asha_trains_the_best_to_the_end_and_the_others_hardly() -> None:
    trainer = Curves()
    search = search_here(4, 81, trainer, pruner="asha:reduction=3")
    reached = {epoch: sum(trial.epochs >= epoch for trial in search.trials.values()) for epoch in (1, 3, 9)}
    assert reached[1] == 81 and 27 <= reached[3] <= 40 and 9 <= reached[9] <= 20
    best = sorted(search.trials.values(), key=lambda one: one.parameters["x"])
    assert search.best == best[0] and search.best.status is Status.DONE
    assert len(trainer.trained) == len(set(trainer.trained)), "no epoch is trained twice"
    assert {one.status for one in search.trials.values()} == {Status.DONE, Status.PRUNED}


def test_the_dispatcher_receives_the_weights_of_each_new_best() -> None:
    shown: list[int] = []
    best = [math.inf]

    class Shown(SearchObserver):
        def on_weights(self, trial: Trial, weights: dict) -> None:
            assert weights == {"number": trial.number}
            shown.append(trial.number)
            assert (weights is not None) == (trial.figure is not None and trial.figure < best[0])
            best[0] = min(best[0], trial.figure or math.inf)

    search = search_here(3, 30, Curves(), watcher=Shown())
    assert search.best and shown[-1] == search.best.number


@pytest.mark.parametrize("seed", range(4))
def test_a_search_too_small_for_a_promotion_trains_its_best_trial_to_the_end(seed: int) -> None:
    shown: list[dict] = []

    class Shown(SearchObserver):
        def on_weights(self, trial: Trial, weights: dict) -> None:
            shown.append(weights)

    search = search_here(2, 5, Curves(), pruner="asha:reduction=6", seed=seed, watcher=Shown())
    assert sorted(one.epochs for one in search.trials.values()) == [1, 1, 1, 1, EPOCHS]
    assert search.best == min(search.trials.values(), key=lambda one: one.parameters["x"])
    assert shown[-1] == {"number": search.best.number}


def test_a_signal_interrupts_the_trials_so_that_they_can_resume() -> None:
    signals = SignalCatcher()

    class Caught(Curves):
        async def train(
            self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
        ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
            if assignment.number == 5:
                signals.caught = "SIGUSR1"
            return await super().train(group, assignment, link)

    ended: list[int] = []

    class Heard(SearchObserver):
        def on_trial_end(self, trial: Trial) -> None:
            ended.append(trial.number)

    with pytest.raises(Preempted, match="SIGUSR1: --opt-restore"):
        search_here(2, 20, Caught(), signals=signals, watcher=Heard())
    assert ended == [0, 1, 2, 3]


def test_a_signal_that_one_rank_alone_gets_is_for_all() -> None:
    class Told(Curves):
        async def train(
            self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
        ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
            found = await super().train(group, assignment, link)
            return (TrialOutcome(Status.RUNNING, reason="SIGTERM"), None) if assignment.number == 3 and link else found

    with pytest.raises(Preempted, match="stopped by SIGTERM"):
        search_here(3, 20, Told())


def test_what_a_lost_block_had_is_done_by_another_one() -> None:
    """The master of the first of two blocks dies in the middle of its second trial; the other block never notices."""
    trainer = Curves()
    search = search_here(2, 8, trainer, faults=[Fault(1, EPOCHS + 4, FaultKind.DIE)])
    assert len(search.ended) == 8 and {one.status for one in search.trials.values()} == {Status.DONE}
    assert sorted(trainer.trained) == [(number, epoch) for number in range(8) for epoch in range(1, EPOCHS + 1)]
    assert [one.block for one in search.stretches] == [1, *[2] * 7]


def test_without_any_block_the_search_ends() -> None:
    with pytest.raises(TrainingError, match="no block is left"):
        search_here(2, 8, Curves(), faults=[Fault(1, 4, FaultKind.DIE), Fault(3, 14, FaultKind.DIE)])


def test_a_block_that_gives_up_says_why() -> None:
    """Its master is not the rank that has died."""

    class Whole(Curves):
        async def train(
            self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
        ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
            raise PeerLost(group.peers[0], "it needs all its ranks")

    with pytest.raises(TrainingError, match="no block is left: it needs all its ranks"):
        search_here(1, 1, Whole())


def test_a_trial_that_kills_its_ranks_has_failed() -> None:
    class Deadly(Curves):
        async def train(
            self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
        ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
            found = await super().train(group, assignment, link)
            return (
                (TrialOutcome(Status.RUNNING), None) if assignment.number == 3 and link else found
            )  # as where all workers died

    search = search_here(2, 8, Deadly())
    assert [number for number, one in search.trials.items() if one.status is Status.FAILED] == [3]
    assert search.trials[3].reason == "ranks that trained it died 2 times"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("searcher", ["random", "bayesian"])
@pytest.mark.slow
def test_a_search_resumes_as_if_it_had_not_stopped(searcher: str) -> None:
    """With one block all is the same: the points and their order."""
    whole = search_here(1, 14, Curves(), searcher=searcher)
    first = [whole.trials[number] for number in whole.ended[:8]]
    running = whole.trials[8]
    begun = Trial(8, running.parameters, Status.RUNNING, running.after)
    trainer = Curves()
    again = search_here(1, 14, trainer, searcher=searcher, before=[*first, begun])
    assert [one.parameters for one in again.trials.values()] == [one.parameters for one in whole.trials.values()]
    assert again.ended == whole.ended
    assert {number for number, _ in trainer.trained} == set(range(8, 14))


ASSERT = "rank 2 failed: AcceleratorError: CUDA error: device-side assert triggered in net.py, line 9"


class FailingDevices(Curves):
    """Trials that fail with the reason that `find_reason` gives for the block and its count of trials, if any."""

    def __init__(self, find_reason):
        super().__init__(epochs=2)
        self.find_reason = find_reason
        self.blocks = []

    async def train(self, group, assignment, link):
        block = (group.peers[0] + 1) // 2
        if link is not None:
            self.blocks.append(block)
            if reason := self.find_reason(block, self.blocks.count(block)):
                return TrialOutcome(Status.FAILED, reason=reason), None
        return await super().train(group, assignment, link)


def test_two_errors_of_a_device_in_a_row_retire_its_block():
    trainer = FailingDevices(lambda block, count: block == 1 and count > 1 and ASSERT)
    search = search_here(2, 12, trainer)
    assert trainer.blocks.count(1) == 3
    assert sum(trial.status is Status.DONE for trial in search.trials.values()) == 10


@pytest.mark.parametrize(
    "reasons",
    [
        ["OutOfMemoryError: CUDA out of memory"] * 3,
        ["AcceleratorError: CUDA error: out of memory"] * 3,
        [ASSERT, None, ASSERT],
        [ASSERT, "ValueError: no such layer", ASSERT],
    ],
)
def test_other_failures_retire_no_block(reasons):
    trainer = FailingDevices(lambda block, count: count <= 3 and reasons[count - 1])
    assert search_here(1, 5, trainer).trials[4].status is Status.DONE


@pytest.mark.parametrize("blocks", [1, 4])
def test_without_a_working_device_the_search_ends_as_after_lost_ranks(blocks):
    trainer = FailingDevices(lambda block, count: ASSERT)
    with pytest.raises(RanksLost, match=r"no block with a working device is left .*device-side assert"):
        search_here(blocks, 20, trainer)
    assert len(trainer.blocks) == 2 * blocks


def test_a_device_that_breaks_in_the_last_trials_needs_no_restart():
    search = search_here(1, 4, FailingDevices(lambda block, count: count > 2 and ASSERT))
    assert search.best.number in (0, 1)


def test_a_resumed_search_repeats_only_the_failure_of_a_full_disk() -> None:
    reasons = [f"out/best.pt: cannot write ({os.strerror(errno.ENOSPC)})", "its val_loss is not finite"]
    first = search_here(1, 2, Curves())
    before = [
        replace(trial.with_values(()).with_epochs(()), status=Status.FAILED, reason=reason)
        for trial, reason in zip(first.trials.values(), reasons, strict=True)
    ]
    search = search_here(1, 2, Curves(), before=before)
    assert [trial.status for trial in search.trials.values()] == [Status.DONE, Status.FAILED]
    assert search.trials[0].values == first.trials[0].values
