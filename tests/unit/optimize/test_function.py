"""A search of a function, in one process."""

from __future__ import annotations

import os
import queue
import signal
import time
from contextlib import closing, suppress

import numpy as np
import pytest
import torch

import nnlo
from nnlo.errors import OptionsError, Preempted, TrainingError
from nnlo.optimize.function import trainer
from nnlo.optimize.journal import TrialJournal, read_trial_journal
from tests.support.loops import Alone, batches, classify, dataset, network, train, warnings_of_nnlo
from tests.support.manual_clock import replace_clock

POINTS = [{"x": x} for x in range(3)]


@pytest.fixture(autouse=True)
def work_in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])


def search(objective, **options):
    options = {"trials": 3, "hyper_opt": "random", "points_to_evaluate": POINTS, "verbose": False} | options
    return nnlo.search(objective, {"x": [0, 1, 2]}, **options)


def column(result, name):
    return [row[name] for row in result.trials]


@pytest.mark.parametrize("kind", [int, np.float32, torch.tensor, lambda x: np.array([x])])
@pytest.mark.parametrize(("direction", "best"), [(None, 0), ("minimize", 0), ("maximize", 2)])
def test_the_returned_number_counts(kind, direction, best):
    result = search(lambda trial: kind(trial.params["x"]), direction=direction)
    assert (result.best_params, result.best_value, result.best_folder) == ({"x": best}, best, None)
    assert os.listdir() == []


def test_all_figures_of_a_dict_are_kept():
    result = search(lambda trial: {"accuracy": trial.number, "size": 7}, figure_of_merit="accuracy")
    assert (result.best_value, column(result, "size")) == (2, [7, 7, 7])


@pytest.mark.parametrize(
    ("returned", "rank_by", "value"), [(None, None, 3), (None, "best", 1), (4, None, 4), (4, "best", 1)]
)
def test_reports_count_without_a_returned_value_or_by_the_best(returned, rank_by, value):
    def objective(trial):
        for step, reported in [(0, 2), (1, 1), (2, 3), (2, 0)]:
            trial.report(reported, step)
        return returned

    assert search(objective, rank_by=rank_by).best_value == value


def test_every_trial_starts_from_the_seed_of_the_script():
    torch.manual_seed(5)
    result = search(lambda trial: torch.rand(()))
    assert column(result, "value") == [torch.rand(()).item()] * 3


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def test_a_loop_after_a_pruned_one_equals_plain_torch(mode):
    def objective(trial):
        model = network()
        train(nnlo.init(mode=mode), model, batches(5), each_step=lambda batch: trial.report(trial.number == 1))
        return classify(model, dataset()[:])

    result = search(objective, pruner="median:min_trials=1")
    plain = network()
    train(Alone(), plain, batches(5))
    assert column(result, "status") == ["done", "pruned", "done"]
    assert result.trials[2]["value"] == pytest.approx(classify(plain, dataset()[:]).item(), abs=1e-6)


def test_a_function_for_optuna_runs_as_it_is():
    optuna = pytest.importorskip("optuna")

    def objective(trial):
        x = trial.suggest_int("x", 0, 2)
        trial.set_user_attr("twice", 2 * x)
        trial.report(x, 0)
        if trial.should_prune() or x == 0:
            raise optuna.TrialPruned
        return trial.suggest_categorical("x", [0, 1, 2]) + trial.suggest_float("x", 0, 2)

    result = search(objective)
    assert (column(result, "status"), result.best_value) == (["pruned", "done", "done"], 2)
    assert column(result, "twice") == [0, 2, 4]


def test_a_pruning_is_optunas_exception_too():
    optuna = pytest.importorskip("optuna")
    caught = []

    def objective(trial):
        try:
            trial.report(trial.number)
        except optuna.TrialPruned:
            caught.append(trial.number)
            raise

    search(objective, pruner="asha")
    assert caught == [1, 2]


def test_a_fold_that_does_not_finish_its_run_is_named(caplog):
    def objective(trial):
        run = nnlo.init()
        model = network(torch.nn.Dropout().eval())
        run.prepare(model, torch.optim.SGD(model.parameters()))
        next(run.epochs(2))
        return nnlo.init().num_workers

    search(objective)
    assert "call run.finish() after a break" in caplog.text
    assert "eval mode" not in caplog.text


def test_the_files_of_a_running_search_are_not_overwritten(tmp_path):
    result = search(lambda trial: len(os.listdir(trial.folder)), checkpoint=tmp_path)
    with (
        closing(TrialJournal.resume(read_trial_journal(tmp_path))),
        pytest.raises(OptionsError, match="another search"),
    ):
        search(lambda trial: 0, checkpoint=tmp_path, overwrite=True)
    assert result.best_folder.is_dir()


def test_reports_may_be_keywords_and_too_many_are_named(caplog):
    def objective(trial):
        for epoch in range(3):
            trial.report(loss=-epoch, size=7)

    result = search(objective, figure_of_merit="loss", pruner="asha", epochs=2)
    assert (result.best_value, column(result, "size")) == (-2, [7, 7, 7])
    assert "more reports than epochs=" in caplog.text


@pytest.mark.parametrize("by_choices", [False, True])
def test_a_value_outside_a_dependent_range_prunes_its_trial(by_choices, caplog):
    def objective(trial):
        wide = trial.suggest_int("wide", 1, 3)
        return (
            trial.suggest_categorical("thin", range(1, wide + 1)) if by_choices else trial.suggest_int("thin", 1, wide)
        )

    trials = nnlo.search(objective, {"wide": (1, 3), "thin": (1, 3)}, trials=9, hyper_opt="grid", verbose=False).trials
    assert sorted(trial["value"] for trial in trials if trial["status"] == "done") == [1, 1, 1, 2, 2, 3]
    assert ["depends on another" in trial["reason"] for trial in trials if trial["status"] == "pruned"] == [True] * 3
    assert not caplog.text


def test_a_suggestion_that_differs_from_the_space_is_named(caplog):
    options = {"trials": 1, "hyper_opt": "random", "verbose": False}
    nnlo.search(lambda trial: trial.suggest_loguniform("rate", 0.1, 1), {"rate": (0.1, 1.0)}, **options)
    assert "rate is drawn as the space says" in caplog.text
    with pytest.raises(TrainingError, match=r"write 'p': \(0.0, 1.0\)"):
        nnlo.search(lambda trial: trial.suggest_uniform("p", 0, 1), {"p": (0, 1)}, **options)


def test_an_error_after_a_lost_ctrl_c_ends_the_search():
    def objective(trial):
        if trial.number == 1:
            with suppress(KeyboardInterrupt):
                signal.raise_signal(signal.SIGINT)
            raise RuntimeError("DataLoader worker exited unexpectedly")
        return 7

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt) as caught:
        search(objective)
    assert signal.signal(signal.SIGINT, previous) is signal.default_int_handler
    assert caught.value.result.best_value == 7


def test_a_function_that_prunes_every_trial_ends():
    def objective(trial):
        trial.report(trial.number)
        raise nnlo.TrialPruned

    assert column(search(objective), "status") == ["pruned"] * 3


def test_the_best_trials_files_stay():
    def objective(trial):
        os.chdir(trial.folder)
        torch.save(trial.number, "number.pt")
        return abs(trial.number - 1)

    assert torch.load(search(objective).best_folder / "number.pt") == 1
    assert len(os.listdir()) == 1


def test_the_time_limit_interrupts_a_function_that_waits():
    def objective(trial):
        if trial.number == 1:
            trial.report(5)
        if trial.number < 2:
            clock.advance(1001)
        while trial.number < 2:
            with suppress(Exception):
                queue.Queue().get()
        return 1

    with replace_clock(trainer) as clock:
        result = search(objective, trial_timeout=1000)
    assert column(result, "status") == ["failed", "pruned", "done"]


def test_an_interrupted_trial_begins_again_with_an_empty_folder():
    calls = []

    def objective(trial):
        calls.append(trial.number)
        (trial.folder / "file").touch(exist_ok=False)
        trial.report(9)
        if calls == [0, 1]:
            signal.raise_signal(signal.SIGTERM)
            time.sleep(100)
        return trial.number

    with pytest.raises(Preempted) as caught:
        search(objective, checkpoint="search", opt_restore=True)
    assert caught.value.result.best_value == 0
    result = search(objective, checkpoint="search", opt_restore=True)
    assert (calls, column(result, "value"), column(result, "epochs")) == ([0, 1, 1, 2], [0, 1, 2], [1, 1, 1])


def draw(trial):
    return np.random.rand()


def test_numpy_gets_the_seed_itself_also_after_a_resume():
    search(draw, trials=1, seed=7, points_to_evaluate=None, checkpoint="search")
    with warnings_of_nnlo() as warnings:
        result = search(draw, trials=2, points_to_evaluate=None, checkpoint="search", opt_restore=True)
    assert column(result, "value") == [np.random.RandomState(7).rand()] * 2
    assert not [text for text in warnings if "NumPy" in text]


@pytest.mark.parametrize(
    ("objective", "options", "message"),
    [
        (lambda x=1: 0, {}, "no argument x.*train_data"),
        (lambda: 0, {}, "only a trial"),
        (lambda trial: 0, {"lr": 0.1}, "lr has no effect"),
        (lambda trial: 0, {"n_fold": 2}, "n_fold has no effect"),
        (lambda trial: 0, {"direction": "up"}, "'minimize' or 'maximize'"),
        (lambda trial: 0, {"figure_of_merit": "reward"}, "give direction="),
        (lambda trial: 0, {"figure_of_merit": "a,min", "direction": "maximize"}, "contradicts"),
    ],
)
def test_a_search_that_cannot_work_is_refused(objective, options, message):
    with pytest.raises(OptionsError, match=message):
        search(objective, **options)


@pytest.mark.parametrize(
    ("objective", "message"),
    [
        (lambda trial: None, "return a number"),
        (lambda config: config["x"], r"read trial.params\['x'\]"),
        (lambda trial: trial.suggest_int("x", -1, 7, step=4), r"\(-1, 7, 4\)"),
        (lambda trial: (1, 2), "give one number"),
        (lambda trial: float("nan"), "not finite"),
        (lambda trial: {"a": 1}, "figure_of_merit="),
        (lambda trial: trial.suggest_float("lr", 0.1, 1, log=True), r"write 'lr': \(0.1, 1.0, 'log'\) in the space"),
        (lambda trial: trial.suggest_int("x", 5, 9), r"write 'x': \(5, 9\)"),
        (lambda trial: nnlo.init(checkpoint="shared"), "within trial.folder"),
        (lambda trial: nnlo.fit(network(), batches(5), max_gpus=1), "give it to nnlo.search"),
        (lambda trial: search(lambda inner: 0), "within a trial"),
    ],
)
def test_a_trial_that_cannot_work_fails_with_the_fix(objective, message):
    with pytest.raises(TrainingError, match=message):
        search(objective)
