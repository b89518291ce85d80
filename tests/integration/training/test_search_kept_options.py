"""A searched batch, epochs, rounds or seed sets the training, also if the model takes it."""

from __future__ import annotations

import functools
import json

import pytest
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.python.config import search_options
from nnlo.optimize.trial import Status, Trial
from nnlo.training.seeds import seed_construction
from tests.support.loops import warnings_of_nnlo
from tests.support.search_calls import TRAIN, VAL, build, column

MODEL_FILE = """
from tests.support.search_calls import TRAIN, VAL, build

get_model = lambda batch_size, **params: build(batch_size + params["extra"])
get_datasets = lambda: (TRAIN, VAL)
get_model.parameter_range = {"batch_size": [6, 20], "extra": [1, 2]}
"""
COMMON = {"train_data": TRAIN, "val_data": VAL, "verbose": False}
search = functools.partial(nnlo.search, hyper_opt="grid", **COMMON)


def fit(width, **options):
    seed_construction(options.get("seed", 0))
    return nnlo.fit(build(width), **COMMON, **options)["epochs"][-1]["val_loss"]


@pytest.mark.parametrize(
    ("name", "option", "function"),
    [
        ("batch", "batch", lambda batch: build(batch)),
        ("batch_size", "batch", lambda batch_size: build(batch_size)),
        ("batch_size", "batch", lambda batch=1: build(batch)),
        ("batch_size", "batch", lambda **params: build(params["batch_size"])),
        ("epochs", "epochs", lambda epochs: build(epochs)),
        ("rounds", "rounds", lambda rounds: build(rounds)),
        ("seed", "seed", lambda seed: build(seed)),
    ],
)
def test_the_model_and_the_training_both_get_the_value(name, option, function):
    length = {} if option in ("epochs", "rounds") else {"epochs": 1}
    result = search(function, {name: [12]}, **length)
    assert result.best_value == fit(12, **length, **{option: 12})


def test_the_batch_replaces_that_of_a_loader_without_a_warning():
    options = {"train_data": DataLoader(TensorDataset(*TRAIN), 60), "epochs": 1}
    with warnings_of_nnlo() as warnings:
        result = search(lambda batch_size: build(), {"batch_size": [10]}, **options)
    assert result.best_value == search(build, {"batch": [10]}, **options).best_value
    assert not warnings


@pytest.mark.parametrize(("name", "values"), [("batch", [False, True]), ("rounds", [0, 2]), ("seed", ["a", "b"])])
def test_values_that_the_option_refuses_go_to_the_model_alone(name, values):
    with warnings_of_nnlo() as warnings:
        result = search(lambda batch=0, rounds=0, seed=0: build(4), {name: values}, epochs=1)
    assert column(result, "value") == [fit(4, epochs=1)] * 2
    assert not warnings


def test_a_dotted_name_goes_to_the_model_alone():
    result = search(lambda rounds=1: build(rounds), {"model_params.rounds": [3]}, epochs=1)
    assert result.best_value == fit(3, epochs=1)


def test_a_model_file_and_its_command_get_the_batch(tmp_path):
    (tmp_path / "sized.py").write_text(MODEL_FILE)
    config = SearchConfig(search_options(), {"model": str(tmp_path / "sized.py"), "epochs": 1}, None)
    config.load_space()
    point = {"batch_size": 20, "extra": 2}
    manager = config.build_manager(None, point)
    assert manager.train()["epochs"][0]["updates"] == 3
    assert manager.model[0].out_features == 22
    assert config.trial_command(Trial(0, point, Status.DONE)).endswith(
        "--batch 20 --model-params batch_size=20,extra=2"
    )


@pytest.mark.parametrize("is_released", [False, True])
def test_a_search_of_another_version_keeps_its_trials(is_released, tmp_path):
    run = functools.partial(
        search, lambda batch: build(4), {"batch": [10, 20]}, hyper_opt="random", epochs=1, checkpoint=tmp_path
    )
    (first,) = run(trials=1).trials
    if is_released:
        journal = tmp_path / "trials.jsonl"
        header, *lines = journal.read_text().splitlines(keepends=True)
        settings = json.loads(header)
        del settings["search"]["nnlo"]
        settings["search"] |= {"synchronous_recipes": True, "exact_val_batches": True, "growing_buffer": True}
        journal.write_text("".join([json.dumps(settings), "\n", *lines]))
    kept, last = run(trials=2, opt_restore=True).trials
    assert kept["value"] == first["value"]
    assert last["value"] == fit(4, epochs=1, batch=last["batch"], val_batch=20)
