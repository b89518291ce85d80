"""The warning that the loss of `compile()` is not used comes only if another loss was given."""

import numpy as np
import pytest

import nnlo

keras = pytest.importorskip("keras")
losses = keras.losses
pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(8, 3)).astype("float32")
ONE_HOT = np.eye(3, dtype="float32")[X.argmax(1)]


def own_loss(first, second):
    return ((first - second) ** 2).mean()


#: The arguments of `compile()`, the loss of `fit`, and whether they differ.
CASES = {
    "name": ({"loss": "categorical_crossentropy"}, "categorical_crossentropy", False),
    "alias": ({"loss": "mse"}, "mean_squared_error", False),
    "object and name": ({"loss": losses.Huber()}, "huber", False),
    "logits and name": ({"loss": losses.CategoricalCrossentropy(from_logits=True)}, "categorical_crossentropy", False),
    "name and object": ({"loss": "mse"}, losses.MeanSquaredError(), False),
    "list and function": ({"loss": ["mae"]}, losses.mean_absolute_error, False),
    "equal objects": ({"loss": losses.Huber(2.0)}, losses.Huber(2.0), False),
    "own function": ({"loss": own_loss}, own_loss, False),
    "other name": ({"loss": "mse"}, "mae", True),
    "other setting": ({"loss": losses.Huber(2.0)}, "huber", True),
    "other object": ({"loss": losses.Huber(2.0)}, losses.Huber(3.0), True),
    "other function": ({"loss": own_loss}, "mse", True),
    "weights": ({"loss": "mse", "loss_weights": 2.0}, "mse", True),
}


@pytest.mark.parametrize("case", list(CASES))
def test_only_another_loss_is_named(case, caplog):
    compiled, given, differs = CASES[case]
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(3)])
    model.compile("sgd", **compiled)
    nnlo.fit(model, (X, ONE_HOT), loss=given, epochs=1, verbose=False)
    assert ("the loss of the model's compile() is not used" in caplog.text) == differs


#: The arguments of `compile()`, if it is called, and whether its loss differs from "mse".
BESIDE_AN_ATTRIBUTE = {
    "not compiled": (None, False),
    "no loss": ({}, False),
    "same loss": ({"loss": "mse"}, False),
    "other loss": ({"loss": "mae"}, True),
    "unknown loss": ({"loss": "not registered"}, True),
}


@pytest.mark.parametrize("case", list(BESIDE_AN_ATTRIBUTE))
def test_an_attribute_named_loss_is_not_the_compiled_loss(case, caplog):
    compiled, differs = BESIDE_AN_ATTRIBUTE[case]
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(3)])
    if compiled is not None:
        model.compile("sgd", **compiled)
    model.loss = "a note of the script's"
    history = nnlo.fit(model, (X, ONE_HOT), loss="mse", epochs=1, verbose=False)
    assert history["train_samples"] == len(X)
    assert ("the loss of the model's compile() is not used" in caplog.text) == differs
