"""Keras models whose losses are means over tokens, and the comparison of their training with `model.fit`."""

import numpy as np
import pytest

import nnlo
from tests.support.keras_models import SPARSE, keras, layers

RANDOM = np.random.default_rng(0)
TOKENS = RANDOM.integers(1, 7, (12, 5)) * (np.arange(5) < RANDOM.integers(1, 6, (12, 1)))
#: In batches of 5, 5 and 2 samples, a part and a whole batch have only the class 0.
KINDS = np.array([0, 0, 1, 2, 1, 2, 0, 1, 2, 2, 0, 0])
WEIGHTS = RANDOM.uniform(0, 4, 12).astype("float32")
LABELS = {"tags": TOKENS, "kind": KINDS, "size": (TOKENS > 0).sum(1)}


def sparse(**settings):
    return keras.losses.SparseCategoricalCrossentropy(**settings)


#: Whether the model has a mask, the loss of each of its outputs, and the weights of the samples.
CASES = {
    "a mask and two outputs": (True, {"tags": SPARSE, "kind": SPARSE}, None),
    "two ignored classes": (False, {"tags": sparse(ignore_class=0), "kind": sparse(ignore_class=0)}, None),
    "weighted means": (False, {"size": SPARSE, "kind": sparse(reduction="mean_with_sample_weight")}, WEIGHTS),
    "a mask": (True, {"tags": SPARSE}, None),
    "an ignored class": (False, {"kind": sparse(ignore_class=0)}, None),
}


def build(has_mask, losses):
    keras.utils.set_random_seed(0)
    tokens = keras.Input((5,), dtype="int32")
    hidden = layers.Embedding(7, 4, "normal", mask_zero=has_mask)(tokens)
    pooled = layers.GlobalAveragePooling1D()(hidden)
    outputs = [layers.Dense(7, "softmax", name=name)(hidden if name == "tags" else pooled) for name in losses]
    model = keras.Model(tokens, outputs if len(outputs) > 1 else outputs[0])
    model.compile(keras.optimizers.SGD(1.0), list(losses.values()), loss_weights=[1.0, 0.5][: len(losses)])
    return model


def check_masked(name, **options):
    """An epoch gives the weights and the logged losses of Keras, and no warning."""
    has_mask, losses, weights = CASES[name]
    plain, model = build(has_mask, losses), build(has_mask, losses)
    y = [LABELS[output] for output in losses] if len(losses) > 1 else LABELS[next(iter(losses))]
    expected = plain.fit(TOKENS, y, sample_weight=weights, batch_size=5, shuffle=False, verbose=0).history
    settings = {"batch": 5, "epochs": 1, "shuffle": False, "verbose": False}
    history = nnlo.fit(model, (TOKENS, y), sample_weight=weights, **settings, **options)
    assert not history.get("warnings")
    for trained, wanted in zip(model.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(trained, wanted, atol=1e-5)
    for key, [value] in expected.items():
        assert history["epochs"][0][key] == pytest.approx(value, rel=1e-5), key
