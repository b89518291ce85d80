"""Keras models with `BatchNormalization`, and the comparison of `sync_batchnorm` with `model.fit`."""

from __future__ import annotations

import numpy as np
import pytest
from torch.utils.data import DataLoader

import nnlo

#: Sequences, whose later steps are zeros in most samples.
X = np.random.default_rng(0).normal(size=(25, 3, 4)).astype("float32")
X *= np.arange(3)[:, None] <= np.arange(25)[:, None, None] % 3
Y = X[:, 0, :1] * X[:, 0, 1:2]


def nested(keras):
    """An activity regulariser comes before the layers' sums, and a frozen layer makes none."""
    layers = keras.layers
    inner = keras.Sequential([layers.Dense(5, activity_regularizer="l2"), layers.BatchNormalization(momentum=0.5)])
    return [layers.BatchNormalization(axis=1), inner, layers.BatchNormalization(trainable=False), layers.Flatten()]


def masked(keras):
    layers = keras.layers
    return [layers.Masking(), layers.Dense(5), layers.BatchNormalization(), layers.GlobalAveragePooling1D()]


NORM_MODELS = {"nested": nested, "masked": masked}


def build(make):
    keras = pytest.importorskip("keras")
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((3, 4)), *make(keras), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.05), "mse", metrics=["mae"])
    return model


def fit(model, comm, **options):
    """The last batch leaves all workers but one without a part."""
    loader = DataLoader(list(zip(X, Y, strict=True)), 11)
    options = {"epochs": 2, "split_batches": True, "verbose": False, **options}
    return nnlo.fit(model, loader, (X, Y), comm=comm, **options)


def check_batch_normalization(make, comm):
    """With `log_every`, rank 0 needs the model's metrics while the worker there may be within its next step."""
    plain = build(make)
    expected = plain.fit(X, Y, batch_size=11, epochs=2, shuffle=False, verbose=0).history
    model = build(make)
    history = fit(model, comm, log_every=1)
    for name in ("loss", "mae"):
        assert [entry[name] for entry in history["epochs"]] == pytest.approx(expected[name], abs=1e-5)
    for weights, reference in zip(model.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(weights, reference, atol=1e-5)
    assert not any("_moments" in vars(layer) for layer in model.layers)
