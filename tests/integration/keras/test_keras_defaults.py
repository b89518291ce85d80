"""What Keras does by default, nnlo does too: with a PyDataset, in TrainingDriver, in searches and after a resume."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import nnlo
from drivers import TrainingDriver
from nnlo.checkpoint.store import find_latest_checkpoint
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import NnloError, Preempted
from tests.mpi.launch import launch

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = RNG.normal(size=(17, 3)).astype("float32")
Y = X.sum(1, keepdims=True)
#: The rows of a PyDataset's batches. The last has fewer rows than there are ranks.
ROWS = np.split(np.arange(17), [4, 8, 12, 16])
SPLIT = {"split_batches": True, "verbose": False}


def build(rate=0.1):
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(rate), "mse")
    return model


def assert_same(model, expected):
    for got, wanted in zip(model.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(got, wanted, atol=1e-5)


class Batches(keras.utils.PyDataset):
    """Notes the batches that are read, and a random number of each call of `on_epoch_end`."""

    def __init__(self):
        super().__init__()
        self.read = []
        self.draws = []

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, number):
        self.read.append(number)
        return X[ROWS[number]], Y[ROWS[number]]

    def on_epoch_end(self):
        self.draws.append(np.random.randint(2**31))


def read_epochs(epochs=2, **options):
    """The batches that a training in one process reads last, and the dataset's random numbers."""
    data = Batches()
    nnlo.fit(build(), data, epochs=epochs, **SPLIT, **options)
    return data.read[-epochs * len(ROWS) :], data.draws


def train_in_order(order):
    model = build()
    for number in order:
        model.train_on_batch(X[ROWS[number]], Y[ROWS[number]])
    return model


def test_the_order_and_the_hooks_of_a_py_dataset_follow_the_seed():
    order, draws = read_epochs(seed=1)
    assert sorted(order[:5]) == sorted(order[5:]) == list(range(5))
    assert len({tuple(order[:5]), tuple(order[5:]), tuple(range(5))}) == 3
    assert read_epochs(seed=1) == (order, draws)
    other_order, other_draws = read_epochs(seed=2)
    assert other_order != order
    assert len({*draws, *other_draws}) == 4


@pytest.mark.parametrize("options", [{"split_batches": True, "comm": VirtualWorld(3)}, {"comm": VirtualWorld(2)}])
def test_a_py_dataset_keeps_its_order_on_other_ranks_and_after_a_resume(options):
    model = build()
    for epochs in (1, 2):
        nnlo.fit(model, Batches(), epochs=epochs, checkpoint="cp", restore="auto", verbose=False, **options)
    assert_same(model, train_in_order(read_epochs()[0]))


def test_without_shuffle_the_hooks_of_a_py_dataset_run_as_in_keras():
    class Rolling(Batches):
        def __getitem__(self, number):
            return super().__getitem__((number + len(self.draws)) % len(ROWS))

    expected = build()
    expected.fit(Rolling(), epochs=2, shuffle=False, verbose=0)
    model = build()
    history = nnlo.fit(model, Rolling(), epochs=2, shuffle=False, comm=VirtualWorld(3), **SPLIT)
    assert_same(model, expected)
    assert "warnings" not in history


def test_a_released_run_goes_on_in_the_order_of_its_py_dataset(monkeypatch):
    with monkeypatch.context() as patch:  # the fingerprint of a release lacks that key
        patch.setattr("nnlo.checkpoint.fingerprint.SEEDED_BATCHES", "unknown")
        nnlo.fit(build(), Batches(), epochs=1, checkpoint="cp", **SPLIT)
    for epochs, shuffle in ((2, None), (3, False)):
        data = Batches()
        nnlo.fit(build(), data, epochs=epochs, shuffle=shuffle, checkpoint="cp", restore="auto", **SPLIT)
        assert data.read[-5:] == list(range(5))
        assert data.draws == [np.random.RandomState(epoch).randint(2**31) for epoch in range(1, epochs)]


#: The loss is (w - 1) ** 2, so a step of SGD from 0 leads to twice the rate, and one of Adam to the rate.
MODEL_FILE = """
import numpy as np

def get_model():
    import keras
    with open("builds", "a") as file:
        file.write("x")
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model

ones = np.ones((4, 1), "float32")
get_datasets = lambda: ((ones, ones), None)
"""


def drive(flags):
    Path("net.py").write_text(MODEL_FILE)
    TrainingDriver.train(f"--model net.py --trial-name one --overwrite --epochs 1 {flags}".split())
    (weight,) = load_file("net_one_weights.safetensors").values()
    return weight.item()


RESTORING_CALLBACK = """
import keras

class Stop(keras.callbacks.EarlyStopping):
    def __init__(self):
        super().__init__("val_loss", patience=5, mode="{mode}", restore_best_weights=True)
"""
BY_KERAS = "the weights are those of epoch 1, which Keras' EarlyStopping has restored: val_loss 0.64"


@pytest.mark.parametrize(
    ("mode", "flags", "weight", "lines"),
    [("max", "", 0.2, [BY_KERAS]), ("max", "--restore-best-weights", 0.2, [BY_KERAS]), ("min", "", 0.36, [])],
)
def test_the_summary_names_the_epoch_that_keras_has_restored(mode, flags, weight, lines, capsys):
    Path("stop.py").write_text(RESTORING_CALLBACK.format(mode=mode))
    flags += " --epochs 2 --train-split 0.5 --split-batches --callback stop.py:Stop"
    assert drive(flags) == pytest.approx(weight)
    printed = capsys.readouterr().out.splitlines()
    assert [line.rstrip("0") for line in printed if line.startswith("the weights")] == lines


@pytest.mark.parametrize(
    ("flags", "weight"), [("", 0.2), ("--mode local", 0.2), ("--lr 0.2", 0.4), ("--optimizer adam", 0.001)]
)
def test_the_driver_builds_a_model_once_and_takes_its_optimizer_unless_one_is_named(flags, weight):
    assert drive(flags) == pytest.approx(weight)
    assert Path("builds").read_text() == "x"


def test_the_driver_finds_the_optimizer_of_a_model_from_another_file():
    Path("other.py").write_text(MODEL_FILE)
    Path("net.py").write_text("from other import get_datasets, get_model")
    flags = ["--model", "net.py", "--trial-name", "one", "--epochs", "1"]
    assert launch(None, ["TrainingDriver", *flags], cwd=Path.cwd()).code == 0  # a process that has not imported Keras
    (weight,) = load_file("net_one_weights.safetensors").values()
    assert weight.item() == pytest.approx(0.2)


@pytest.mark.parametrize(("first", "weight"), [("", 0.36), ("--optimizer adam", 0.002)])
def test_the_driver_resumes_with_the_optimizer_of_the_checkpoint(first, weight):
    """Releases took Adam without the flag."""
    drive(f"--checkpoint cp {first}")
    assert drive("--checkpoint cp --restore auto --epochs 2") == pytest.approx(weight, rel=1e-3)


class Decay(keras.callbacks.Callback):
    """Sets the rate by counters of several types, by a number from the start, and by the number of the batch."""

    def __init__(self, pace=1):
        super().__init__()
        self.pace = pace
        self.batches = np.int64(0)
        self.epochs = 0

    def on_train_begin(self, logs):
        self.first_rate = self.model.optimizer.learning_rate.numpy().copy()

    def on_epoch_begin(self, epoch, logs):
        self.epochs += 1

    def on_train_batch_end(self, batch, logs):
        self.batches += 1
        self.model.optimizer.learning_rate = float(self.first_rate / (self.pace * self.batches + self.epochs + batch))


class Preempt(nnlo.Callback):
    def __init__(self, batch):
        self.batch = batch

    def on_train_batch_end(self, batch, logs):
        if batch == self.batch:
            self.manager.signals.caught = "SIGTERM"


def test_a_callback_counts_on_after_resumes_within_and_between_epochs():
    expected = build()
    expected.fit(X[:16], Y[:16], batch_size=2, epochs=3, shuffle=False, callbacks=[Decay()], verbose=0)
    options = {"batch": 2, "shuffle": False, "checkpoint": "cp", "restore": "auto", **SPLIT}
    with pytest.raises(Preempted):
        nnlo.fit(build(), (X[:16], Y[:16]), epochs=2, callbacks=[Decay(), Preempt(1)], **options)
    assert find_latest_checkpoint(Path("cp")).manifest["rounds"] < 8
    for epochs in (2, 3):
        model = build()
        nnlo.fit(model, (X[:16], Y[:16]), epochs=epochs, callbacks=[Decay()], **options)
    assert_same(model, expected)


def test_a_resume_keeps_new_settings_of_callbacks():
    class Losses(Decay):
        def on_train_begin(self, logs):
            super().on_train_begin(logs)
            self.losses = []

        def on_epoch_end(self, epoch, logs):
            self.losses.append(logs["loss"])

    for epochs in (1, 2):
        own = Losses(pace=epochs)
        stop = keras.callbacks.EarlyStopping("loss", min_delta=100, patience=4 + epochs)
        history = nnlo.fit(build(), (X, Y), epochs=epochs, callbacks=[own, stop], checkpoint="cp", restore="auto")
    assert (own.pace, own.batches, stop.patience, stop.wait, stop.best_epoch) == (2, 2, 6, 1, 0)
    assert not history.get("warnings")


def build_for_search(rate):
    model = build(rate)
    model.compile(model.optimizer, "mse", metrics=["mae"])
    return model


def restoring():
    """The errors fall in each epoch, but too little after the first."""
    return [keras.callbacks.EarlyStopping("val_loss", min_delta=100, patience=2, restore_best_weights=True)]


@pytest.mark.parametrize(("rank_by", "epoch"), [(None, 0), ("best", 2)])
def test_a_trial_counts_with_the_restored_epoch_unless_the_best_is_asked_for(rank_by, epoch):
    plain = build_for_search(0.1)
    errors = plain.fit(X, Y, validation_data=(X, Y), epochs=5, callbacks=restoring(), verbose=0).history["val_mae"]
    options = {"epochs": 5, "callbacks": restoring(), "figure_of_merit": "val_mae", "rank_by": rank_by, **SPLIT}
    result = nnlo.search(build_for_search, {"rate": [0.1]}, (X, Y), (X, Y), **options)
    assert result.best_value == pytest.approx(errors[epoch])
    assert result.best_model.evaluate(X, Y, verbose=0)[1] == pytest.approx(errors[epoch])


def test_each_fold_counts_with_its_restored_epoch():
    options = {"n_fold": 2, "figure_of_merit": "val_mae", **SPLIT}
    expected = nnlo.search(build_for_search, {"rate": [0.1]}, (X, Y), epochs=1, **options)
    result = nnlo.search(build_for_search, {"rate": [0.1]}, (X, Y), epochs=5, callbacks=restoring(), **options)
    assert result.best_value == pytest.approx(expected.best_value)
    assert_same(result.best_model, expected.best_model)


def search_cost(cost, **options):
    def measure(model, batch):
        return {"loss": ((model(batch[0]) - batch[1]) ** 2).mean(), "cost": cost}

    options |= {"validation_step": measure, "objectives": ["val_loss", "val_cost,min"], "epochs": 1}
    return nnlo.search(build, {"rate": [0.1]}, (X, Y), (X, Y), **SPLIT, **options)


def test_a_number_of_the_validation_step_is_an_objective():
    assert search_cost(5).trials[0]["val_cost"] == 5


def test_a_failed_trial_names_the_objective_that_is_not_finite():
    with pytest.raises(NnloError, match="its val_cost is not finite"):
        search_cost(float("nan"), rank_by="best")
