"""Every optimizer of Keras, and the comparison of its training with `model.fit`."""

from functools import partial

import numpy as np

import nnlo
from tests.support.keras_models import keras, layers, optimizers

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(12, 4)).astype("float32")
Y = RANDOM.normal(size=(12, 2)).astype("float32")


def two_optimizers():
    by_path = {".*body.*": optimizers.Adam(0.01), "nothing": optimizers.RMSprop()}
    return optimizers.MultiOptimizer(optimizers.OptimizerMap(optimizers.SGD(0.1, momentum=0.9), by_path))


def optimizers_by_function():
    kernels = optimizers.AdamW(optimizers.schedules.ExponentialDecay(0.05, 2, 0.5), global_clipnorm=0.1)
    biases = optimizers.SGD(0.2, gradient_accumulation_steps=2)
    return optimizers.MultiOptimizer(lambda variable: kernels if variable.name == "kernel" else biases, 8.0)


WRAPPERS = {
    "MultiOptimizer": two_optimizers,
    "MultiOptimizer by function": optimizers_by_function,
    "LossScaleOptimizer": lambda: optimizers.LossScaleOptimizer(optimizers.Adam(0.01), dynamic_growth_steps=2),
    "LossScaleOptimizer of MultiOptimizer": lambda: optimizers.LossScaleOptimizer(two_optimizers()),
}
#: What makes each optimizer, by name. A class that a later Keras adds is among them.
OPTIMIZERS = {
    name: partial(value, 0.01, weight_decay=0.1)
    for name, value in vars(optimizers).items()
    if isinstance(value, type) and issubclass(value, optimizers.Optimizer) and name != "Optimizer"
} | WRAPPERS


def build(make_optimizer, seed=0):
    keras.utils.set_random_seed(seed)
    parts = [layers.Dense(3, "tanh", name="body"), layers.Dense(3, "tanh"), layers.Dense(2)]
    model = keras.Sequential([keras.Input((4,)), *parts])
    model.compile(make_optimizer(), "mse")
    return model


def train_in_keras(model, **options):
    """Two epochs in batches of 5, 5 and 2 samples."""
    model.fit(X, Y, batch_size=5, epochs=2, shuffle=False, verbose=0, **options)
    return model


def train_in_nnlo(model, comm, epochs=2, **options):
    nnlo.fit(
        model, (X, Y), batch=5, epochs=epochs, shuffle=False, split_batches=True, verbose=False, comm=comm, **options
    )
    return model


def assert_same_state(model, expected):
    """The weights and the optimizers' variables are the same, apart from a loss scale."""

    def list_variables(one):
        return [*one.weights, *getattr(one.optimizer, "inner_optimizer", one.optimizer).variables]

    for got, wanted in zip(list_variables(model), list_variables(expected), strict=True):
        np.testing.assert_allclose(got.numpy(), wanted.numpy(), rtol=1e-4, atol=1e-5, err_msg=wanted.path)
