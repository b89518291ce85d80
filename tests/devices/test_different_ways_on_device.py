"""On a device too, a split batch whose parts reach different BatchNorm layers gives the result of plain torch."""

import pytest
import torch

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.ways import Network, make_loader, make_optimizer, step, train_by_torch


@pytest.mark.parametrize("bucket_mib", [0, 0.001])
def test_the_result_is_that_of_plain_torch(bucket_mib, device):
    model = Network("no second loss")
    options = {"split_batches": True, "bucket_mib": bucket_mib, "device": device.type, "epochs": 1, "verbose": False}
    nnlo.fit(model, make_loader(), step=step, optimizer=make_optimizer, comm=VirtualWorld(4), **options)
    torch.testing.assert_close(model.cpu().state_dict(), train_by_torch("no second loss")[0].state_dict())
