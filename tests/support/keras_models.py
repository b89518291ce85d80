"""Models in the styles of the Keras guides, and their comparison with `model.fit` and `model.evaluate`."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import pytest

import nnlo
from nnlo.keras.backend import import_keras

keras = import_keras()
layers, metrics, optimizers, ops = keras.layers, keras.metrics, keras.optimizers, keras.ops

RNG = np.random.default_rng(0)
X = RNG.normal(size=(20, 6)).astype("float32")
CLASSES = X[:, :3].argmax(1)
ONE_HOT = np.eye(3, dtype="float32")[CLASSES]
RARE = (X[:, :1] > 0.5).astype("float32")
WEIGHTS = RNG.uniform(0, 4, 20).astype("float32")
TOKENS = RNG.integers(1, 7, (20, 5)) * (np.arange(5) < RNG.integers(1, 6, (20, 1)))
SPARSE = "sparse_categorical_crossentropy"
#: An epoch has batches of 8, 8 and 4 samples.
BATCH = 8


class Batches(keras.utils.PyDataset):
    def __init__(self, arrays):
        super().__init__()
        self.arrays = arrays

    def __len__(self):
        return 3

    def __getitem__(self, number):
        return keras.tree.map_structure(lambda array: array[number * BATCH :][:BATCH], self.arrays)


@dataclass
class Case:
    """A compiled model, its data as `(x, y, sample_weight)` or a part of that, and further arguments of both `fit`s."""

    model: Any
    data: tuple
    arguments: dict = field(default_factory=dict)
    #: Keys that only nnlo's history has, with Keras' keys of the same values.
    aliases: dict = field(default_factory=dict)
    tolerance: float = 2e-5


def network(*middle, units=3, activation="softmax", optimizer=None, loss=SPARSE, **settings):
    model = keras.Sequential([keras.Input((6,)), layers.Dense(5, "tanh"), *middle, layers.Dense(units, activation)])
    model.compile(optimizer or optimizers.SGD(0.1), loss, **settings)
    return model


def classifier():
    first = layers.Dense(4, kernel_regularizer="l2", kernel_constraint=keras.constraints.MinMaxNorm(0.1, 0.2, 0.5))
    scores = ["accuracy", metrics.TopKCategoricalAccuracy(2), metrics.F1Score("macro")]
    model = network(first, layers.BatchNormalization(), loss="categorical_crossentropy", metrics=scores)
    return Case(model, (X, ONE_HOT), aliases={"acc": "accuracy", "f1": "f1_score"})


def metrics_with_settings():
    scores = [metrics.AUC(curve="PR", name="auc"), metrics.BinaryAccuracy(threshold=0.6), metrics.Recall(0.4, name="r")]
    model = network(units=1, activation="sigmoid", loss="binary_crossentropy", metrics=scores)
    return Case(model, (X, RARE), {"class_weight": {1: 3.0}}, {"binary_acc": "binary_accuracy"})


def two_outputs():
    inputs = {"b": keras.Input((6,), name="b"), "a": keras.Input((6,), name="a")}
    hidden = layers.Dense(5, "tanh")(layers.Concatenate()([inputs["a"], inputs["b"]]))
    model = keras.Model(inputs, [layers.Dense(3, "softmax", name="kind")(hidden), layers.Dense(1, name="size")(hidden)])
    scores = {"kind": ["accuracy"], "size": [metrics.RootMeanSquaredError(), "mae"]}
    model.compile("adam", {"kind": SPARSE, "size": "mse"}, {"kind": 1.0, "size": 0.3}, scores)
    data = ({"a": X, "b": X[::-1].copy()}, {"kind": CLASSES, "size": 3 * X[:, :1]})
    return Case(model, data, aliases={"acc": "kind_accuracy"})


def masked_sequences():
    parts = [layers.Embedding(7, 4, mask_zero=True), layers.GRU(4, return_sequences=True), layers.Dense(7)]
    model = keras.Sequential([keras.Input((5,), dtype="int32"), *parts])
    model.compile(optimizers.RMSprop(0.05), keras.losses.SparseCategoricalCrossentropy(True), metrics=["accuracy"])
    return Case(model, (TOKENS, TOKENS))


def sample_weights():
    model = network(units=1, activation=None, loss="huber", metrics=["mae"], weighted_metrics=["mae"])
    return Case(model, (X, 2 * X[:, :1] + 5, WEIGHTS))


def schedule_and_exclusions():
    class Warm(optimizers.schedules.LearningRateSchedule):
        def __call__(self, step):
            return 0.01 * ops.cast(step + 1, "float32")

    optimizer = optimizers.AdamW(Warm(), weight_decay=0.5, global_clipnorm=0.1, loss_scale_factor=64.0)
    optimizer.exclude_from_weight_decay(var_names=["bias"])
    return Case(network(optimizer=optimizer), (X, CLASSES))


def variables_by_name():
    optimizer = optimizers.Muon(0.02, exclude_layers=["head"], gradient_accumulation_steps=2)
    return Case(network(layers.Dense(4, name="head"), optimizer=optimizer), (X, CLASSES), tolerance=1e-3)


def mixed_float16():
    keras.mixed_precision.set_global_policy("mixed_float16")
    try:  # without scaling, gradients as small as these vanish
        model = network(optimizer=optimizers.SGD(1e6), loss_weights=[1e-7])
    finally:
        keras.mixed_precision.set_global_policy("float32")
    return Case(model, (X, CLASSES), tolerance=2e-3)


def autoencoder_with_add_loss():
    class Coder(keras.Model):
        def __init__(self):
            super().__init__()
            self.down, self.up, self.error = layers.Dense(2), layers.Dense(6), metrics.Mean(name="error")

        def call(self, x):
            difference = self.up(self.down(x)) - x
            self.add_loss(ops.mean(difference**2))
            self.error.update_state(ops.abs(difference))
            return difference

    model = Coder()
    model(X)
    model.compile(optimizers.SGD(0.1))
    return Case(model, (X,))


def own_loss_and_metric():
    class Worst(keras.Metric):
        """Its state does not add up, so only validation measures it."""

        def __init__(self):
            super().__init__(name="worst")
            self.error = self.add_variable((), "zeros")

        def update_state(self, y_true, y_pred, sample_weight=None):
            self.error.assign(ops.maximum(self.error, ops.max(ops.abs(y_true - y_pred))))

        def result(self):
            return self.error

    class Robust(keras.Sequential):
        def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
            return ops.mean(ops.abs(y - y_pred)) * (2 if training else 1)

    model = Robust([keras.Input((6,)), layers.Dense(2)])
    model.compile(optimizers.SGD(0.1), metrics=[Worst(), metrics.R2Score()])
    return Case(model, (X, X[:, :2].copy()))


def callbacks_that_change_things():
    class Penalty(layers.Layer):
        beta = 0.0

        def call(self, code):
            self.add_loss(self.beta * ops.mean(code * code))
            return code

    class Anneal(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs):
            optimizer = self.model.optimizer
            optimizer.learning_rate = logs["val_accuracy"] / int(optimizer.iterations)
            optimizer.momentum = 0.3
            self.model.layers[1].beta = 2.0
            logs["score"] = self.model.evaluate(X, CLASSES, verbose=0)[0]

    model = network(Penalty(), optimizer=optimizers.SGD(0.1, momentum=0.9), metrics=["accuracy"])
    return Case(model, (X, CLASSES), {"callbacks": [Anneal(), keras.callbacks.ReduceLROnPlateau()]})


CASES = (
    classifier,
    metrics_with_settings,
    two_outputs,
    masked_sequences,
    sample_weights,
    schedule_and_exclusions,
    variables_by_name,
    mixed_float16,
    autoencoder_with_add_loss,
    own_loss_and_metric,
    callbacks_that_change_things,
)


def build(make):
    keras.backend.clear_session(free_memory=False)
    keras.utils.set_random_seed(1)
    return make()


def check_against_keras(make, **options):
    """Two epochs give the weights, the optimizer and the history of Keras; the last validation is its `evaluate`."""
    theirs, ours = build(make), build(make)
    data = Batches(theirs.data)
    expected = theirs.model.fit(data, validation_data=data, epochs=2, shuffle=False, verbose=0, **theirs.arguments)
    options |= {"batch": BATCH, "epochs": 2, "shuffle": False, "verbose": False}
    history = nnlo.fit(ours.model, data, ours.data, **ours.arguments, **options)
    close = partial(np.testing.assert_allclose, rtol=ours.tolerance * 10, atol=ours.tolerance)
    for got, wanted in zip(ours.model.get_weights(), theirs.model.get_weights(), strict=True):
        close(got, wanted)
    optimizers = [getattr(case.model.optimizer, "inner_optimizer", case.model.optimizer) for case in (ours, theirs)]
    for got, wanted in zip(*(optimizer.variables for optimizer in optimizers), strict=True):
        close(got.numpy(), wanted.numpy(), err_msg=wanted.path)
    for name, values in expected.history.items():
        if name != "worst":
            close([epoch[name] for epoch in history["epochs"]], values, err_msg=name)
    last = history["epochs"][-1]
    for name, value in ours.model.evaluate(data, verbose=0, return_dict=True).items():
        assert last[f"val_{name}"] == pytest.approx(value, rel=1e-6), name
    for alias, name in ours.aliases.items():
        assert (last[alias], last[f"val_{alias}"]) == (last[name], last[f"val_{name}"])
    assert "worst" not in last and "top5" not in last
