"""What `nnlo.search` decides, prints and returns in one process, also if it ends early."""

from __future__ import annotations

import csv
import functools
import json
import math
from pathlib import Path

import numpy as np
import pytest

import nnlo
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.pruners import pruner_of
from tests.support.search_calls import OVERFITTING, TRAIN, VAL, build, check_best_model, column

search = functools.partial(nnlo.search, hyper_opt="grid", verbose=False)


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])  # plots take seconds


@pytest.fixture
def warnings(monkeypatch):
    texts = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: texts.append(text % values))
    return texts


def test_the_metrics_are_those_of_the_epoch_that_counts():
    result = search(build, {"width": 32}, TRAIN, VAL, rank_by="best", checkpoint="base", **OVERFITTING)
    accuracy = (result.best_model(VAL[0]).argmax(1) == VAL[1]).float().mean().item()
    (trial,) = read_trial_journal(Path("base")).trials
    (row,) = csv.DictReader(Path("base/results.csv").read_text().splitlines())
    assert trial.metrics["val_loss"] == result.best_value < trial.figures[-1]
    assert result.trials[0]["val_acc"] == trial.metrics["val_acc"] == float(row["val_acc"]) == pytest.approx(accuracy)


def test_the_metrics_of_folds_are_averaged_like_the_figure_of_merit():
    run = functools.partial(search, build, {"width": 4}, TRAIN, n_fold=2, epochs=2)
    assert column(run(), "val_acc") == [run(figure_of_merit="val_acc").best_value]


def test_a_finalist_is_what_an_unpruned_trial_is_and_a_better_pruned_trial_is_named(warnings):
    result = search(build, {"width": [32, 64]}, TRAIN, VAL, pruner="asha", **OVERFITTING)
    assert result.best_value == search(build, result.best_params, TRAIN, VAL, **OVERFITTING).best_value
    check_best_model(result)
    pruned = column(result, "status").index("pruned")
    assert len(warnings) == 1 and warnings[0].startswith(f"trial {pruned} was cut short after 1 epoch with val_loss")


def test_the_best_pruned_function_runs_again_if_none_is_complete(capsys):
    def objective(trial):
        for epoch in range(1, 4):
            trial.report(trial.params["x"] / epoch)
        assert trial.number > 0, "on purpose"

    result = search(objective, {"x": [1, 9, 6]}, pruner="asha", direction="minimize", verbose=True)
    assert column(result, "status") == ["failed", "pruned", "done"] and result.best_value == 2
    shown = capsys.readouterr().err
    assert "trial 1 pruned after 1 epoch: value 9 (x=9)\n" in shown
    assert "trial 2 done after 3 epochs: value 2 (x=6)\n" in shown
    assert "running 0  pruned 1  failed 1" in shown.splitlines()[-2]


def test_asha_stops_the_functions_that_optuna_stops():
    optuna = pytest.importorskip("optuna")
    curves = np.random.default_rng(0).random((30, 10)).tolist()

    def for_optuna(trial):
        for epoch, value in enumerate(curves[trial.number], 1):
            trial.report(value, epoch)
            if trial.should_prune():
                raise optuna.TrialPruned
        return value

    def objective(trial):
        for value in curves[trial.number]:
            trial.report(value)

    study = optuna.create_study(pruner=optuna.pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=2))
    study.optimize(for_optuna, n_trials=30)
    result = search(objective, {"x": list(range(30))}, trials=30, pruner="asha:reduction=2", direction="minimize")
    assert column(result, "epochs") == [trial.last_step for trial in study.trials]


def test_hyperband_compares_functions_within_their_brackets():
    def objective(trial):
        for _ in range(9):
            trial.report(trial.number)

    result = search(objective, {"x": list(range(17))}, trials=17, pruner="hyperband", epochs=9, direction="minimize")
    assert column(result, "epochs") == [9, *[1] * 8, 9, *[3] * 4, 9, 9, 9]


def test_hyperband_needs_the_length_of_a_function():
    with pytest.raises(OptionsError, match="give that number as epochs="):
        pruner_of("hyperband", None, 10, can_pause=False)


def test_a_returned_value_reaches_the_target():
    result = search(lambda trial: trial.params["x"], {"x": [3, 1, 0]}, target_objective=2, direction="minimize")
    assert column(result, "value") == [3, 1]


def test_ctrl_c_keeps_the_finished_trials():
    def build_until_interrupted(width):
        if width == 8:
            raise KeyboardInterrupt
        return build(width)

    with pytest.raises(KeyboardInterrupt) as caught:
        search(build_until_interrupted, {"width": [4, 8, 16]}, TRAIN, VAL, epochs=1)
    assert column(caught.value.result, "status") == ["done", "running"]
    check_best_model(caught.value.result)


def test_ctrl_c_before_any_trial_is_complete_gives_the_model_of_a_pause():
    class Interrupt(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            if epoch == 4:
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as caught:
        search(build, {"width": 4}, TRAIN, VAL, pruner="asha", callbacks=[Interrupt()])
    check_best_model(caught.value.result)


def test_a_table_that_cannot_be_written_loses_no_trial():
    Path("base/results.csv/other").mkdir(parents=True)
    with pytest.raises(DataError, match=r"results\.csv") as caught:
        search(build, {"width": 4}, TRAIN, VAL, epochs=1, checkpoint="base")
    check_best_model(caught.value.result)


def test_a_search_without_any_value_has_the_reasons():
    with pytest.raises(TrainingError) as caught:
        search(lambda trial: 1 / trial.params["x"], {"x": 0}, direction="minimize")
    result = caught.value.result
    assert not result.best_params and math.isnan(result.best_value) and "ZeroDivision" in result.trials[0]["reason"]


def test_a_resumed_search_says_that_its_time_is_used_up(warnings):
    options = {"direction": "minimize", "checkpoint": "base", "opt_restore": True, "hyper_opt": "random"}
    resume = functools.partial(search, lambda trial: trial.params["x"], {"x": (0.0, 1.0)}, **options)
    resume(trials=1)
    journal = Path("base/trials.jsonl")
    text = journal.read_text()
    journal.write_text(text + json.dumps(json.loads(text.splitlines()[-1]) | {"at": 4000}) + "\n")
    assert len(resume(trials=2, timeout="1h").trials) == 1
    assert len(resume(trials=2, timeout="2h").trials) == 2
    assert len(warnings) == 1 and "--timeout is used up" in warnings[0]
