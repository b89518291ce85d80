"""With split batches, a compiled loss that is no known mean gets the global batch, as in Keras' own fit."""

import logging

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.keras_terms import build, check_added_term, list_warnings, sparsity

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

RANDOM = np.random.default_rng(0)
X = RANDOM.integers(0, 4, size=(23, 5))
Y = (RANDOM.random((23, 5, 1)) < 0.3).astype("float32")
WEIGHTS = RANDOM.random((23, 5)).astype("float32")


def relative_error(labels, output):
    return keras.ops.square(output - labels) / (1 + keras.ops.sum(labels))


def make_model(loss, outputs, has_mask=True):
    keras.utils.set_random_seed(0)
    tokens = keras.Input((5,), dtype="int32")
    hidden = keras.layers.Embedding(4, 3, mask_zero=has_mask, embeddings_regularizer="l2")(tokens)
    heads = [keras.layers.Dense(1, "sigmoid", name=name)(hidden) for name in "ab"[:outputs]]
    model = keras.Model(tokens, heads if outputs > 1 else heads[0])
    model.compile(keras.optimizers.SGD(0.1), loss)
    return model


CASES = {
    "dice": (lambda: keras.losses.Dice(), 1, (X, Y)),
    "function": (lambda: lambda labels, output: relative_error(labels, output)[..., 0], 1, (X, Y, WEIGHTS)),
    "sum": (lambda: keras.losses.MeanSquaredError(reduction="sum"), 1, (X, Y, WEIGHTS)),
    "two outputs": (lambda: [keras.losses.Dice(), "mse"], 2, (X, (Y, 1 - Y))),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", CASES)
def test_weights_and_figures_are_those_of_keras(name, caplog):
    make_loss, outputs, (x, y, *weights) = CASES[name]
    plain, model = (make_model(make_loss(), outputs) for _ in range(2))
    options = {"sample_weight": weights[0]} if weights else {}
    expected = plain.fit(x, y, batch_size=10, epochs=2, shuffle=False, verbose=0, **options).history
    samples = list(zip(x, zip(*y, strict=True) if outputs > 1 else y, *weights, strict=True))
    with caplog.at_level(logging.INFO, "nnlo"):
        history = nnlo.fit(model, DataLoader(samples, 10), epochs=2, split_batches=True, comm=VirtualWorld(4))
    assert "the loss gets the global batch" in caplog.text
    for trained, wanted in zip(model.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(trained, wanted, atol=1e-5)
    for key in ("a_loss", "b_loss", "loss") if outputs > 1 else ():
        assert history["epochs"][-1][key] == pytest.approx(expected[key][-1], rel=1e-5)


@pytest.mark.parametrize("loss", ["mse", keras.losses.Huber(), ["ce", keras.losses.mean_absolute_error]])
def test_means_of_keras_stay_local(loss, caplog):
    outputs = 2 if isinstance(loss, list) else 1
    data = DataLoader(list(zip(X, zip(Y, Y, strict=True) if outputs > 1 else Y, strict=True)), 10)
    model = make_model(loss, outputs, has_mask=outputs == 1)  # several masked outputs need the global batch
    with caplog.at_level(logging.INFO, "nnlo"):
        nnlo.fit(model, data, epochs=1, split_batches=True, comm=VirtualWorld(3))
    assert "in 2 parts" in caplog.text
    assert "the loss gets" not in caplog.text


NO_MEANS = {
    "sum": {"loss": "mse", "term": torch.sum},
    "in training": {"loss": "mse", "term": torch.sum, "only_in_training": True},
    "beside a gathered loss": {"loss": "dice", "term": torch.sum},
    "activity": {"loss": "mse", "activity_regularizer": sparsity},
}
MEANS = {
    "a sum as the only loss": {"loss": None, "term": torch.sum},
    "beside a gathered loss": {"loss": "dice", "term": torch.mean},
    "regularisers": {"loss": "mse", "kernel_regularizer": "l2", "activity_regularizer": "l1"},
}


@pytest.mark.parametrize("name", NO_MEANS)
def test_an_added_term_that_is_no_mean_gets_a_warning(name):
    [warning] = list_warnings(build(**NO_MEANS[name]), VirtualWorld(3))
    assert "add_loss" in warning
    assert "nnlo.gather" in warning


@pytest.mark.parametrize("name", MEANS)
def test_an_added_mean_gives_the_weights_of_keras(name):
    check_added_term(VirtualWorld(4), **MEANS[name])


def summed_squares(labels, output):
    return keras.ops.sum(keras.ops.square(output - labels))


@pytest.mark.parametrize("ranks", [0, 3])
@pytest.mark.parametrize("make_loss", [CASES["sum"][0], lambda: summed_squares], ids=["reduction", "function"])
def test_a_summed_loss_counts_each_validation_sample_equally(make_loss, ranks):
    model = make_model(make_loss(), 1, has_mask=False)
    comm = VirtualWorld(ranks) if ranks else None
    history = nnlo.fit(model, (X, Y), (X, Y), batch=10, epochs=1, comm=comm, verbose=False)
    penalty = float(sum(model.losses).detach())  # which each of the three batches has once
    total = np.square(model.predict(X, verbose=0) - Y).sum() + 3 * penalty
    assert history["epochs"][0]["val_loss"] == pytest.approx(total * 10 / len(X), rel=1e-4)
    assert nnlo.evaluate(model, (X, Y), batch=10)["loss"] == pytest.approx(total * 10 / len(X), rel=1e-4)
