"""One torch optimizer serves several trainings, between which layers of a Keras model are frozen and unfrozen."""

import numpy as np
import pytest
import torch

import nnlo
from nnlo.comm.virtual import VirtualWorld

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(8, 3)).astype("float32")
Y = X[:, :1] * X[:, 1:2]
#: Whether the first layer is trainable in each training. The last one needs its moments from the second.
PHASES = (False, True, False, True)


def build():
    keras.utils.set_random_seed(0)
    # `parameters()` is sorted by name, and Keras' own names would put dense_10 before dense_9.
    layers = [keras.layers.Dense(4, "tanh", name="hidden"), keras.layers.Dense(1, name="output")]
    model = keras.Sequential([keras.Input((3,)), *layers])
    return model, torch.optim.AdamW(model.parameters(), lr=0.05)


@pytest.mark.parametrize("ranks", [2, 3])
def test_the_optimizer_trains_whichever_layers_are_trainable(ranks):
    model, optimizer = build()
    plain, plain_optimizer = build()
    options = {"loss": "mse", "batch": len(X), "epochs": 1, "split_batches": True, "verbose": False}
    for is_trainable in PHASES:
        model.layers[0].trainable = is_trainable
        nnlo.fit(model, (X, Y), optimizer=optimizer, comm=VirtualWorld(ranks), **options)

        plain.layers[0].trainable = is_trainable
        plain_optimizer.zero_grad()
        torch.nn.functional.mse_loss(plain(X), torch.from_numpy(Y)).backward()
        plain_optimizer.step()

        torch.testing.assert_close(model.get_weights(), plain.get_weights())
        torch.testing.assert_close(optimizer.state_dict()["state"], plain_optimizer.state_dict()["state"])
