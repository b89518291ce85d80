"""Inputs that require a gradient keep that property on every path, and give the weights of a plain loop."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.input_gradients import PATHS, draw, network, sgd

test = bodies_test(ranks=(1, 3), seconds=60, others=())


@pytest.mark.parametrize("path", list(PATHS))
def body_a_step_takes_derivatives_by_its_inputs(comm, path):
    PATHS[path](comm)


def body_a_split_tensor_with_a_graph_can_be_changed_in_place(comm):
    model = network()
    with loops.running(comm, split_batches=True) as run:
        model, optimizer = run.prepare(model, sgd(model))
        for _ in run.steps(1):
            _, x, u = draw(is_leaf=False)
            x, u = run.split((x * 2, u))
            run.backward((model(x.relu_()) - u).square().mean())
            optimizer.step()
    assert x.requires_grad and not x.is_leaf
