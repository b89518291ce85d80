"""`nnlo.average_gradients` on real ranks with unequal local batches, against a plain loop."""

import pytest
import torch
from torch.utils.data import TensorDataset

from tests.mpi.bodies import bodies_test
from tests.support import averaged_steps as steps
from tests.support.manual_steps import assert_same

test = bodies_test(ranks=(3,), seconds=60, others=())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", list(steps.CASES))
def body_equals_a_plain_loop(comm, name):
    step = steps.CASES[name]
    assert_same(steps.fit(step, comm)[0], steps.plain_loop(step))


def body_all_ranks_skip_an_overflow_of_one(comm):
    scaler = torch.amp.GradScaler("cpu")
    plain_scaler = torch.amp.GradScaler("cpu")
    weights, _ = steps.fit(steps.make_scaled_step(lambda _: scaler), comm)
    assert_same(weights, steps.plain_loop(steps.make_scaled_step(lambda _: plain_scaler)))
    assert scaler.get_scale() == plain_scaler.get_scale() == 2**14


def body_a_scaler_of_the_optimizers_is_spared_by_validation(comm):
    step = steps.make_scaled_step(lambda optimizers: optimizers[0].scaler)
    weights, _ = steps.fit(step, comm, steps.get_scaled_optimizers, val_data=TensorDataset(steps.DATA))
    assert_same(weights, steps.plain_loop(step, steps.get_scaled_optimizers))
