"""A resumed rule never compares two metrics, and an extended run uses no patience for an extra validation."""

from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

import nnlo
from nnlo.checkpoint.checkpointer import Checkpointer
from nnlo.checkpoint.store import SavedCheckpoint
from nnlo.comm.virtual import VirtualWorld
from nnlo.keras.backend import import_keras
from nnlo.training.stopping import EarlyStopping

X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
#: Each epoch lowers `loss`, and raises the far larger `val_loss`.
WORSENING = (X, -9 * Y)
OPTIONS = {"loss": "mse", "optimizer": "sgd", "lr": 0.05, "batch": 40, "split_batches": True, "verbose": False}
NAMED = {"output": "out", "trial_name": "t"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def build():
    model = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def build_keras():
    keras = import_keras()
    return keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])


def fit(epochs, model=None, val_data=WORSENING, **changes):
    options = OPTIONS | {"checkpoint": "cp", "restore": "auto", "seed": 0} | changes
    return nnlo.fit(model or build(), (X, Y), val_data, epochs=epochs, **options)


def assert_trained_for(weight, epochs):
    expected = torch.zeros(1, 4)
    for _ in range(epochs):
        expected -= 0.05 * 2 * (X @ expected.T - Y).T @ X / len(X)
    torch.testing.assert_close(weight, expected)


def load_weight(pattern):
    [path] = Path().glob(pattern)
    return torch.load(path)["weight"]


def load_keras_weight(path):
    model = build_keras()
    model.load_weights(path)
    return torch.tensor(model.get_weights()[0].T)


@pytest.fixture(params=["stored", "as in 0.10.0"])
def first_job(request, monkeypatch):
    """`fit`, with a checkpoint that has the metrics of its rules or lacks them."""
    record_all = Checkpointer._record

    def record_without_rules(self, history):
        record = record_all(self, history)
        del record["rules"], record["keep_best_mode"]
        for _, state in record["callbacks"]:
            state.pop("rules", None)
        return record

    def run(*arguments, **options):
        with monkeypatch.context() as patch:
            if request.param != "stored":
                patch.setattr(Checkpointer, "_record", record_without_rules)
            return fit(*arguments, **options)

    return run


@pytest.mark.parametrize("comparison", ["<", "~<"])
def test_early_stopping_on_another_metric_starts_anew(comparison, first_job, caplog):
    first_job(2, early_stopping=f"loss,{comparison},2")
    history = fit(20, early_stopping=f"val_loss,{comparison},2")
    assert len(history["epochs"]) == 2 + (3 if comparison == "<" else 4)
    assert "loss, and now goes by the lowest val_loss, so it starts anew" in caplog.text


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("step", "is_added"), [(1, False), (-1, False), (1, True)])
def test_a_class_of_the_user_may_be_named_as_a_rule(step, is_added, first_job):
    class Own(nnlo.Callback):
        best = None

        def on_epoch_end(self, epoch, logs):
            self.best = self.best or logs["val_loss"]

        def state_dict(self):
            return {"best": self.best}

        def load_state_dict(self, state):
            self.best = state["best"]

    Own.__name__ = "EarlyStopping"
    first_job(2, callbacks=[Own()] if is_added else [Own(), EarlyStopping.of("val_loss,<,3")][::step])
    own = Own()
    history = fit(20, callbacks=[own, EarlyStopping.of("val_loss,<,3")][::step])
    assert len(history["epochs"]) == (6 if is_added else 4)
    assert own.best == history["epochs"][0]["val_loss"]


def test_the_best_files_of_another_metric_stay(first_job, caplog):
    def follow(metric):
        return {"save_best": metric, "keep_best": metric, "restore_best_weights": True, "checkpoint_interval": 1}

    first_job(2, **follow("loss"), **NAMED)
    history = fit(5, **follow("val_loss"), **NAMED)
    assert history["best_weights"]["epoch"] == 3
    for ending in ("best", "weights"):
        assert_trained_for(load_weight(f"out/earlier1_*_{ending}.pt"), 2)
        assert_trained_for(load_weight(f"out/[!e]*_{ending}.pt"), 3)
    assert SavedCheckpoint(Path("cp", Path("cp/best").read_text().strip())).manifest["epoch"] == 3
    assert SavedCheckpoint(Path("cp/earlier1_000002")).manifest["epoch"] == 2
    assert caplog.text.count("the earlier best files are kept") == 3


def test_another_direction_starts_anew(caplog):
    fit(2, save_best="loss,max", keep_best="loss,max", **NAMED)
    fit(3, save_best="loss,min", keep_best="loss,min", **NAMED)
    assert caplog.text.count("went by the highest loss, and now goes by the lowest loss") == 2
    assert_trained_for(load_weight("out/earlier1_*_best.pt"), 1)


def test_a_best_file_stays_if_a_job_between_had_no_save_best(caplog):
    for epochs, metric in ((1, "val_loss"), (2, None), (3, "val_loss")):
        fit(epochs, save_best=metric, **NAMED)
    assert "the checkpoint has no best val_loss for SaveBest" in caplog.text
    assert_trained_for(load_weight("out/earlier1_*_best.pt"), 1)


class Watcher(nnlo.Callback):
    def __init__(self):
        self.best = None

    def on_epoch_end(self, epoch, logs):
        self.best = self.best or logs["val_loss"]

    def state_dict(self):
        return {"best": self.best}

    def load_state_dict(self, state):
        self.best = state["best"]


def test_reordered_and_added_rules_keep_their_states_without_a_warning(first_job, caplog):
    first_job(2, callbacks=[EarlyStopping("val_loss", "<", 3), Watcher()])
    watcher = Watcher()
    rules = [EarlyStopping("loss", "<", 3), EarlyStopping("val_loss", "<", 3)]
    history = fit(20, callbacks=[watcher, *rules], restore_best_weights=False)  # which would follow the added rule
    assert len(history["epochs"]) == 4
    assert watcher.best == history["epochs"][0]["val_loss"]
    assert not caplog.text


@pytest.mark.parametrize("is_used", [False, True])
def test_a_plateau_scheduler_does_not_compare_two_losses(is_used, caplog):
    def make_objects():
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        return {"model": model, "optimizer": optimizer, "scheduler": ReduceLROnPlateau(optimizer, patience=0)}

    objects = make_objects()
    fit(2, val_data=None, lr=None, **objects)
    history = fit(6, val_data=(X, 9 * Y), lr=None, **(objects if is_used else make_objects()))  # it falls, far above
    assert [entry["lr"] for entry in history["epochs"]] == [0.05] * 6
    assert "val_loss" in caplog.text


def save_best_of_keras(path, monitor):
    return import_keras().callbacks.ModelCheckpoint(path, monitor, save_best_only=True, save_weights_only=True)


@pytest.mark.slow
def test_the_callbacks_of_keras_start_anew_on_another_metric(first_job, caplog):
    def make_callbacks(monitor):
        callbacks = import_keras().callbacks
        rules = [callbacks.EarlyStopping(monitor, patience=2), callbacks.ReduceLROnPlateau(monitor, patience=2)]
        return [*rules, save_best_of_keras("b.weights.h5", monitor)]

    first_job(2, build_keras(), callbacks=make_callbacks("loss"))
    history = fit(6, build_keras(), (X, 9 * Y), callbacks=make_callbacks("val_loss"))
    assert [entry["lr"] for entry in history["epochs"]] == pytest.approx([0.05] * 6)
    assert caplog.text.count("so it starts anew") == 3
    assert_trained_for(load_keras_weight("earlier1_b.weights.h5"), 2)
    assert_trained_for(load_keras_weight("b.weights.h5"), 6)


@pytest.mark.slow
def test_further_callbacks_of_keras_do_not_take_the_state_of_the_first(first_job, caplog):
    keras = import_keras()
    first_job(2, build_keras(), callbacks=[save_best_of_keras("b.weights.h5", "val_loss")])
    callbacks = [
        keras.callbacks.ModelCheckpoint("last.weights.h5", save_weights_only=True),
        save_best_of_keras("loss.weights.h5", "loss"),
        save_best_of_keras("b.weights.h5", "val_loss"),
        keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: None),
    ]
    fit(4, build_keras(), callbacks=callbacks)
    assert_trained_for(load_keras_weight("b.weights.h5"), 1)
    assert_trained_for(load_keras_weight("loss.weights.h5"), 4)
    assert not caplog.text


@pytest.mark.slow
def test_a_saver_of_every_epoch_does_not_hide_another_metric(first_job, caplog):
    def make_callbacks(monitor):
        every_epoch = import_keras().callbacks.ModelCheckpoint("last.weights.h5", save_weights_only=True)
        return [save_best_of_keras("b.weights.h5", monitor), every_epoch]

    first_job(2, build_keras(), callbacks=make_callbacks("loss"))
    fit(4, build_keras(), callbacks=make_callbacks("val_loss"))
    assert caplog.text.count("so it starts anew") == 1
    assert_trained_for(load_keras_weight("earlier1_b.weights.h5"), 2)
    assert_trained_for(load_keras_weight("b.weights.h5"), 3)


def describe_course(history):
    return [entry["lr"] for entry in history["epochs"]], history["stop_reason"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_epochs", [4, 5, 8])
@pytest.mark.parametrize("ranks", [{}, {"split_batches": False, "mode": "allreduce", "batch": 20}])
@pytest.mark.parametrize(
    "rule",
    [
        {"early_stopping": "val_loss,<,2", "schedule": "plateau", "schedule_params": {"patience": 0}},
        {"early_stopping": "val_loss,~<,2"},
        {"target_metric": "val_loss,>,1000000", "early_stopping": "loss,<,9", "min_delta": 100},
    ],
)
def test_an_extended_run_equals_an_unbroken_one(rule, ranks, first_epochs):
    def train(epochs, checkpoint):
        model = build()
        history = fit(epochs, model, checkpoint=checkpoint, validation_freq=3, comm=VirtualWorld(3), **rule, **ranks)
        return model.weight.tolist(), describe_course(history)

    train(first_epochs, "extended")
    assert train(15, "extended") == train(15, "unbroken")


def test_a_target_in_an_extra_validation_does_not_end_an_extended_run():
    options = {"validation_freq": 3, "target_metric": "val_loss,>,0"}
    fit(2, **options)
    assert len(fit(9, **options)["epochs"]) == 3


def test_a_new_plateau_scheduler_is_not_stepped_with_an_extra_validation():
    def train(epochs, checkpoint, patience):
        options = {"schedule": "plateau", "schedule_params": {"patience": patience}, "validation_freq": 2}
        return describe_course(fit(epochs, checkpoint=checkpoint, **options))

    train(3, "extended", patience=5)
    assert train(8, "extended", patience=1) == train(8, "unbroken", patience=1)


def test_an_extra_validation_still_gives_the_best_weights():
    history = fit(3, val_data=(X, Y), validation_freq=2, early_stopping="val_loss,<,1", restore_best_weights=True)
    assert history["best_weights"]["epoch"] == 3


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*conditioned on metric")
@pytest.mark.parametrize("val_data", [WORSENING, (X, 0.2 * Y)])
def test_the_callbacks_of_keras_use_no_patience_for_an_extra_validation(val_data):
    def train(epochs, checkpoint):
        keras = import_keras()
        callbacks = [keras.callbacks.ReduceLROnPlateau(patience=1), keras.callbacks.EarlyStopping(patience=2)]
        options = {"checkpoint": checkpoint, "validation_freq": 3, "callbacks": callbacks}
        return describe_course(fit(epochs, build_keras(), val_data, **options))

    train(2, "extended")
    train(4, "extended")
    assert train(15, "extended") == train(15, "unbroken")


@pytest.mark.slow
def test_keras_does_not_miss_the_score_of_an_extra_validation(recwarn):
    fit(1, build_keras(), validation_freq=2, callbacks=[import_keras().callbacks.ReduceLROnPlateau()])
    assert not [warning for warning in recwarn if "conditioned on metric" in str(warning.message)]
