"""`sync_batchnorm` for Keras models on virtual ranks."""

import threading

import numpy as np
import pytest
import torch

import nnlo
from nnlo.adapter import as_torch_module
from nnlo.comm.virtual.world import VirtualWorld
from tests.support.keras_norms import X, build, check_batch_normalization, fit, masked, nested

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("make", [nested, masked])
def test_virtual_ranks_that_share_a_model_get_the_weights_of_keras(make, caplog):
    check_batch_normalization(make, VirtualWorld(4))
    assert "each batch whole" not in caplog.text


def test_mixed_float16_gets_the_weights_of_one_process(caplog):
    keras = pytest.importorskip("keras")
    keras.config.set_dtype_policy("mixed_float16")
    try:
        models = [build(nested), build(nested)]
        for model, comm in zip(models, [None, VirtualWorld(4)], strict=True):
            fit(model, comm, epochs=1)
    finally:
        keras.config.set_dtype_policy("float32")
    for expected, weights in zip(*(model.get_weights() for model in models), strict=True):
        np.testing.assert_allclose(weights, expected, atol=5e-3)
    assert "each batch whole" not in caplog.text


def test_virtual_ranks_that_share_a_model_may_gather():
    def step(model, batch):
        output, y = nnlo.gather((model(batch[0]), batch[1]))
        return (output - y).square().mean().sqrt()

    models = [build(masked), build(masked)]
    for model, comm in zip(models, [None, VirtualWorld(4)], strict=True):
        fit(model, comm, step=step, epochs=1)
    for expected, weights in zip(*(model.get_weights() for model in models), strict=True):
        np.testing.assert_allclose(weights, expected, atol=1e-5)


def test_another_thread_may_use_a_model_that_is_released_within_a_call():
    module = as_torch_module(build(nested))
    name, weights = next(module.named_parameters())
    replacement = torch.zeros_like(weights)
    seen = []

    def use_model():
        seen.append(module.variables_by_name[name].value)
        module(torch.from_numpy(X))

    with module.bound({name: replacement}) as model:
        model(X[:2])
        losses = model.losses
        with module.released():
            thread = threading.Thread(target=use_model, daemon=True)
            thread.start()
            thread.join(30)
            assert not thread.is_alive()
        assert seen[0] is weights
        assert module.variables_by_name[name].value is replacement
        assert losses and model.losses == losses
