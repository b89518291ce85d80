"""A search fits its fixed options and its pruner to the searched values, and keeps the names of its space."""

from __future__ import annotations

import copy
import functools
import json
import pickle
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml

import nnlo
from nnlo.drivers import OptimizationDriver
from nnlo.errors import OptionsError
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.journal import read_trial_journal
from tests.support import search_calls
from tests.support.search_calls import TRAIN, VAL, column

search = functools.partial(nnlo.search, hyper_opt="grid", verbose=False)
EASGD = {"mode": "easgd"}
WORKERS = {"worker_optimizer": ["sgd", "adam"]}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build():
    torch.manual_seed(1)
    return search_calls.build(4)


def fit(**options):
    return nnlo.fit(build(), TRAIN, VAL, verbose=False, **options)["epochs"]


def plan_of_driver(space, flags, block_size=2):
    Path("space.json").write_text(json.dumps(space))
    parser = OptimizationDriver.command()
    options = parser.parse(f"--model mlp --search-space space.json --block-size {block_size} {flags}".split())
    config = SearchConfig(parser, options, SimpleNamespace(size=1 + block_size, rank=0))
    return config, config.build_plan(config.load_space())


# Fixed options.


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("space", "common", "fixed", "readers"),
    [
        ({"optimizer": ["sgd", "rmsprop"]}, {}, {"momentum": 0.9}, ["sgd", "rmsprop"]),
        ({"optimizer": ["sgd", "adam"]}, {}, {"momentum": 0.9}, ["sgd"]),
        ({"optimizer": ["sgd", "adam"]}, {}, {"optimizer_params": {"betas": (0.5, 0.6)}}, ["adam"]),
        ({"sync_every": [1, 2]}, {}, {"local_lr": 0.1}, [2]),
        ({"mode": ["downpour", "easgd"]}, {}, {"elastic_force": 0.3}, ["easgd"]),
        ({"synchronous": [False, True]}, {}, {"staleness": "inverse-plus-one"}, [False]),
        ({"compress": [None, "fp16"]}, {}, {"error_feedback": True}, ["fp16"]),
        (WORKERS, EASGD, {"momentum": 0.5}, ["sgd"]),
        (WORKERS, EASGD, {"elastic_lr": 0.5}, ["sgd"]),
        (WORKERS, EASGD, {"worker_optimizer_params": {"eps": 0.1}}, ["adam"]),
    ],
)
def test_a_fixed_option_applies_to_the_values_that_read_it(space, common, fixed, readers):
    common = {"epochs": 1, "batch": 10, **common}
    ((name, values),) = space.items()
    result = search(build, space, TRAIN, VAL, **common, **fixed)
    alone = [fit(**common, **{name: value}, **(fixed if value in readers else {})) for value in values]
    assert column(result, "value") == [epochs[-1]["val_loss"] for epochs in alone]


@pytest.mark.parametrize(
    ("space", "options", "said"),
    [
        ({"optimizer": ["adam", "adamw"]}, {"momentum": 0.9}, "`momentum` is read with none of the searched values"),
        ({"optimizer": ["sgd", "rmsprop"]}, {"optimizer_params": {"betas": (0.5, 0.6)}}, "no setting 'betas'"),
        ({"mode": ["downpour", "allreduce"]}, {"elastic_force": 0.3}, "`elastic_force` is read with none"),
        ({"sync_every": [1]}, {"local_lr": 0.1}, "^`local_lr` has no effect with sync_every=1"),
        ({"lr": [0.1, 0.2]}, {"momentum": 0.9}, "^optimizer 'adam' has no setting 'momentum'"),
        ({"worker_optimizer": ["adam", "adamw"]}, {**EASGD, "momentum": 0.5}, "no setting 'momentum'"),
        ({"a.b.c": [1, 2]}, {}, "'a.b.c' is not a valid parameter name"),
        ({"lr": [0.1]}, {"loss": "mse", "figure_of_merit": "val_acc"}, "to measure acc, add it to `metrics`"),
    ],
)
def test_what_no_searched_value_can_use_is_refused_before_any_trial(space, options, said):
    with pytest.raises(OptionsError, match=said):
        search(build, space, TRAIN, VAL, output="out", **options)
    assert not Path("out").exists()


def test_a_flag_that_only_the_default_mode_reads_gets_a_warning(monkeypatch):
    said = []
    monkeypatch.setattr("nnlo.optimize.training.space_checks.warn_once", said.append)
    plan_of_driver({"mode": ["easgd", "local"]}, "--staleness inverse --sync-every 2")
    assert said == ["--staleness is read with none of the searched values of mode: drop it"]


@pytest.mark.parametrize(
    ("name", "values", "flag", "mode"),
    [
        ("optimizer", ["adam", "sgd"], "momentum", ""),
        ("optimizer", ["adam", "sgd"], "momentum", "--mode easgd"),
        ("worker_optimizer", ["adam", "sgd"], "momentum", "--mode easgd"),
        ("sync_every", [1, 4], "local_lr", ""),
        ("mode", ["downpour", "easgd"], "elastic_force", ""),
    ],
)
def test_the_driver_gives_a_flag_to_the_trials_that_read_it(name, values, flag, mode):
    config, _ = plan_of_driver({name: values}, f"--{flag.replace('_', '-')} 0.5 {mode}")
    assert [config.trial_options.build({name: value}).get(flag) for value in values] == [None, 0.5]


@pytest.mark.parametrize("name", ["worker_optimizer_params.momentum", "momentum", "elastic_momentum"])
def test_a_setting_of_some_worker_optimizers_needs_no_condition(name):
    result = search(build, {**WORKERS, name: [0.5, 0.9]}, TRAIN, VAL, epochs=1, batch=20, **EASGD)
    points = [(row["worker_optimizer"], row[name]) for row in result.trials]
    assert sorted(points, key=str) == [("adam", None), ("sgd", 0.5), ("sgd", 0.9)]
    assert column(result, "status") == ["done"] * 3 and len(set(column(result, "value"))) == 3


# The length of the trials.


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("space", "options"),
    [
        ({"epochs": [12, 14]}, {"batch": 60}),
        ({"rounds": [26, 28]}, {"batch": 30}),
        ({"batch": [20, 30]}, {"rounds": 27}),
        ({"sync_every": [1, 2]}, {"rounds": 14, "batch": 30}),
    ],
)
def test_the_pruner_has_the_length_of_the_longest_trial(space, options):
    result = search(build, space, TRAIN, VAL, pruner="median:grace=11", checkpoint="out", **options)
    assert read_trial_journal(Path("out")).settings["pruner_epochs"] == max(column(result, "epochs")) == 14


@pytest.mark.parametrize(("flags", "batches"), [("", 1), ("--synchronous", 2), ("--mode allreduce", 2)])
def test_a_round_of_all_workers_takes_a_batch_of_each(flags, batches):
    flags += " --data digits --pruner hyperband --batch 100 --rounds"
    (_, one), (_, plan) = (plan_of_driver({"lr": [0.1, 0.2]}, f"{flags} 900", size) for size in (2, 3))
    assert one.pruner.epochs > 50 and plan.pruner.epochs == pytest.approx(batches * one.pruner.epochs, abs=1)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("pruner", ["median:grace=2,min_trials=1", "asha:grace=2"])
@pytest.mark.parametrize(("name", "lengths"), [("epochs", [5, 2]), ("rounds", [10, 4])])
def test_a_short_trial_is_complete_after_its_own_last_epoch(pruner, name, lengths):
    space = {"lr": [0.03, 1e-6], name: lengths}
    result = search(build, space, TRAIN, VAL, pruner=pruner, batch=30)
    short = [row for row in result.trials if row.get("parameter_epochs", row[name]) == lengths[1]]
    assert [(row["status"], row["epochs"]) for row in short] == [("done", 2)] * 2


@pytest.mark.slow
def test_a_pruner_that_does_not_fit_short_trials_names_the_length_that_it_assumes(caplog):
    search(build, {"epochs": [1, 2]}, TRAIN, VAL, pruner="hyperband")
    assert "the pruner assumes trials of 10 epochs, since" in caplog.text


@pytest.mark.slow
def test_a_resumed_search_keeps_the_length_with_which_it_began():
    run = functools.partial(search, build, {"epochs": (11, 14)}, TRAIN, VAL, pruner="asha", checkpoint="out")
    first = run(trials=2, hyper_opt="random")
    journal = Path("out/trials.jsonl")
    text = journal.read_text()
    assert '"pruner_epochs": 14, ' in text
    journal.write_text(text.replace('"pruner_epochs": 14, ', ""))  # as in a journal of 0.13.0
    resumed = run(trials=3, hyper_opt="random", opt_restore=True)
    assert column(resumed, "parameter_epochs")[:2] == column(first, "parameter_epochs") and len(resumed.trials) == 3


# Names.


@pytest.mark.slow
@pytest.mark.parametrize("hyper_opt", ["random", "optuna"])
def test_a_function_gets_any_name_as_the_space_spells_it(hyper_opt):
    if hyper_opt == "optuna":
        pytest.importorskip("optuna")
    space = {"learning-rate": (0.0, 1.0), "model.head.drop-rate": [2], "train/decay": (3, 4), "1st layer": [5]}
    space["warm-up"] = {"choices": [6], "when": {"model.head.drop-rate": 2}}

    def objective(trial):
        rate = trial.suggest_float("learning-rate", 0, 1)
        rest = trial.suggest_int("train/decay", 3, 4) + trial.suggest_categorical("warm-up", [6])
        return rate + rest + trial.params["model.head.drop-rate"] + trial.params.get("1st layer")

    first = {"learning-rate": 0.0, "model.head.drop-rate": 2, "train/decay": 3, "1st layer": 5, "warm-up": 6}
    result = search(objective, space, trials=2, hyper_opt=hyper_opt, points_to_evaluate=[first], output="out")
    assert column(result, "status") == ["done"] * 2 and result.best_value == 16
    assert {name: result.best_params[name] for name in space} == first
    assert column(result, "learning-rate")[0] == 0


def test_a_name_with_a_dash_is_also_found_with_an_underscore():
    def train(learning_rate):
        return learning_rate

    def objective(trial):
        args = SimpleNamespace()
        for name, value in trial.params.items():
            setattr(args, name, value)
        by_key = trial.params["learning_rate"] + trial.suggest_categorical("learning_rate", [1, 2])
        return by_key + train(**trial.params) + args.learning_rate

    result = search(objective, {"learning-rate": [1, 2]}, checkpoint="out")
    assert column(result, "value") == [4, 8] and column(result, "learning_rate") == [1, 2]
    for best in (result.best_params, copy.copy(result.best_params), copy.deepcopy(result.best_params)):
        assert best == {"learning_rate": 1} and train(**best) == best["learning_rate"] == best["learning-rate"] == 1
        assert json.dumps(best) == '{"learning_rate": 1}' and list(best) == ["learning_rate"]
        assert yaml.safe_dump(best) == yaml.dump(best) == "learning_rate: 1\n"
    changed = result.best_params.copy()
    changed.update({"learning-rate": 5})
    assert changed.setdefault("learning-rate", 7) == 5 and list(changed.items()) == [("learning_rate", 5)]
    torch.save(result.best_params, "best.pt")
    assert torch.load("best.pt") == pickle.loads(pickle.dumps(result)).best_params == {"learning_rate": 1}
    assert yaml.safe_dump(pickle.loads(pickle.dumps(result.best_params))) == "learning_rate: 1\n"
    assert read_trial_journal(Path("out")).trials[0].parameters == {"learning_rate": 1}
