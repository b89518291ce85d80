"""Keras models that add a term to their loss, and the check of their training with split batches."""

import numpy as np
import pytest

import nnlo

X = np.random.default_rng(0).random((23, 5)).astype("float32")
Y = (X[:, :1] < 0.3).astype("float32")


def sparsity(hidden):
    return 0.01 * hidden.sum(0).square().sum()


def gathered_sum(hidden):
    return 0.01 * nnlo.gather(hidden).square().sum()


def gathered_sparsity(hidden):
    rows = nnlo.gather(hidden)
    return sparsity(rows) / len(rows)


def build(loss, term=None, only_in_training=False, **regularisers):
    keras = pytest.importorskip("keras")

    class Penalty(keras.layers.Layer):
        def call(self, hidden, training=False):
            if term and (training or not only_in_training):
                self.add_loss(term(hidden))
            return hidden

        def compute_output_shape(self, shape):
            return shape

    keras.utils.set_random_seed(0)
    layers = [keras.layers.Dense(3, **regularisers), Penalty(), keras.layers.Dense(1, "sigmoid")]
    model = keras.Sequential([keras.Input((5,)), *layers])
    model.compile(keras.optimizers.SGD(0.1), loss)
    return model


def list_warnings(model, comm):
    """Train the model; returns the warnings."""
    history = nnlo.fit(model, (X, Y), batch=12, epochs=1, shuffle=False, split_batches=True, verbose=False, comm=comm)
    return history.get("warnings", [])


def check_added_term(comm, original=None, **options):
    """The model gets the weights of Keras' own fit, and no warning. Keras gets the `original` options, if any."""
    plain, model = build(**original or options), build(**options)
    plain.fit(X, Y, batch_size=12, shuffle=False, verbose=0)
    assert not list_warnings(model, comm)
    for trained, wanted in zip(model.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(trained, wanted, atol=1e-5)
