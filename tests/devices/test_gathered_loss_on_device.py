"""A loss that gets the global batch trains on a device as in plain torch."""

import pytest
from torch import nn

from nnlo.comm.virtual import VirtualWorld
from tests.support.batch_losses import Centred, assert_same_model, build, dice, fit, train_plainly


@pytest.mark.parametrize("layer", [nn.Identity, Centred])
def test_the_result_is_that_of_plain_torch(layer, device):
    model, plain = build(layer), build(layer)
    fit(VirtualWorld(4), model, loss=dice, device=device.type)
    train_plainly(plain, dice)
    assert_same_model(model.cpu(), plain)


def test_micro_batches_give_the_result_of_plain_torch(device):
    model, plain = build(nn.Identity), build(nn.Identity)
    fit(VirtualWorld(3), model, loss=dice, device=device.type, micro_batch=2)
    train_plainly(plain, dice)
    assert_same_model(model.cpu(), plain)
