"""Keras' random layers draw alike just if they do so in Keras."""

import numpy as np
import pytest

import nnlo
from nnlo.comm.virtual import VirtualWorld

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

X = np.ones((8, 64), "float32")


def make_model(drawn):
    """The model appends the masks of its five layers to `drawn`; the first and the third have one seed."""

    class Noisy(keras.Model):
        def __init__(self):
            super().__init__()
            self.dropouts = [keras.layers.Dropout(0.5, seed=seed) for seed in (1, 2, 1, None, None)]
            self.head = keras.layers.Dense(1)

        def call(self, x, training=False):
            outputs = [layer(x, training=training) for layer in self.dropouts]
            if training:
                drawn.append([output.numpy().tobytes() for output in outputs])
            return self.head(sum(outputs))

    model = Noisy()
    model(X)
    model.compile("sgd", "mse")
    return model


@pytest.mark.parametrize(("options", "passes"), [({}, 4), ({"micro_batch": 1}, 8)])
def test_only_layers_with_one_seed_draw_alike(options, passes):
    drawn = []
    settings = {"batch": 4, "epochs": 1, "split_batches": True, "verbose": False}
    nnlo.fit(make_model(drawn), (X, X[:, :1]), comm=VirtualWorld(3), **settings, **options)
    assert all(masks[0] == masks[2] for masks in drawn)
    assert len({mask for masks in drawn[-passes:] for mask in masks}) == 4 * passes
