"""With `validation_freq`, only some epochs are validated, and all that reads val_ metrics bears the gaps."""

import csv
import math
import os

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.keras.backend import import_keras
from nnlo.reporting.plots.series import train_val_curves
from nnlo.training.stopping import EarlyStopping

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
DATA = (X, X.sum(1, keepdim=True))
OPTIONS = {"loss": "mse", "optimizer": "sgd", "batch": 6, "epochs": 5, "validation_freq": 2, "verbose": False}
RATES = {"lr": [0.1, 0.03, 0.01, 0.001]}


def build():
    model = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def fit(**options):
    return nnlo.fit(build(), DATA, DATA, **OPTIONS | options)


def search(build=build, **options):
    return nnlo.search(build, RATES, DATA, DATA, hyper_opt="grid", **OPTIONS | options)


def read_val_losses(history):
    return {entry["epoch"]: entry["val_loss"] for entry in history["epochs"] if "val_loss" in entry}


@pytest.mark.parametrize("mode", ["allreduce", "downpour", "dsgd"])
@pytest.mark.parametrize(("target", "validated"), [(None, [2, 4, 5]), ("loss,<,100", [1])])
def test_every_second_epoch_and_the_last_are_validated(mode, target, validated):
    history = fit(mode=mode, target_metric=target, comm=VirtualWorld(3))
    assert list(read_val_losses(history)) == validated
    assert len(history["validations"]) == len(validated)


@pytest.mark.slow
def test_a_run_resumes_between_validations_and_its_files_bear_the_gaps(tmp_path):
    every = read_val_losses(fit(validation_freq=None))
    fit(checkpoint=tmp_path / "saved", checkpoint_interval=1, keep=9, keep_best="val_loss")
    third = sorted(filter(str.isdigit, os.listdir(tmp_path / "saved")))[2]
    history = fit(restore=tmp_path / "saved" / third, output=tmp_path, csv=True, report=True, save_best="val_loss")
    assert read_val_losses(history) == {epoch: every[epoch] for epoch in (2, 4, 5)}
    rows = csv.DictReader(next(tmp_path.glob("*metrics.csv")).read_text().splitlines())
    assert [row["epoch"] for row in rows if row["val_loss"]] == ["2", "4", "5"]
    assert train_val_curves(history, "loss")[1].positions == [2, 4, 5]


def test_a_shared_generator_and_a_plateau_scheduler_follow_the_plain_loop():
    def make_loaders():
        generator = torch.Generator().manual_seed(1)
        return [DataLoader(TensorDataset(*DATA), 6, shuffle=True, generator=generator) for _ in range(2)]

    def make_scheduler(optimizer):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.99)

    expected = build()
    optimizer = torch.optim.SGD(expected.parameters(), 0.05)
    scheduler = make_scheduler(optimizer)
    train_loader, val_loader = make_loaders()
    for epoch in range(1, 6):
        for x, y in train_loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(expected(x), y).backward()
            optimizer.step()
        if epoch % 2 == 0:
            scheduler.step(sum(nn.functional.mse_loss(expected(x), y).item() for x, y in val_loader))
    model = build()
    options = OPTIONS | {"batch": None, "lr": 0.05, "split_batches": True}
    nnlo.fit(model, *make_loaders(), scheduler=make_scheduler, **options)
    torch.testing.assert_close(model.weight, expected.weight)


@pytest.mark.slow
@pytest.mark.parametrize("pruner", ["asha:reduction=2", "median:min_trials=1", "hyperband"])
def test_pruners_decide_at_validations(pruner, tmp_path):
    result = search(pruner=pruner, output=tmp_path)
    assert {2, 5} <= {trial["epochs"] for trial in result.trials} <= {2, 4, 5}
    assert all(math.isfinite(trial["val_loss"]) for trial in result.trials)
    assert min(trial["val_loss"] for trial in result.trials) == pytest.approx(read_val_losses(fit(lr=0.1))[5])


@pytest.mark.slow
@pytest.mark.parametrize("rank_by", ["best", "last"])
def test_a_trial_that_stops_between_validations_has_a_value(rank_by):
    result = search(early_stopping="loss,<,1", min_delta=100, validation_freq=3, rank_by=rank_by)
    for trial in result.trials:
        assert trial["val_loss"] == pytest.approx(read_val_losses(fit(epochs=2, lr=trial["lr"]))[2])


@pytest.mark.slow
@pytest.mark.parametrize("data", [{"val_data": DATA}, {"n_fold": 2}])
def test_a_trial_says_that_keras_has_restored_an_epoch_without_validation(data):
    keras = import_keras()

    def build_keras():
        return keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])

    stopping = keras.callbacks.EarlyStopping("loss", min_delta=100, patience=3, restore_best_weights=True)
    with pytest.raises(TrainingError, match="was not validated: monitor a val_ metric"):
        nnlo.search(build_keras, {"lr": [0.1, 0.01]}, DATA, hyper_opt="grid", callbacks=[stopping], **data, **OPTIONS)


@pytest.mark.slow
def test_keywords_of_build_reach_it_alone():
    def build_with(validation_freq, min_delta):
        assert (validation_freq, min_delta) == (2, -1)
        return build()

    result = search(build_with, min_delta=-1, validate_every=1, epochs=1)  # as options, both would be refused
    assert all(math.isfinite(trial["val_loss"]) for trial in result.trials)


def test_the_options_are_recorded_only_if_given():
    assert not {"validation_freq", "min_delta"} & fit(validation_freq=None)["arguments"].keys()
    arguments = fit(early_stopping="loss,<,1", min_delta=0.5)["arguments"]
    assert (arguments["validation_freq"], arguments["min_delta"]) == (2, 0.5)


def test_a_subclass_of_early_stopping_keeps_its_own_margin():
    class Margin(EarlyStopping):
        min_delta = 60
        min_improvement = 40

        def observe_value(self, value):
            return "close enough" if value < self.min_delta + self.min_improvement else None

    rule = Margin("loss", "<", 1)
    assert len(fit(early_stopping=rule)["epochs"]) == 1
    assert (rule.min_delta, rule.min_improvement) == (60, 40)


def test_intervals_in_both_epochs_and_batches_are_refused():
    with pytest.raises(OptionsError, match="counts epochs"):
        fit(validate_every=3)
