"""Searches with several objectives: their options, fronts, pruners and files."""

import csv
import math
import pickle
import shutil
from pathlib import Path

import pytest
import torch
from torch import nn

import nnlo
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.optimize import Limits, Search, Status, Trial
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.objective import FigureOfMerit, choose_objectives
from nnlo.optimize.plots import View
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.pruners.base import Curves
from nnlo.optimize.python.config import search_options
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space_file import as_space
from nnlo.text.yaml_reader import read_yaml
from tests.support.fronts import assert_weights_are_kept, front_of
from tests.support.search_plots import figure_of, lines_of

BOTH = FigureOfMerit("val_loss", "min", others=(FigureOfMerit("parameters", "min"),))
X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)


@pytest.fixture(autouse=True)
def no_plots(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda folder, view: [])


def call(function, trials=1, **options):
    return nnlo.search(function, {"x": (0.0, 1.0)}, trials=trials, hyper_opt="random", verbose=False, **options)


def numbers(result):
    return [row["trial"] for row in result.best_trials]


@pytest.mark.parametrize("text", ['["val_acc,max", parameters]', "[val_acc,max, parameters,min]", "val_acc,parameters"])
def test_objectives_in_yaml(text):
    Path("options.yaml").write_text(f"objectives: {text}")
    options = search_options().checked(read_yaml(Path("options.yaml"))[0])
    assert list(map(str, choose_objectives(options, "", FigureOfMerit.of).all)) == ["val_acc,max", "parameters,min"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"objectives": ["loss", "loss,min"]}, "has loss twice"),
        ({"objectives": ["loss", "size"]}, "give 'size,min' or 'size,max'"),
        ({"objectives": ["loss", "acc"], "figure_of_merit": "loss"}, "takes the place of"),
        ({"objectives": ["a", "b"], "direction": "minimize"}, "give as many of each"),
        ({"objectives": ["a", "b,max"], "direction": ["min", "min"]}, "contradicts objectives"),
        ({"direction": []}, "give as many of each"),
    ],
)
def test_wrong_objectives_are_refused(options, message):
    with pytest.raises(OptionsError, match=message):
        call(lambda trial: (0, 0), **options)


def test_the_front_keeps_ties_and_leaves_out_what_is_not_finite_or_incomplete():
    returned = [(5, 9), (5, 4), [1, 1], torch.ones(2), (9, math.nan), (9, 0, 0), 9, (2, 4)]
    result = call(lambda trial: returned[trial.number], 8, direction=["maximize", "minimize"], checkpoint="base")
    assert (numbers(result), result.best_value, result.best_params["x"]) == ([1, 2, 3], 5, result.trials[1]["x"])
    assert result.trials[4]["reason"] == "its value_1 is not finite"
    assert all(row["reason"].endswith("give a number for each of value_0, value_1") for row in result.trials[5:7])
    rows = csv.DictReader(Path("base/results.csv").read_text().splitlines())
    assert {row["trial"]: float(row["value_1"]) for row in rows if row["pareto"] == "True"} == {"1": 4, "2": 1, "3": 1}


def test_a_tuple_needs_a_list_of_directions():
    with pytest.raises(TrainingError, match="give a list as direction="):
        call(lambda trial: (1, 2))


def test_the_target_is_for_the_first_objective_of_a_trial_with_finite_values():
    returned = [(5, 0), (0, math.inf), (1, 7), (0, 0)]
    result = call(lambda trial: returned[trial.number], 4, direction=["min", "min"], target_objective=1)
    assert numbers(result) == [2, 0]


@pytest.mark.parametrize(
    ("names", "reports"),
    [
        (["loss", "acc"], [(2, 9), (1, 3), (0, math.nan)]),
        (["parameters", "loss"], [(7, 2), (7, 1), (7, 3)]),
        (["seconds", "loss"], [(1, 2), (2, 1), (3, 3)]),
    ],
)
def test_all_values_are_from_the_best_epoch(names, reports):
    def objective(trial):
        for values in reports:
            trial.report(values)

    [row] = call(objective, objectives=names, rank_by="best").best_trials
    assert tuple(row[name] for name in names) == reports[1]


def test_the_seconds_of_a_function_are_measured(monkeypatch):
    monkeypatch.setattr("nnlo.optimize.function.trainer.running_time", lambda: 10.0)
    monkeypatch.setattr("nnlo.optimize.function.reports.running_time", lambda: 13.0)
    [row] = call(lambda trial: 1, objectives=["loss", "seconds"]).best_trials
    assert (row["loss"], row["seconds"]) == (1, 3)


@pytest.mark.parametrize("changed", [["loss"], ["acc", "loss"], ["loss", "acc,min"]])
def test_other_objectives_do_not_resume(changed):
    call(lambda trial: (0, 0), objectives=["loss", "acc"], checkpoint="base")
    with pytest.raises(OptionsError, match=r"search: objectives is [^;]* \(was \['loss,min', 'acc,max'\]\)$"):
        call(lambda trial: (0, 0), objectives=changed, checkpoint="base", opt_restore=True)


def test_a_list_of_one_objective_is_a_figure_of_merit():
    call(lambda trial: 1, objectives=["loss"], checkpoint="base")
    result = call(lambda trial: 1, 2, figure_of_merit="loss", checkpoint="base", opt_restore=True)
    assert numbers(result) == [0]
    assert sorted(path.name for path in Path("base").iterdir()) == ["results.csv", "trials.jsonl"]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [('"format": 4', '"format": 5', "another version"), ("[2.0]", "[2.0, 3.0]", "line 3: not a trial")],
)
def test_a_journal_that_does_not_fit_is_refused(old, new, message):
    call(lambda trial: (1, 2), direction=["min", "min"], checkpoint="base")
    path = Path("base/trials.jsonl")
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(DataError, match=message):
        read_trial_journal(path.parent)


#: Trials 0, 4 and 7 are the front, although 7 is the worst in the first objective. Trial 6 is on the last front.
RUNG = [(0, 6), (1, 7), (2, 8), (4, 4), (3, 3), (5, 5), (8, 9), (9, 0), (math.nan, math.nan)]


@pytest.mark.parametrize("name", ["asha:reduction=3", "hyperband"])
def test_the_front_of_a_rung_is_promoted(name):
    pruner = pruner_of(name, 9, 9)
    curves = Curves(2)
    for number, costs in enumerate(RUNG):
        curves.record_all(number, 1, [costs])
        pruner.next_leg({}, curves, ())
    assert [number for number in curves if pruner.next_leg({number: 1}, curves, ())] == [0, 4, 7]


@pytest.mark.parametrize(
    ("name", "kept"), [("asha:reduction=3", [0, 4, 7]), ("hyperband", [0, 4, 7]), ("median", [0, 1, 3, 4, 7])]
)
def test_trials_on_late_fronts_are_stopped(name, kept):
    pruner = pruner_of(name, 9, 9, can_pause=False)
    curves = Curves(2)
    for number, costs in enumerate(RUNG):
        curves.record_all(number, 1, [costs])
    assert [number for number in curves if not pruner.stops(number, curves)] == kept


@pytest.mark.parametrize(("seconds", "finalists"), [(math.inf, [0, 4, 7]), (0, [0])])
def test_the_paused_front_is_finished_side_by_side_unless_time_is_up(seconds, finalists):
    searcher = SEARCHERS["random"](as_space({"x": (0.0, 1.0)}), 0, 10)
    search = Search(searcher, pruner_of("asha:reduction=20", 2, 10), BOTH, lambda: 0, limits=Limits(seconds=seconds))
    trials = [Trial(n, {}, Status.RESTING).with_epochs([costs]).with_values(costs) for n, costs in enumerate(RUNG)]
    search.go_on([*trials, Trial(9, {}, Status.DONE).with_epochs([(9, 9)] * 2).with_values((9, 9))])
    assert [work.number for work in map(search.next_work, range(5)) if work] == finalists
    assert search.question()[1][0].costs == (9, 9)


def test_a_pruned_trial_does_not_look_fast_to_the_searcher():
    searcher = SEARCHERS["random"](as_space({"x": (0.0, 1.0)}), 0, 10)
    objective = choose_objectives({"objectives": ["acc", "seconds"]}, "", FigureOfMerit.of)
    search = Search(searcher, pruner_of("asha", 8, 10), objective, lambda: 0)
    search.go_on([Trial(0, {}, Status.PRUNED).with_epochs([(0.1, 1), (0.5, 3)]).with_values((0.5, 3))])
    assert search.question()[1][0].costs == (-0.5, 12)


@pytest.mark.parametrize(("others", "panels"), [("b", 1), ("bc", 3)])
def test_the_plot_shows_the_whole_front_for_each_pair(others, panels):
    objective = FigureOfMerit("a", "min", others=tuple(FigureOfMerit(name, "min") for name in others))
    values = [(*costs, 1)[: len(objective.all)] for costs in [*RUNG, (1000, -2)]]
    trials = [Trial(number, {}, Status.DONE).with_values(one) for number, one in enumerate(values)]
    figure = figure_of("pareto.png", View(trials, [], {}, objective, "search"))
    assert len(figure.axes) == panels
    assert [y for _, y in lines_of(figure.axes[0])["Pareto front (4)"]] == pytest.approx([0, 0.003, 0.009, 1])


def build(width):
    return nn.Sequential(nn.LazyLinear(width), nn.Linear(width, 1).requires_grad_(False))


def train(**options):
    """Of these three trials, the last dominates the second."""
    points = [{"width": 1, "lr": 1e-4}, {"width": 8, "lr": 0.03}, {"width": 8, "lr": 0.1}]
    options = {"points_to_evaluate": points, "objectives": ["val_loss", "parameters"], "epochs": 2, **options}
    options |= {"trials": 3, "hyper_opt": "random", "loss": "mse", "optimizer": "sgd", "batch": 8, "verbose": False}
    return nnlo.search(build, {"width": (1, 8), "lr": (1e-4, 0.1)}, (X, Y), (X, Y), **options)


def assert_models_have_their_values(result):
    for row in result.best_trials:
        model = result.load_model(row)
        assert row["parameters"] == 6 * row["width"] + 1
        assert nn.functional.mse_loss(model(X), Y).item() == pytest.approx(row["val_loss"], rel=1e-4)


@pytest.mark.slow
def test_a_search_without_a_folder_has_the_models_of_its_front():
    result = train(pruner="asha", rank_by="best")
    state = torch.get_rng_state()
    assert numbers(result) == [2, 0]
    assert_models_have_their_values(result)
    assert torch.equal(state, torch.get_rng_state())
    assert pickle.loads(pickle.dumps(result)).best_trials == result.best_trials
    with pytest.raises(OptionsError, match=r"choose one of \[2, 0\]"):
        result.load_model(1)


@pytest.mark.slow
def test_folds_average_each_objective():
    result = train(n_fold=2, objectives=["parameters", "val_loss", "seconds"], epochs=1)
    alone = train(n_fold=2, objectives=["val_loss"], epochs=1)
    assert [row["val_loss"] for row in result.trials] == [row["value"] for row in alone.trials]
    assert [row["value"] for row in result.trials] == [7, 49, 49]
    costs = {row["trial"]: (row["parameters"], row["val_loss"], row["seconds"]) for row in result.trials}
    assert numbers(result) == front_of(costs)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["write_weights", "on_trial_ended"])
def test_a_kill_at_the_end_of_a_trial_costs_the_front_no_weights(step, monkeypatch):
    original = getattr(SearchFiles, step)

    def copy_folder_first(files, search, trial, *weights):
        if trial.number == 2 and not Path("killed").exists():
            shutil.copytree("base", "killed", ignore=shutil.ignore_patterns("*.lock"))
        original(files, search, trial, *weights)

    monkeypatch.setattr(SearchFiles, step, copy_folder_first)
    train(checkpoint="base")
    assert_weights_are_kept("base", [2, 0])
    assert Path("killed/pareto/trial-0001.pt").exists()
    Path("killed/best_weights.json").unlink()
    result = train(checkpoint="killed", opt_restore=True)
    assert result.best_model is not None
    assert_weights_are_kept("killed", [2, 0])
    assert_models_have_their_values(result)


@pytest.mark.slow
def test_the_size_of_a_keras_model_is_what_keras_counts():
    keras = pytest.importorskip("keras")

    def build_keras(width):
        layers = keras.layers
        model = keras.Sequential(
            [layers.Dense(width), layers.BatchNormalization(), layers.Dropout(0.1), layers.Dense(1)]
        )
        model.compile("sgd", "mse", metrics=["mae"])
        return model

    result = nnlo.search(build_keras, {"width": [3]}, (X, Y), objectives=["parameters", "loss"], epochs=1)
    assert result.best_value == result.best_model.count_params() == 31
