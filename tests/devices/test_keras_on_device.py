"""Keras models train on a device as Keras trains them on the CPU, and Keras can go on with them afterwards."""

import numpy as np
import pytest
import torch

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.keras.backend import import_keras

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(1, 2, size=(16, 5)).astype("float32")
Y = (X[:, 0] > X[:, 1]).astype("int64")
BATCH = 8
MODES = {
    "allreduce": {"split_batches": True},
    "downpour": {"mode": "downpour"},
    "synchronous": {"mode": "downpour", "synchronous": True},
}


@pytest.fixture
def keras():
    pytest.importorskip("keras")
    return import_keras()


def dense(keras, units, activation, **options):
    """A layer whose first weights depend neither on the device nor on the time at which it is built."""

    def initialize(shape, dtype=None):
        return np.random.default_rng(units).normal(0, 0.5, shape).astype(dtype)

    return keras.layers.Dense(units, activation, kernel_initializer=initialize, **options)


def without_input(keras):
    return keras.Sequential([dense(keras, 4, "tanh"), dense(keras, 2, "softmax")])


def frozen_first(keras):
    return keras.Sequential([keras.Input((5,)), dense(keras, 4, "tanh", trainable=False), dense(keras, 2, "softmax")])


def normalized(keras):
    normalization = keras.layers.Normalization()
    normalization.adapt(X)
    return keras.Sequential([keras.Input((5,)), normalization, dense(keras, 2, "softmax")])


def subclass(keras):
    """Its frozen base has weights from the start, and its head gets them from the first batch."""

    class Classifier(keras.Model):
        def __init__(self):
            super().__init__()
            self.base = dense(keras, 4, "tanh", trainable=False)
            self.base.build((None, 5))
            self.head = dense(keras, 2, "softmax")

        def call(self, x):
            return self.head(self.base(x))

    return Classifier()


def compiled(keras, build):
    model = build(keras)
    model.compile(keras.optimizers.Adam(0.05), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model


def fit_plainly(model, epochs):
    model.fit(X, Y, batch_size=BATCH, epochs=epochs, shuffle=False, verbose=0)


def fit(model, epochs, device, **options):
    nnlo.fit(model, (X, Y), batch=BATCH, epochs=epochs, shuffle=False, device=str(device), verbose=False, **options)


def list_state(model):
    return [variable.value.detach() for variable in (*model.weights, *model.optimizer.variables)]


def assert_trained(keras, model, build, epochs, home):
    """The weights and the optimizer's state are on `home`, and are those of Keras' own training on the CPU."""
    with keras.device("cpu"):
        expected = compiled(keras, build)
        fit_plainly(expected, epochs)
    assert {tensor.device for tensor in list_state(model)} == {home}
    torch.testing.assert_close(list_state(model), list_state(expected), check_device=False, rtol=1e-4, atol=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("build", [without_input, frozen_first, normalized, subclass])
def test_fit_and_keras_take_turns(keras, build, mode, device):
    with keras.device(str(device)):
        model = compiled(keras, build)
        fit(model, 1, device, **MODES[mode])
        assert_trained(keras, model, build, 1, device)
        fit_plainly(model, 1)
        fit(model, 1, device, **MODES[mode])
    assert_trained(keras, model, build, 3, device)


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
@pytest.mark.parametrize("build", [normalized, subclass])
def test_a_resumed_run(keras, build, mode, device, tmp_path):
    with keras.device(str(device)):
        for epochs in (1, 2):
            model = compiled(keras, build)
            fit(model, epochs, device, checkpoint=tmp_path, restore="auto", **MODES[mode])
    assert_trained(keras, model, build, 2, device)


@pytest.mark.parametrize("build", [frozen_first, subclass])
def test_virtual_ranks_train_copies(keras, build, device):
    with keras.device(str(device)):
        model = compiled(keras, build)
        fit(model, 1, device, comm=VirtualWorld(3), split_batches=True)
    assert_trained(keras, model, build, 1, device)


@pytest.mark.parametrize("is_built_on_cpu", [False, True])
@pytest.mark.parametrize("build", [frozen_first, subclass])
def test_a_model_returns_with_its_optimizer_to_where_keras_builds(keras, build, is_built_on_cpu, device):
    cpu = torch.device("cpu")
    home, trained_on = (cpu, device) if is_built_on_cpu else (device, cpu)
    with keras.device(str(home)):
        model = compiled(keras, build)
        fit(model, 1, trained_on, split_batches=True)
    assert_trained(keras, model, build, 1, home)


@pytest.mark.parametrize("build", [without_input, normalized, subclass])
def test_evaluate_and_predict(keras, build, device):
    with keras.device("cpu"):
        expected = compiled(keras, build)
        loss, accuracy = expected.evaluate(X, Y, verbose=0)
        outputs = expected.predict(X, verbose=0)
    with keras.device(str(device)):
        scores = nnlo.evaluate(compiled(keras, build), (X, Y), device=str(device))
        predictions = nnlo.predict(compiled(keras, build), X, device=str(device))
    assert (scores["loss"], scores["accuracy"]) == pytest.approx((loss, accuracy), rel=1e-4)
    np.testing.assert_allclose(predictions, outputs, rtol=1e-4)
