"""Starting and resuming a search: invalid settings, reports, and output files."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from shlex import quote
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from nnlo.drivers.OptimizationDriver import print_summary
from nnlo.errors import DataError, OptionsError
from nnlo.optimize import optimize
from nnlo.optimize.files import SearchFiles, trial_folder
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.protocol import TrialAssignment, TrialOutcome, pack_weights
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space_file import parse_space
from nnlo.optimize.trial import Status, Trial
from nnlo.topology import Blocks
from tests.support.disks import small_files

SPACE: dict[str, Any] = {"lr": {"low": 0.1, "high": 1.0}, "optimizer": ["sgd", "adam"]}


def plan(folder: Path | None, space: dict[str, Any] = SPACE, pruner: str = "none", **options: Any) -> SearchPlan:
    searcher = SEARCHERS["random"](parse_space(space), 0, 6)
    files = SearchFiles(folder, "search", lambda trial, _: f"train {trial.number}") if folder else None
    return SearchPlan(
        searcher, pruner_of(pruner, 4, 6), FigureOfMerit.of("loss"), folder=folder, files=files, **options
    )


def began(made: SearchPlan, clock: Callable[[], float] = lambda: 0.0) -> Search:
    return made.create_search(clock)[0]


def work_on(search: Search, figure: float | None) -> int:
    """Have the next trial done, with that figure, or fail."""
    search.propose(search.question()[0], len(search.ended), search.searcher.ask(*search.question()))
    work = search.next_work(1)
    assert work is not None
    if figure is None:
        search.end(work.number, TrialOutcome(Status.FAILED, reason="on purpose"))
    else:
        search.epoch(work.number, 1, work.until, figure)
        search.end(work.number, TrialOutcome(Status.DONE))
    return work.number


def test_a_search_resumes_where_it_stopped(tmp_path: Path) -> None:
    first = began(plan(tmp_path))
    for figure in (0.5, None, 0.25):
        work_on(first, figure)
    first.propose(3, 3, first.searcher.ask(*first.question()))
    running = first.next_work(2)
    first.close()
    again = began(plan(tmp_path, restore=True), lambda: 1.0)
    assert [again.trials[number] for number in range(3)] == [first.trials[number] for number in range(3)]
    assert again.ended == [0, 1, 2]
    assert again.next_work(1) == running, "what was running is done first"
    assert again.best and (again.best.number, again.best.figure) == (2, 0.25)
    assert again.question() == first.question()


def job(folder: Path) -> tuple[Search, list[int | None]]:
    """The next job of a search, and what its two blocks begin with."""
    search = began(plan(folder, restore=True))
    return search, [begins(search, block) for block in (1, 2)]


def begins(search: Search, block: int) -> int | None:
    if search.wanted is not None:
        search.propose(search.wanted, len(search.ended), search.searcher.ask(*search.question()))
    work = search.next_work(block)
    return work.number if work else None


def test_a_trial_that_kills_the_job_fails_and_what_ran_beside_it_does_not(tmp_path: Path) -> None:
    """Trial 1 ends each job in which it runs; from the third on, the suspects run one after the other."""
    for _ in range(2):
        search, running = job(tmp_path)
        assert running == [0, 1]
        search.close()
    search, running = job(tmp_path)
    assert running == [0, 2]
    search.epoch(0, 1, 4, 0.5)
    search.end(0, TrialOutcome(Status.DONE))
    assert begins(search, 1) == 1
    search.close()
    search, running = job(tmp_path)
    assert search.trials[1].status is Status.FAILED and search.ended == [0, 1]
    assert search.trials[1].reason == "the job died 3 times while it trained"
    assert running == [2, 3]


@pytest.mark.parametrize("sign", ["its time is over", "the watchdog has reported a stall"])
def test_a_trial_that_hung_fails_at_once_and_the_others_are_not_suspected(sign: str, tmp_path: Path) -> None:
    now = 0.0
    search = began(plan(tmp_path, limits=Limits(trial_seconds=60)), lambda: now)
    begins(search, 1)
    now = 30.0
    begins(search, 2)
    if sign == "its time is over":
        now = 61.0
    else:
        (tmp_path / "trial-0000").mkdir()
        (tmp_path / "trial-0000" / "status.json").write_text('{"cause": "stall"}')
    search.mark_overdue()
    search.close()
    search = began(plan(tmp_path, limits=Limits(trial_seconds=60), restore=True))
    assert [begins(search, block) for block in (1, 2)] == [1, 2]
    assert (search.trials[0].status, search.trials[1].deaths) == (Status.FAILED, 0)
    search.close()


def test_jobs_that_stop_in_time_or_get_further_do_not_count(tmp_path: Path) -> None:
    for epoch in range(1, 7):
        search, running = job(tmp_path)
        assert running == [0, 1]
        if epoch % 2:
            search.epoch(0, epoch, 9, 0.5)
        else:
            search.advances(0)
        search.left(1, "SIGTERM")
        search.close()
    assert (search.trials[0].deaths, search.trials[1].deaths) == (1, 0)


def test_it_knows_what_blocks_did_before(tmp_path: Path) -> None:
    """Trial 0 rests while trial 1 is trained on another block, which then goes on with it."""
    now = 0.0
    search = began(plan(tmp_path, pruner="asha:reduction=2"), lambda: now)
    for number, block in enumerate((1, 2)):
        search.propose(number, 0, {"lr": 0.5, "optimizer": "sgd"})
        search.next_work(block)
        now += 2
        search.epoch(number, 1, 1, 0.5 + number)
        search.end(number, TrialOutcome(Status.RESTING))
    assert search.next_work(2) == TrialAssignment(0, {"lr": 0.5, "optimizer": "sgd"}, 2, 1)
    now = 7.0
    search.end(0, TrialOutcome(Status.FAILED, reason="on purpose"))
    search.close()
    again = began(plan(tmp_path, pruner="asha:reduction=2", restore=True))
    assert again.clock() == 7.0
    assert again.stretches == search.stretches
    assert [(one.block, one.trial, one.began, one.ended) for one in again.stretches] == [
        (1, 0, 0.0, 2.0), (2, 1, 2.0, 4.0), (2, 0, 4.0, 7.0),
    ]  # fmt: skip


def test_where_there_is_none_it_begins(tmp_path: Path) -> None:
    assert not began(plan(tmp_path / "new", restore=True)).trials


def test_another_search_is_not_overwritten(tmp_path: Path) -> None:
    search = began(plan(tmp_path))
    work_on(search, 0.5)
    search.close()
    trial_folder(tmp_path, 0).mkdir()
    (tmp_path / "trial-notes").mkdir()
    (tmp_path / "best_weights.pt").touch()
    with pytest.raises(OptionsError, match=r"trials.jsonl: there is a search: give --opt-restore .*or --overwrite"):
        began(plan(tmp_path))
    search = began(plan(tmp_path, overwrite=True))
    search.close()
    assert not search.trials
    earlier = ("trials.jsonl.earlier", "best_weights.pt.earlier")
    assert {path.name for path in tmp_path.iterdir()} == {"trials.jsonl", "trial-notes", *earlier}


@pytest.mark.parametrize(
    ("space", "settings", "said"),
    [
        ({**SPACE, "lr": {"low": 0.2, "high": 1.0}}, {}, r"lr: low is 0.2 \(was 0.1\)"),
        ({"lr": SPACE["lr"]}, {}, "optimizer is gone"),
        (SPACE, {"training": {"epochs": 3, "lr": 0.1}}, r"epochs is 3 \(was 2\); lr is 0.1 \(was None\)"),
    ],
)
def test_a_search_of_something_else_is_refused(
    space: dict[str, Any], settings: dict[str, Any], said: str, tmp_path: Path
) -> None:
    work_on(began(plan(tmp_path, settings={"training": {"epochs": 2}} if settings else {})), 0.5)
    with pytest.raises(OptionsError, match=f"--opt-restore: .*is of another search: {said}"):
        began(plan(tmp_path, space, restore=True, settings=settings))


def test_the_checkpoint_of_a_first_trial_is_work_to_keep(tmp_path: Path) -> None:
    search = began(plan(tmp_path))
    search.propose(0, 0, search.searcher.ask(*search.question()))
    search.next_work(1)
    search.close()
    checkpoint = trial_folder(tmp_path, 0) / "fold-0" / "000001"
    checkpoint.mkdir(parents=True)
    (checkpoint / "manifest.json").touch()
    with pytest.raises(OptionsError, match="there is a search"):
        began(plan(tmp_path))
    (checkpoint / "manifest.json").unlink()
    began(plan(tmp_path)).close()
    assert not trial_folder(tmp_path, 0).exists()


def test_paused_trials_need_a_folder(tmp_path: Path) -> None:
    with pytest.raises(OptionsError, match="need a folder"):
        plan(None, pruner="asha:reduction=2").checkpoint_folder(False)
    assert plan(tmp_path, pruner="asha:reduction=2").checkpoint_folder(False) == tmp_path
    assert plan(tmp_path).checkpoint_folder(False) is None


def test_a_program_cannot_prune_folds_either() -> None:
    comm = SimpleNamespace(size=5)
    with pytest.raises(OptionsError, match="--pruner asha follows one training per trial: drop it, or --n-fold"):
        optimize(comm, pytest.fail, {"x": [1, 2]}, pruner="asha", folds=2)


def test_files_are_there_at_any_time(tmp_path: Path) -> None:
    made = plan(tmp_path)
    search, watcher = made.create_search(lambda: 0.0)
    module = torch.nn.Linear(2, 1)
    number = work_on(search, 0.5)
    trial_folder(tmp_path, number).mkdir()
    watcher.on_weights(search.trials[number], pack_weights(module))
    watcher.on_trial_end(search.trials[number])
    assert not trial_folder(tmp_path, number).exists()
    assert (tmp_path / "results.csv").read_text().count("\n") == 2
    kept = load_file(tmp_path / "best_weights.safetensors")
    plain = torch.load(tmp_path / "best_weights.pt", weights_only=True)
    assert all(torch.equal(kept[name], value) and torch.equal(plain[name], value) for name, value in kept.items())
    assert torch.equal(kept["weight"], module.weight)
    watcher.on_search_end()
    assert (tmp_path / "best_command.sh").read_text() == f"cd {quote(os.getcwd())}\ntrain 0\n"


def test_another_program_receives_each_trial_that_has_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of a search that goes on too, and those that rested and were not worth going on with."""
    told: list[tuple[int, Status]] = []
    noted = lambda self, folder: lambda trial: told.append((trial.number, trial.status))  # noqa: E731
    monkeypatch.setattr(SEARCHERS["random"], "journal", noted)
    search, watcher = plan(tmp_path, pruner="asha:reduction=2").create_search(lambda: 0.0)
    for figure in (0.5, None):
        work_on(search, figure)
        watcher.on_progress()
    search.propose(2, 2, search.searcher.ask(*search.question()))
    work = search.next_work(1)
    assert work is not None and search.epoch(2, 1, work.until, 0.9)
    search.end(2, TrialOutcome(Status.RESTING))
    search.finish()
    watcher.on_search_end()
    assert told == [(0, Status.DONE), (1, Status.FAILED), (2, Status.PRUNED)]
    search.close()
    plan(tmp_path, pruner="asha:reduction=2", restore=True).create_search(lambda: 0.0)[1].on_progress()
    assert told[3:] == told[:3]


@pytest.mark.parametrize(("ranks", "size", "blocks"), [(7, 3, 2), (3, 2, 1), (4, 1, 3), (129, 2, 64)])
def test_ranks_divide_into_blocks(ranks: int, size: int, blocks: int) -> None:
    plan = Blocks.of(ranks, size)
    assert plan.count == blocks
    found = [plan.block(rank) for rank in range(ranks)]
    assert found == [0, *(block for block in range(1, blocks + 1) for _ in range(size))]
    assert [found.index(block) for block in range(1, blocks + 1)] == [
        plan.head(block) for block in range(1, blocks + 1)
    ]


@pytest.mark.parametrize(
    ("ranks", "size", "said"),
    [
        (6, 3, "6 ranks are not a dispatcher and blocks of 3: start 4 or 7"),
        (1, 2, "1 rank is not a dispatcher and blocks of 2: start 3 or 5"),
        (2, 2, "2 ranks are not a dispatcher and blocks of 2: start 3 or 5"),
        (7, 0, "--block-size must be at least 1"),
    ],
)
def test_ranks_that_do_not_divide(ranks: int, size: int, said: str) -> None:
    with pytest.raises(OptionsError, match=said):
        Blocks.of(ranks, size)


@pytest.mark.slow
def test_weights_of_a_trial_that_is_no_longer_the_best_do_not_stay(tmp_path: Path) -> None:
    """None was trained to its end, and the best after the first epoch went on and got worse."""
    search = began(plan(None, pruner="asha"))
    first = Trial(0, {"lr": 0.5, "optimizer": "sgd"}, Status.RESTING, figure=0.25, figures=(0.25,))
    search.trials = {0: first}
    files = SearchFiles(tmp_path, "search")
    files.write_weights(search, first, pack_weights(nn.Linear(2, 2)))
    files.finish(search)
    assert set(files.best_weights.files) <= set(files.paths)
    search.trials = {
        0: replace(first, figure=0.75, figures=(0.25, 0.75)),
        1: Trial(1, {"lr": 0.25, "optimizer": "sgd"}, Status.PRUNED, figure=0.5, figures=(0.5,)),
    }
    files.paths = []
    files.finish(search)
    assert not any(path.exists() or path in files.paths for path in files.best_weights.files)


@pytest.mark.slow
def test_weights_that_could_not_be_written_are_not_those_of_an_earlier_best(tmp_path: Path) -> None:
    """The second trial is better, but the disk is full; or the job dies before its weights are there."""
    for lost in (False, True):
        files, search = SearchFiles(tmp_path, "search"), began(plan(None))
        first, second = (Trial(n, {"lr": 0.5, "optimizer": "sgd"}, Status.DONE, figure=0.5 - n / 4) for n in (0, 1))
        search.trials = {0: first}
        files.write_weights(search, first, pack_weights(nn.Linear(2, 2)))
        search.trials = {0: first, 1: second}
        with small_files(10):
            if not lost:
                files.write_weights(search, second, pack_weights(nn.Linear(2, 2)))
            files.on_trial_ended(search, second)
        files.finish(search)
        assert (files.write_error is None) == lost
        assert not any(path.exists() for path in files.best_weights.paths)


@pytest.mark.slow
def test_a_search_that_lacks_files_ends_with_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    made = plan(tmp_path)
    search = began(made)
    with small_files(10):
        work_on(search, 0.5)
        assert made.files is not None
        made.files.finish(search)
        with pytest.raises(DataError, match=r"trials\.jsonl, \S+results\.csv, \S+best_command.* \(File too large\)"):
            print_summary(search, made.files)
    assert capsys.readouterr().out.startswith("best of 1 trial: #0, loss 0.5 (")
    search.close()
    made.files.finish(search)
    print_summary(search, made.files)


def long_search(folder, trials, clock):
    searcher = SEARCHERS["random"](parse_space(SPACE), 0, trials)
    made = SearchPlan(
        searcher, pruner_of("none", 1, trials), FigureOfMerit.of("loss"), files=SearchFiles(folder, "s"), verbose=True
    )
    return made.create_search(clock)


def test_ten_times_the_trials_take_ten_times_the_work(tmp_path, monkeypatch):
    """Every look at a trial's result, for the table, the best trial or the searcher, asks for its cost."""
    looks = []
    cost = FigureOfMerit.cost
    monkeypatch.setattr(FigureOfMerit, "cost", lambda merit, value: looks.append(value) or cost(merit, value))
    monkeypatch.setattr("nnlo.optimize.files.SHORT_TABLE", 1)
    totals = []
    for trials in (50, 500):
        now = [0.0]
        search, reports = long_search(tmp_path, trials, lambda now=now: now[0])
        looks.clear()
        for number in range(trials):
            now[0] += 0.02
            reports.on_trial_end(search.trials[work_on(search, abs(number - 20))])
            reports.on_progress()
        totals.append(len(looks))
        assert search.best.number == 20
    assert totals[1] < 13 * totals[0]


def test_a_long_table_catches_up_without_another_result(tmp_path, monkeypatch):
    monkeypatch.setattr("nnlo.optimize.files.SHORT_TABLE", 1)
    now = [0.0]
    search, reports = long_search(tmp_path, 3, lambda: now[0])
    for figure in (1.0, 2.0):
        reports.on_trial_end(search.trials[work_on(search, figure)])
    assert (tmp_path / "results.csv").read_text().count("\n") == 2
    now[0] = 1.0
    reports.on_progress()
    assert (tmp_path / "results.csv").read_text().count("\n") == 3
