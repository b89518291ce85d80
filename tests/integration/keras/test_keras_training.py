"""Keras models train as they do in Keras."""

import csv
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo.algos import MODES
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.landscape import analyze
from tests.support.jobs import Rows, same_bits, train_here

keras = pytest.importorskip("keras")
layers = keras.layers
pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = RNG.normal(1, 1, (16, 5)).astype("float32")
CLASSES = X[:, :3].argmax(1)
ONE_HOT = np.eye(3, dtype="float32")[CLASSES]
SGD = {"optimizer": "sgd", "lr": 0.1}
QUIET = {"verbose": False, "batch": 16, "epochs": 3}


def make(activation="softmax", *middle, normalizes=True):
    keras.utils.set_random_seed(1)
    first = layers.Dense(
        4,
        activation="tanh",
        kernel_regularizer=keras.regularizers.L2(0.05),
        activity_regularizer=keras.regularizers.L1(0.02),
        kernel_constraint=keras.constraints.UnitNorm(),
    )
    middle = [*middle, *[layers.BatchNormalization()] * normalizes]
    last = layers.Dense(3, activation=activation, kernel_constraint=keras.constraints.NonNeg())
    return keras.Sequential([keras.Input((5,)), first, *middle, last])


def train_in_keras(model, x, y, loss, optimizer=None, **more):
    """The losses of three steps."""
    model.compile(optimizer or keras.optimizers.SGD(0.1), loss, **more)
    losses = []
    for _ in range(3):
        model.reset_metrics()
        losses.append(model.train_on_batch(x, y, return_dict=True)["loss"])
    return losses


def assert_same(model, expected, atol=2e-6):
    for got, wanted in zip(model.get_weights(), expected.get_weights(), strict=True):
        np.testing.assert_allclose(got, wanted, atol=atol)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("activation", "loss", "y"),
    [
        ("softmax", "categorical_crossentropy", ONE_HOT),
        ("softmax", "sparse_categorical_crossentropy", CLASSES),
        ("softmax", "kl_divergence", ONE_HOT),
        ("sigmoid", "binary_crossentropy", ONE_HOT),
        ("sigmoid", "mse", ONE_HOT),
        ("softmax", keras.losses.CategoricalFocalCrossentropy(), ONE_HOT),
    ],
)
def test_steps_equal_train_on_batch(activation, loss, y):
    expected, model = make(activation), make(activation)
    losses = train_in_keras(expected, X, y, loss)
    history = nnlo.fit(model, (X, y), (X, y), loss=loss, metrics=["mae"] * (y.ndim - 1), **SGD, **QUIET)
    assert_same(model, expected)
    assert [epoch["loss"] for epoch in history["epochs"]] == pytest.approx(losses, rel=1e-5)
    last = history["epochs"][-1]
    assert last["val_loss"] == pytest.approx(expected.evaluate(X, y, verbose=0), rel=1e-5)
    predicted = expected.predict(X, verbose=0)
    np.testing.assert_allclose(nnlo.predict(model, X), predicted, atol=1e-5)
    if y.ndim == 2:
        assert last["val_mae"] == pytest.approx(np.abs(predicted - y).mean(), rel=1e-5)


def test_a_linear_output_is_logits():
    expected, model = make(None), make(None)
    train_in_keras(expected, X, ONE_HOT, keras.losses.CategoricalCrossentropy(from_logits=True))
    nnlo.fit(model, (X, ONE_HOT), **SGD, **QUIET)
    assert_same(model, expected)


def test_regularizers_count_with_class_weights():
    expected, model = make(), make()
    losses = train_in_keras(expected, X, CLASSES, "sparse_categorical_crossentropy")
    history = nnlo.fit(model, (X, CLASSES), class_weights=["2", "2", "2"], **SGD, **QUIET)
    assert_same(model, expected)
    assert history["epochs"][-1]["loss"] == pytest.approx(losses[-1], rel=1e-5)


@pytest.mark.parametrize("mode", ["downpour", "local"])
def test_fit_uses_what_was_compiled(mode, caplog):
    def optimizer():
        return keras.optimizers.Adam(keras.optimizers.schedules.ExponentialDecay(0.05, 1, 0.5), clipnorm=0.1)

    loss = keras.losses.CategoricalCrossentropy(label_smoothing=0.2)
    expected, model = make(), make()
    train_in_keras(expected, X, ONE_HOT, loss, optimizer())
    model.compile(optimizer(), loss, metrics=["accuracy"])
    history = nnlo.fit(model, (X, ONE_HOT), mode=mode, **QUIET)
    assert_same(model, expected, 2e-5)
    assert "acc" in history["epochs"][-1] and "compile()" not in caplog.text
    nnlo.fit(model, (X, ONE_HOT), loss="mse", metrics=["mae"], **SGD, **QUIET)
    assert all(f"{part} of the model's compile()" in caplog.text for part in ("loss", "optimizer", "metrics"))


@pytest.mark.parametrize("is_compiled", [False, True])
def test_groups_meet_inputs_and_outputs_by_name(is_compiled):
    def two_heads():
        keras.utils.set_random_seed(1)
        inputs = [keras.Input((5,), name="z"), keras.Input((5,), name="a")]
        hidden = layers.Dense(4)(layers.Concatenate()(inputs))
        return keras.Model(inputs, [layers.Dense(3, activation="softmax", name=name)(hidden) for name in "qb"])

    with h5py.File("a.h5", "w") as file:
        file.update({"features/z": X, "features/a": -X[::-1], "labels/q": ONE_HOT, "labels/b": ONE_HOT[::-1]})
    expected, model = two_heads(), two_heads()
    more = {"loss_weights": [1.0, 0.3]} if is_compiled else {}
    losses = ["categorical_crossentropy", "mse" if is_compiled else "categorical_crossentropy"]
    train_in_keras(expected, [X, -X[::-1]], [ONE_HOT, ONE_HOT[::-1].copy()], losses, **more)
    if is_compiled:
        model.compile("sgd", losses, **more)
    nnlo.fit(model, "a.h5", **SGD, **QUIET)
    assert_same(model, expected)


def test_a_subclass_is_built_by_the_first_batch_and_has_its_classes_last():
    class Tagger(keras.Model):
        def __init__(self):
            super().__init__()
            self.dense = layers.Dense(5, kernel_initializer=keras.initializers.GlorotUniform(3))
            self.lift = layers.Lambda(lambda x: keras.ops.stack([x, x * x], -1))

        def call(self, x):
            return keras.ops.softmax(self.dense(self.lift(x)))

    y = (X > 1).astype("int64")
    expected, model = Tagger(), Tagger()
    train_in_keras(expected, X, y, "sparse_categorical_crossentropy")
    nnlo.fit(model, (X, y), loss="sparse_categorical_crossentropy", **SGD, **QUIET)
    assert_same(model, expected)


@pytest.mark.parametrize(
    "options", [{"mode": "allreduce"}, {"synchronous": True}, {"n_processes": 2, "batch": 16}], ids=str
)
def test_ranks_in_step_equal_the_joined_batch(options):
    expected, model = make(normalizes=False), make(normalizes=False)
    train_in_keras(expected, X, ONE_HOT, "categorical_crossentropy")
    nnlo.fit(model, (X, ONE_HOT), comm=VirtualWorld(3), **SGD, **(QUIET | {"batch": 8} | options))
    assert_same(model, expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", list(MODES))
def test_the_saved_model_has_statistics_and_obeys_constraints(mode):
    model = make()
    options = QUIET | {"batch": 4, "epochs": 2, "output": "out", "trial_name": "t", "mode": mode}
    nnlo.fit(model, (X, ONE_HOT), comm=VirtualWorld(3), **options)
    (path,) = Path("out").glob("*.keras")
    saved = keras.saving.load_model(path)
    assert_same(saved, model, 0)
    first, *_, mean, _, last, _ = saved.get_weights()
    np.testing.assert_allclose(np.linalg.norm(first, axis=0), 1, atol=1e-5)
    assert last.min() >= 0 and np.abs(mean).max() > 0.005


def test_workers_draw_other_masks_and_resume_exactly():
    masks = []

    class Spy(layers.Layer):
        def call(self, x, training=False):
            if training and len(x) == 8:
                masks.append((x == 0).numpy().tobytes())
            return x

    def train(**options):
        model = make("softmax", layers.Dropout(0.5, seed=1), Spy(), layers.GaussianNoise(0.1))
        model.compile("adam", "categorical_crossentropy")
        nnlo.fit(model, (X, ONE_HOT), comm=VirtualWorld(3), mode="allreduce", **(QUIET | {"batch": 8} | options))
        return model

    whole = train()
    assert len(set(masks[-6:])) == 6
    train(epochs=1, checkpoint="saved")
    assert_same(train(restore="saved"), whole, 0)


def test_a_callback_saves_the_state_of_a_worker_in_its_process():
    model = make(None)
    model.compile(keras.optimizers.Adam(0.01), "mse")
    nnlo.fit(
        model, (X, ONE_HOT), callbacks=[keras.callbacks.ModelCheckpoint("last.keras")], split_batches=True, **QUIET
    )
    saved = keras.saving.load_model("last.keras").optimizer.variables
    assert saved[-1].value.any()
    torch.testing.assert_close([part.value for part in saved], [part.value for part in model.optimizer.variables])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("workers", [1, 3])
def test_an_extended_run_has_the_rates_and_the_best_weights_of_keras(workers):
    def callbacks():
        return [
            keras.callbacks.ReduceLROnPlateau(patience=1, factor=0.5, min_delta=100),
            keras.callbacks.EarlyStopping(patience=4, min_delta=100, restore_best_weights=True),
        ]

    expected = make(normalizes=False)
    expected.compile(keras.optimizers.SGD(0.1), "categorical_crossentropy")
    done = expected.fit(X, ONE_HOT, 16, 9, 0, callbacks(), validation_data=(X, ONE_HOT))
    for epochs in (3, 9):
        model = make(normalizes=False)
        options = QUIET | SGD | {"epochs": epochs, "split_batches": True, "checkpoint": "saved", "restore": "auto"}
        comm = VirtualWorld(1 + workers)
        history = nnlo.fit(model, (X, ONE_HOT), (X, ONE_HOT), callbacks=callbacks(), comm=comm, **options)
    assert [entry["lr"] for entry in history["epochs"]] == pytest.approx(done.history["learning_rate"])
    assert_same(model, expected, 1e-5)


def test_callbacks_of_keras_do_what_they_do_there():
    def callbacks(name):
        return [
            keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate * 0.9),
            keras.callbacks.ReduceLROnPlateau(patience=1, factor=0.5),
            keras.callbacks.EarlyStopping(patience=3, restore_best_weights=True),
            keras.callbacks.ModelCheckpoint(f"{name}.keras", monitor="val_accuracy", save_best_only=True),
            keras.callbacks.CSVLogger(f"{name}.csv"),
            keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: batches.append(batch)),
        ]

    batches = []
    wrong = (X, np.roll(ONE_HOT, 1, 1))
    expected, model = make(None), make(None)
    expected.compile(keras.optimizers.SGD(0.5), keras.losses.CategoricalCrossentropy(True), metrics=["accuracy"])
    done = expected.fit(X, ONE_HOT, 16, 20, 0, callbacks("keras"), validation_data=wrong)
    options = QUIET | {"epochs": 20, "optimizer": "sgd", "lr": 0.5, "output": "out", "trial_name": "t"}
    history = nnlo.fit(model, (X, ONE_HOT), wrong, callbacks=callbacks("nnlo"), **options)
    assert len(done.epoch) < 19 and history["stop_reason"] == "EarlyStopping"
    assert set(batches) == {0}
    assert_same(model, expected, 1e-5)
    assert_same(keras.saving.load_model(next(Path("out").glob("*.keras"))), expected, 1e-5)
    assert_same(keras.saving.load_model("nnlo.keras"), keras.saving.load_model("keras.keras"), 1e-5)
    got, wanted = (list(csv.DictReader(Path(f"{name}.csv").read_text().splitlines())) for name in ("nnlo", "keras"))
    for row, other in zip(got, wanted, strict=True):
        assert {key: float(row[key]) for key in other} == pytest.approx({k: float(v) for k, v in other.items()}, 1e-4)


def test_early_stopping_leaves_the_weights_of_its_last_epoch():
    class Stop(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs):
            self.weights = self.model.get_weights()
            self.model.stop_training = epoch == 1

    model, stop = make(), Stop()
    history = nnlo.fit(model, (X, ONE_HOT), (X, ONE_HOT), callbacks=[stop], **(QUIET | {"epochs": 9, "batch": 4}))
    assert len(history["epochs"]) == 2
    for got, wanted in zip(model.get_weights(), stop.weights, strict=True):
        np.testing.assert_array_equal(got, wanted)


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_builder_may_return_the_same_model_each_time(ranks):
    def train(build):
        comm = VirtualWorld(ranks) if ranks > 1 else None
        return train_here(comm, Rows(X, CLASSES, 4), nnlo.Algo(mode="local"), build).state

    expected = train(make)
    model = make()
    assert same_bits(train(lambda: model), expected)


def test_validate_every_0_turns_validation_off():
    history = nnlo.fit(torch.nn.Linear(5, 3), (X, CLASSES), (X, CLASSES), validate_every=0, **QUIET)
    assert not history["validations"] and "val_loss" not in history["epochs"][-1]


def test_what_would_train_otherwise_is_refused():
    class Own(keras.Sequential):
        def train_step(self, data):
            return {}

    class OwnTest(keras.Sequential):
        def test_step(self, data):
            return {}

    def step(model, batch, optimizers):
        model(batch[0]).sum().backward()
        optimizers.step()

    manual = {"step": step, "optimizer": lambda model: torch.optim.SGD(model.parameters()), "mode": "allreduce"}
    stateful = keras.Sequential([keras.Input((5, 1), batch_size=16), layers.GRU(3, stateful=True)])
    for model, options, message in [
        (stateful, {}, "is stateful"),
        (Own([keras.Input((5,)), layers.Dense(3)]), {}, "Own.train_step would not be called"),
        (make(), {"comm": VirtualWorld(4), "n_servers": 2}, "cannot apply the Keras model's constraints"),
        (make(), {"comm": VirtualWorld(3), **manual}, "one Keras model for several workers"),
        (OwnTest([keras.Input((5,)), layers.Dense(3)]), {"val_data": (X, ONE_HOT)}, "OwnTest.test_step would not"),
        (keras.Sequential([keras.Input((37,)), layers.Dense(3)]), {}, "expected .*37"),
        (make(), {"metrics": [keras.metrics.Precision()]}, "is a Keras metric"),
        (make(), {"callbacks": [keras.callbacks.EarlyStopping()]}, "val_loss is not measured"),
        (make(), {"callbacks": [keras.callbacks.ModelCheckpoint("a.keras", save_freq=2)]}, "save_freq"),
    ]:
        with pytest.raises(OptionsError, match=message):
            nnlo.fit(model, (X, ONE_HOT), **QUIET, **options)


def test_a_second_fit_goes_on_from_the_optimizers_state():
    expected, model = make(normalizes=False), make(normalizes=False)
    train_in_keras(expected, X, ONE_HOT, "mse", keras.optimizers.Adam(0.05))
    model.compile(keras.optimizers.Adam(0.05), "mse")
    model.train_on_batch(X, ONE_HOT)
    nnlo.fit(model, (X, ONE_HOT), comm=VirtualWorld(3), mode="allreduce", batch=8, epochs=1, verbose=False)
    nnlo.fit(model, (X, ONE_HOT), optimizer=model.optimizer, batch=16, epochs=1, verbose=False)
    assert_same(model, expected, 2e-5)


def test_the_metrics_of_an_epoch_are_those_of_all_workers_samples():
    model = make(normalizes=False)
    for layer in model.layers:
        layer.kernel._constraint = None
    scores = [keras.metrics.AUC(name="area"), keras.metrics.F1Score()]
    model.compile(keras.optimizers.SGD(0.0), "categorical_crossentropy", weighted_metrics=scores)
    weights = np.arange(16, dtype="float32")
    expected = model.evaluate(X, ONE_HOT, sample_weight=weights, return_dict=True, verbose=0)
    options = {"comm": VirtualWorld(4), "batch": 2, "epochs": 3, "target_metric": "area,>,0", "verbose": False}
    (epoch,) = nnlo.fit(model, (X, ONE_HOT), sample_weight=weights, mode="allreduce", **options)["epochs"]
    assert epoch["area"] == pytest.approx(expected["area"])
    assert [epoch[f"f1_score_{number}"] for number in range(3)] == pytest.approx(expected["f1_score"].tolist())


def test_a_py_dataset_is_shuffled_between_epochs_and_shared_by_the_workers():
    class Shuffled(keras.utils.PyDataset):
        order = np.arange(16)

        def __len__(self):
            return 4

        def __getitem__(self, number):
            rows = self.order[4 * number :][:4]
            return X[rows], CLASSES[rows]

        def on_epoch_end(self):
            self.order = np.random.permutation(16)

    model, data = keras.Sequential([layers.Dense(3, "softmax")]), Shuffled()
    model.compile(keras.optimizers.SGD(0.0), "sparse_categorical_crossentropy")
    history = nnlo.fit(model, data, comm=VirtualWorld(3), mode="allreduce", epochs=2, verbose=False)
    assert [epoch["loss"] for epoch in history["epochs"]] == pytest.approx([model.evaluate(X, CLASSES, verbose=0)] * 2)
    assert list(data.order) != list(range(16))
    np.testing.assert_allclose(nnlo.predict(model, data), model.predict(X[data.order], verbose=0), atol=1e-6)


def test_a_subclass_without_call_trains_with_a_step():
    class Pair(keras.Model):
        def __init__(self):
            super().__init__()
            self.encoder, self.decoder = layers.Dense(2), layers.Dense(5)

    def step(model, batch):
        return (model.decoder(model.encoder(batch)) - batch).square().mean()

    model = Pair()
    first, *_, last = nnlo.fit(model, X, step=step, **SGD, **QUIET)["epochs"]
    assert step(model, torch.tensor(X)) < last["loss"] < first["loss"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda optimizer: optimizer.iterations.assign(0), "the optimizer's variables were changed"),
        (lambda optimizer: setattr(optimizer, "clipnorm", 1.0), "clipnorm cannot become 1.0"),
    ],
)
def test_what_workers_cannot_follow_ends_the_training(change, message):
    model = make()
    model.compile("adam", "mse")
    callback = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: change(model.optimizer))
    with pytest.raises(TrainingError, match=message):
        nnlo.fit(model, (X, ONE_HOT), callbacks=[callback], **QUIET)


def test_the_landscape_has_the_models_own_loss():
    model = make()
    model.compile("sgd", keras.losses.CategoricalCrossentropy(label_smoothing=0.2))
    for layer in (model.layers[0], model.layers[-1]):
        layer.kernel.assign(layer.kernel.constraint(layer.kernel))
    results = analyze(model, None, (X, ONE_HOT), measure="slice", points=3)
    assert results["loss"] == pytest.approx(model.evaluate(X, ONE_HOT, verbose=0))


def test_nnlo_does_not_import_keras():
    program = "import sys, nnlo.api, nnlo.search_api, nnlo.drivers.TrainingDriver; sys.exit('keras' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("masks", "settings", "options"),
    [
        (True, {}, {"comm": 3, "mode": "allreduce"}),
        (False, {"ignore_class": 0}, {"comm": 3, "synchronous": True}),
        (False, {"reduction": "mean_with_sample_weight"}, {"sync_every": 2}),
        (True, {"reduction": "mean_with_sample_weight", "ignore_class": 1}, {"comm": 3, "synchronous": True}),
    ],
)
def test_averaged_batches_count_with_what_their_loss_is_the_mean_over(masks, settings, options):
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, 7, (16, 5)) * (np.arange(5) < rng.integers(1, 6, (16, 1)))
    weights = rng.uniform(0, 4, (16, 5)).astype("float32")
    models = []
    for _ in range(2):
        keras.utils.set_random_seed(1)
        embedding = layers.Embedding(7, 4, mask_zero=masks, embeddings_regularizer="l2")
        models.append(keras.Sequential([keras.Input((5,), dtype="int32"), embedding, layers.Dense(7, "softmax")]))
        loss = keras.losses.SparseCategoricalCrossentropy(**settings)
        models[-1].compile(keras.optimizers.SGD(1.0), loss, metrics=["accuracy"] * masks)
    theirs, ours = models
    data = (tokens, tokens, weights)
    validation = {"validation_data": data, "validation_batch_size": 8}
    expected = theirs.fit(tokens, tokens, sample_weight=weights, epochs=3, verbose=0, **validation).history
    if "comm" in options:
        options = options | {"comm": VirtualWorld(options["comm"])}
    history = nnlo.fit(ours, data, data, **(QUIET | {"batch": 8} | options))
    for got, wanted in zip(ours.get_weights(), theirs.get_weights(), strict=True):
        np.testing.assert_allclose(got, wanted, atol=1e-6)
    for name, values in expected.items():
        assert [epoch[name] for epoch in history["epochs"]] == pytest.approx(values, rel=1e-5), name
    assert ("acc" in history["epochs"][0]) == (masks or "ignore_class" not in settings)


def test_a_build_may_read_searched_options_from_its_keywords():
    def build(**params):
        assert "weight_decay" not in params
        model = keras.Sequential([keras.Input(X.shape[1:], params["batch_size"]), keras.layers.Dense(3)])
        model.compile(keras.optimizers.AdamW(params["learning_rate"] / 2), "mse")
        return model

    space = {"learning_rate": [1e-6, 0.03], "batch_size": [4], "weight_decay": [0.25]}
    result = nnlo.search(build, space, (X, ONE_HOT), (X, ONE_HOT), trials=2, epochs=2, verbose=False)
    optimizer = result.best_model.optimizer
    assert result.best_params["learning_rate"] == 0.03
    assert (float(optimizer.learning_rate), optimizer.weight_decay) == pytest.approx((0.03, 0.25))
    assert result.best_model.evaluate(X, ONE_HOT, 4, verbose=0) == pytest.approx(result.best_value, 1e-5)


@pytest.mark.parametrize("from_logits", [False, True])
@pytest.mark.parametrize("loss", [None, "binary_crossentropy"])
def test_several_binary_outputs_get_a_binary_accuracy(from_logits, loss):
    labels = (X[:, :3] > 1).astype("float32")
    model = make(None if from_logits else "sigmoid")
    model.compile("sgd", keras.losses.BinaryCrossentropy(from_logits))
    history = nnlo.fit(model, (X, labels), (X, labels), loss=loss, **QUIET)
    decisions = model.predict(X, verbose=0) > (0 if from_logits else 0.5)
    assert history["epochs"][-1]["val_acc"] == pytest.approx((decisions == labels).mean())


def test_the_refusal_of_tensorboard_names_the_option():
    with pytest.raises(OptionsError, match="give tensorboard="):
        nnlo.fit(make(), (X, CLASSES), callbacks=[keras.callbacks.TensorBoard()])


def test_the_trials_of_the_set_up_keep_a_list_of_layers():
    class Stack(keras.Model):
        def __init__(self):
            super().__init__()
            self.blocks = [layers.Dense(3, "tanh", kernel_initializer=keras.initializers.Identity()) for _ in range(2)]

        def call(self, x):
            for block in self.blocks:
                x = block(x)
            return x

    expected, model = Stack(), Stack()
    train_in_keras(expected, X, ONE_HOT, "mse")
    model(X)
    model.compile(keras.optimizers.SGD(0.1), "mse")
    nnlo.fit(model, (X, ONE_HOT), split_batches=True, comm=VirtualWorld(3), **QUIET)
    assert_same(model, expected)
