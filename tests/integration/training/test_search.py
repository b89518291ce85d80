"""`nnlo.search` in one process, against `fit` and plain torch."""

from __future__ import annotations

import functools
import json
import os
import signal
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import nnlo
from nnlo.errors import OptionsError, Preempted
from nnlo.logs import LOG
from nnlo.optimize.journal import read_trial_journal
from nnlo.runtime import watchdog
from nnlo.training.seeds import seed_construction
from tests.support.search_calls import OVERFITTING, TRAIN, VAL, Faulty, build, check_best_model, column

search = functools.partial(nnlo.search, hyper_opt="grid", verbose=False)


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])  # plots take seconds


def fit_curve(width=32, **options):
    seed_construction(0)
    history = nnlo.fit(build(width), TRAIN, VAL, verbose=False, **options)
    return [epoch["val_loss"] for epoch in history["epochs"]]


def test_trials_are_what_fit_trains_and_no_file_is_written():
    options = {"epochs": 2, "batch": 20, "scheduler": lambda one: torch.optim.lr_scheduler.StepLR(one, 1)}
    space = {"width": [4, 8], "optimizer": [torch.optim.SGD, "adam"]}
    state = torch.get_rng_state()
    result = search(build, space, TRAIN, VAL, lr=0.1, block_size=3, **options)
    assert torch.equal(state, torch.get_rng_state()) and not os.listdir()
    points = [(width, optimizer) for width in space["width"] for optimizer in space["optimizer"]]
    expected = [fit_curve(width, optimizer=optimizer, lr=0.1, **options)[-1] for width, optimizer in points]
    assert sorted(column(result, "value")) == sorted(expected)
    assert tuple(result.best_params.values()) == points[expected.index(result.best_value)] and result.best_value == min(
        expected
    )
    check_best_model(result)
    table = pytest.importorskip("pandas").DataFrame(result.trials)
    fixed = ["trial", "status", "value", "spread", "epochs", "seconds", "reason"]
    assert list(table) == [*fixed, "width", "optimizer", "loss", "acc", "val_loss", "val_acc"]


@pytest.mark.parametrize(("rank_by", "choose"), [(None, min), ("last", lambda curve: curve[-1])])
def test_with_early_stopping_the_best_epoch_counts(rank_by, choose):
    options = {**OVERFITTING, "early_stopping": "val_loss,<,2"}
    result = search(build, {"width": [32]}, TRAIN, VAL, rank_by=rank_by, **options)
    curve = fit_curve(**options)
    assert min(curve) < curve[-1] and result.best_value == choose(curve)
    check_best_model(result)


def test_the_best_epoch_outlasts_a_pause():
    result = search(build, {"width": [32, 2]}, TRAIN, VAL, rank_by="best", pruner="hyperband", **OVERFITTING)
    assert result.best_value == min(fit_curve(result.best_params["width"], **OVERFITTING)) and not os.listdir()
    check_best_model(result)


def test_cross_validation_gives_the_model_of_the_first_fold():
    result = search(build, {"width": [32]}, TRAIN, n_fold=2, rank_by="best", checkpoint="base", **OVERFITTING)
    (trial,) = read_trial_journal(Path("base")).trials
    assert result.best_value == pytest.approx(sum(trial.folds) / 2) and result.best_value < trial.figures[-1]
    held_out = []
    options = {**OVERFITTING, "train_split": nnlo.data.fold.Fold(0, 2), "verbose": False}

    def validate(model, batch):
        held_out[:] = batch
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    nnlo.fit(build(), TRAIN, validation_step=validate, **options | {"batch": 30, "epochs": 1})
    assert validate(result.best_model, held_out[:]).item() == pytest.approx(trial.folds[0], rel=1e-5)


def test_no_trial_depends_on_an_earlier_one():
    backbone = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
    loss = nn.CrossEntropyLoss()

    class Anneal(nnlo.Callback):
        def __init__(self):
            self.epochs = []

        def on_epoch_end(self, epoch, logs):
            self.epochs.append(epoch)
            self.manager.lr /= len(self.epochs)
            loss.label_smoothing += 0.1

    def add_head(unused):
        return nn.Sequential(backbone, nn.Dropout(), nn.Linear(8, 2))

    callback = Anneal()
    sampler = WeightedRandomSampler([1.0] * 60, 60, generator=torch.Generator())
    loader = DataLoader(TensorDataset(*TRAIN), 20, sampler=sampler)
    result = search(add_head, {"unused": [1, 2]}, loader, VAL, loss=loss, callbacks=[callback], epochs=2)
    assert len(set(column(result, "value"))) == 1
    assert vars(callback) == {"epochs": []} and loss.label_smoothing == 0


def test_second_names_of_options_take_effect_and_are_kept_in_the_result():
    space = {"learning_rate": [0.1], "batch_size": [10, 20]}
    options = {"epochs": 1, "points_to_evaluate": {"batch_size": 20}}
    result = search(lambda **_: nn.Sequential(build(), nn.Dropout(0)), space, TRAIN, VAL, **options)
    assert column(result, "value") == [fit_curve(lr=0.1, batch=size, val_batch=20, epochs=1)[0] for size in (20, 10)]
    assert column(result, "batch_size") == [20, 10] and list(result.best_params) == list(space)
    assert not any(module.training for module in result.best_model.modules())


def test_a_search_is_not_resumed_with_another_loader():
    def resume(**settings):
        loader = DataLoader(TensorDataset(*TRAIN), **settings)
        search(build, {"width": [2]}, loader, VAL, epochs=1, checkpoint="base", opt_restore=True)

    resume(batch_size=20)
    resume(batch_size=20)
    with pytest.raises(OptionsError, match=r"batch_size is 30 \(was 20\)"):
        resume(batch_size=30)
    with pytest.raises(OptionsError, match=r"sampler is RandomSampler \(was SequentialSampler\)"):
        resume(batch_size=20, shuffle=True)


def test_names_go_to_build_if_it_takes_them(monkeypatch):
    calls = []
    warnings = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: warnings.append(text % values))

    def record(lr, size, **others):
        calls.append({"lr": lr, "size": size, **others})
        return build()

    result = search(record, {"lr": [5.0], "depth": [2], "batch": [20]}, TRAIN, VAL, size=3, epochs=1)
    assert calls[-1] == {"lr": 5.0, "size": 3, "depth": 2}
    assert result.best_value == fit_curve(batch=20, epochs=1)[0]
    assert not warnings


def test_a_searched_batch_replaces_that_of_a_loader_without_a_warning(monkeypatch):
    warnings = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: warnings.append(text % values))
    found = search(build, {"batch_size": [20]}, DataLoader(TensorDataset(*TRAIN), 8), VAL, epochs=1)
    expected = search(build, {"width": [32]}, DataLoader(TensorDataset(*TRAIN), 20), VAL, epochs=1)
    assert found.best_value == expected.best_value
    assert not warnings


@pytest.mark.parametrize(
    ("function", "space", "options", "message"),
    [
        (build, {"widht": [1]}, {}, "the search space has widht, which is neither"),
        (build, {"width": [1]}, {"epoch": 2}, "did you mean epochs"),
        (build, {"lr": [0.1]}, {"lr": 0.2}, "lr is both in the space and a keyword"),
        (Faulty, {"lr": [0.1]}, {}, "missing a required argument: 'fault'"),
        (build(), {"lr": [0.1]}, {}, "build must be a function that returns a new model"),
        (lambda: None, {"lr": [0.1]}, {}, "model must be a torch.nn.Module"),
        (build, {"lr": [0.1]}, {"optimizer": torch.optim.SGD(build().parameters())}, "give, for example, lambda model"),
        (build, {"lr": [0.1]}, {"opt_restore": True}, "give checkpoint= or output="),
        (build, {"lr": [0.1]}, {"csv": True}, "csv is for one training"),
    ],
)
def test_what_cannot_work_is_refused_before_the_first_trial(function, space, options, message):
    with pytest.raises(OptionsError, match=message):
        search(function, space, TRAIN, VAL, **options)


def test_a_stopped_search_is_resumed_with_its_ranking_unless_it_differs():
    class Interrupt(nnlo.Callback):
        def on_epoch_end(self, epoch, logs):
            if epoch == 6 and not self.manager.restored:
                signal.raise_signal(signal.SIGINT)

    options = {**OVERFITTING, "checkpoint": "base", "opt_restore": True, "callbacks": [Interrupt()]}
    call = functools.partial(search, build=build, space={"width": [32]}, train_data=TRAIN, val_data=VAL, **options)
    with pytest.raises(Preempted):
        call(rank_by="best")
    curve = fit_curve(**OVERFITTING)
    assert curve.index(min(curve)) < 6
    for _ in ("from the trial's checkpoint", "from the file of the best weights"):
        result = call()
        assert result.best_value == min(curve)
        check_best_model(result)
    assert json.loads(Path("base/best_weights.json").read_text())["figure"] == min(curve)
    changes = {
        r"rank_by is last \(was best\)": {"rank_by": "last"},
        r"layer 1 is Tanh\(\) \(was ReLU": {"build": lambda width: nn.Sequential(nn.Linear(8, width), nn.Tanh())},
        "other validation data": {"val_data": (-VAL[0], VAL[1])},
        r"loss is CrossEntropyLoss\(.*label_smoothing=0.5": {"loss": nn.CrossEntropyLoss(label_smoothing=0.5)},
    }
    for message, change in changes.items():
        with pytest.raises(OptionsError, match=message):
            call(**change)


@pytest.mark.slow
def test_the_search_goes_on_after_trials_that_fail_are_slow_or_hang(monkeypatch):
    search(Faulty, {"fault": [None]}, TRAIN, VAL, epochs=1)  # which imports what is needed
    monkeypatch.setattr(watchdog, "MIN_SECONDS", 2.0)
    space = {"fault": ["raises", "slow", "hangs", None]}
    result = search(Faulty, space, TRAIN, VAL, epochs=4, batch=30, trial_timeout=2, output="out")
    trials = {trial["fault"]: trial for trial in result.trials}
    assert [trials[fault]["status"] for fault in space["fault"]] == ["failed", "pruned", "failed", "done"]
    assert "on purpose" in trials["raises"]["reason"] and 0 < trials["slow"]["epochs"] < 4
    assert "it hangs, and was interrupted (--trial-timeout) in search_calls.py" in trials["hangs"]["reason"]
    lines = read_trial_journal(Path("out/Faulty_search")).lines
    assert any(line.parameters["fault"] == "hangs" and "has exceeded" in (line.reason or "") for line in lines)
    check_best_model(result)


@pytest.mark.slow
def test_a_keras_model_without_an_input_is_ranked_by_the_epoch_that_keras_restores():
    keras = pytest.importorskip("keras")

    def build_keras(unused):
        model = keras.Sequential([keras.layers.Dense(32, "relu"), keras.layers.Dense(2)])
        model.compile(loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        return model

    options = {"optimizer": keras.optimizers.Adam(0.03), "callbacks": [keras.callbacks.EarlyStopping(patience=2)]}
    result = search(build_keras, {"unused": [1, 2]}, TRAIN, VAL, epochs=20, batch=20, output="out", **options)
    first, second = read_trial_journal(Path("out/build_keras_search")).trials
    assert first.figures == second.figures and result.best_value == min(first.figures) < first.figures[-1]
    assert isinstance(result.best_model, keras.Sequential)
    check_best_model(result)


@pytest.mark.slow
def test_classes_and_settings_of_keras_optimizers_give_the_losses_of_keras():
    keras = pytest.importorskip("keras")
    classes = {"SGD": keras.optimizers.SGD, "RMSprop": keras.optimizers.RMSprop}

    def build_keras(optimizer=None):
        first = keras.initializers.RandomNormal(seed=1)
        model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(2, kernel_initializer=first)])
        model.compile(optimizer or "sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        return model

    settings = {"learning_rate": 0.05, "momentum": 0.9, "weight_decay": 0.5}
    expected = {}
    for name, kind in classes.items():
        history = build_keras(kind(**settings)).fit(*TRAIN, validation_data=VAL, batch_size=60, epochs=3, verbose=0)
        expected[name] = history.history["val_loss"][-1]
    space = {name: [value] for name, value in settings.items()}
    run = functools.partial(search, lambda: build_keras(), train_data=TRAIN, val_data=VAL, batch=60, epochs=3)
    assert run(space).best_value == pytest.approx(expected["SGD"], rel=1e-4)
    result = run(space | {"optimizer": list(classes.values())})
    assert {row["optimizer"]: row["value"] for row in result.trials} == pytest.approx(expected, rel=1e-4)
    adam = build_keras(keras.optimizers.Adam(0.05, epsilon=0.5))
    adam.fit(*TRAIN, batch_size=60, epochs=3, verbose=0)
    result = run({"epsilon": [0.5]}, optimizer=keras.optimizers.Adam(0.05))
    assert result.best_value == pytest.approx(adam.evaluate(*VAL, batch_size=100, verbose=0), rel=1e-4)
