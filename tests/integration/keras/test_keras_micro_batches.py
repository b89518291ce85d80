"""A Keras model with `micro_batch`, against Keras' own fit on the whole batch."""

import numpy as np
import pytest
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

RANDOM = np.random.default_rng(0)
X = RANDOM.integers(0, 4, size=(9, 5))
Y = (RANDOM.random((9, 5, 1)) < 0.3).astype("float32")
WEIGHTS = RANDOM.random((9, 5)).astype("float32")


def make_model(loss, seen, outputs=1, dropout=0.0):
    """The model appends its hidden values to `seen`."""

    class Note(keras.layers.Identity):
        def call(self, hidden):
            seen.append(hidden)
            return hidden

    keras.utils.set_random_seed(0)
    tokens = keras.Input((5,), dtype="int32")
    hidden = keras.layers.Embedding(4, 3, mask_zero=True, embeddings_regularizer="l2")(tokens)
    hidden = Note()(keras.layers.Dropout(dropout)(hidden))
    heads = [keras.layers.Dense(1, "sigmoid", name=name)(hidden) for name in "ab"[:outputs]]
    model = keras.Model(tokens, heads if outputs > 1 else heads[0])
    model.compile(keras.optimizers.SGD(0.1), loss, metrics=["mae"] * outputs)
    return model


CASES = {
    "a masked mean with weights": ("mse", 1, (X, Y, WEIGHTS)),
    "dice and a mean": (["dice", "mse"], 2, (X, (Y, 1 - Y))),
}


@pytest.mark.parametrize("name", CASES)
def test_weights_and_figures_are_those_of_keras(name):
    loss, outputs, (x, y, *weights) = CASES[name]
    seen = []
    plain, model = make_model(loss, [], outputs), make_model(loss, seen, outputs)
    options = {"sample_weight": weights[0]} if weights else {}
    validation = (x, y, *weights)
    expected = plain.fit(x, y, batch_size=6, shuffle=False, verbose=0, validation_data=validation, **options).history
    samples = list(zip(x, zip(*y, strict=True) if outputs > 1 else y, *weights, strict=True))
    history = nnlo.fit(model, DataLoader(samples, 6), DataLoader(samples, 6), epochs=1, micro_batch=4, verbose=False)
    assert max(map(len, seen)) == 4
    for trained, wanted in zip(model.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(trained, wanted, atol=1e-5)
    figures = {key: values[-1] for key, values in expected.items()}
    assert {key: history["epochs"][-1][key] for key in figures} == pytest.approx(figures, rel=1e-5)


def test_fixed_micro_batches_give_dropout_the_same_masks_on_any_ranks():
    seen = []
    models = [make_model("dice", seen, dropout=0.5) for _ in range(2)]
    options = {"epochs": 1, "split_batches": True, "micro_batch": 3, "fixed_micro_batches": True, "verbose": False}
    for model, ranks in zip(models, (3, 2), strict=True):
        nnlo.fit(model, DataLoader(list(zip(X, Y, strict=True)), 9), comm=VirtualWorld(ranks), **options)
    masks = [str((hidden != 0).tolist()) for hidden in seen[-7:]]
    assert masks[:3] == masks[4:]
    assert masks[3] == masks[1]  # the run that verifies the gradient of the gathered rows
    assert len(set(masks)) == 3
    for several, one in zip(*(model.get_weights() for model in models), strict=True):
        np.testing.assert_allclose(several, one, atol=1e-6)
