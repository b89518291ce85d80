"""Points that require a gradient keep that property on their way to a device."""

import pytest
import torch

import nnlo
from tests.support.input_gradients import BATCH, EPOCHS, draw, lbfgs, network, residual, train_plainly


@pytest.mark.parametrize("cutting", [{}, {"micro_batch": 4}], ids=["whole", "micro-batches"])
def test_a_step_takes_derivatives_by_points_from_the_host(device, cutting):
    leaf, x, u = draw(is_leaf=False)
    model = network()
    options = {"step": residual, "batch": BATCH, "device": device.type, **cutting}
    training = {"optimizer": lbfgs, "epochs": EPOCHS, "shuffle": False, "split_batches": True, "verbose": False}
    nnlo.fit(model, (x, u), (x, u), **training, **options)
    expected = train_plainly(False, lbfgs)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), check_device=False)
    assert nnlo.evaluate(model, (x, u), **options)["loss"] == pytest.approx(residual(expected, (x, u)).item(), rel=1e-4)

    host_leaf, x, u = draw(is_leaf=False)
    nnlo.fit(network(), (x, u), **training, **options | {"device": "cpu"})
    assert leaf.grad.any()
    torch.testing.assert_close(leaf.grad, host_leaf.grad)
