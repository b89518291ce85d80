"""Every optimizer of Keras trains as under `model.fit`."""

import numpy as np
import pytest
import torch

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError

pytest.importorskip("keras")

from tests.support.keras_models import keras, optimizers
from tests.support.keras_optimizers import (
    OPTIMIZERS,
    assert_same_state,
    build,
    train_in_keras,
    train_in_nnlo,
    two_optimizers,
)

pytestmark = pytest.mark.slow


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_resumed_training_ends_with_the_state_of_keras(name):
    make = OPTIMIZERS[name]
    train_in_nnlo(build(make), VirtualWorld(3), epochs=1, checkpoint="saved")
    resumed = train_in_nnlo(build(make, seed=1), VirtualWorld(3), restore="saved")
    assert_same_state(resumed, train_in_keras(build(make)))


def test_a_callback_changes_one_of_several_optimizers():
    class Slower(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            last = self.model.optimizer.optimizers[-1]
            last.learning_rate = 0.1 / int(last.iterations.numpy())
            last.momentum = 0.5

    model = train_in_nnlo(build(two_optimizers), VirtualWorld(3), callbacks=[Slower()])
    assert_same_state(model, train_in_keras(build(two_optimizers), callbacks=[Slower()]))


def test_a_moving_average_within_a_multi_optimizer_is_refused():
    model = build(lambda: optimizers.MultiOptimizer(lambda _: optimizers.SGD(use_ema=True)))
    with pytest.raises(OptionsError, match="use_ema"):
        train_in_nnlo(model, None)


def fit_on_servers(servers, **options):
    """Train a compiled model on two workers; returns the model."""
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(3), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(), "mse")
    x = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
    options |= {"comm": VirtualWorld(servers + 2), "n_servers": servers, "synchronous": True}
    nnlo.fit(model, (x, x[:, :1]), batch=4, epochs=1, verbose=False, **options)
    return model


def test_several_servers_say_why_they_refuse_a_keras_optimizer_and_take_the_advised_one():
    with pytest.raises(OptionsError, match=r"a Keras optimizer keeps one state .* optimizer='adam'"):
        fit_on_servers(2)
    one, two = (fit_on_servers(servers, optimizer="adam") for servers in (1, 2))
    torch.testing.assert_close(two.get_weights(), one.get_weights())


def test_the_workers_of_several_servers_step_with_a_keras_optimizer():
    one, two = (fit_on_servers(servers, mode="easgd", worker_optimizer=keras.optimizers.Adam()) for servers in (1, 2))
    torch.testing.assert_close(two.get_weights(), one.get_weights())
