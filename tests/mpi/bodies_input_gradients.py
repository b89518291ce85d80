"""Inputs that require a gradient keep that property on every path, and give the weights of a plain loop."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.input_gradients import PATHS

test = bodies_test(ranks=(1, 3), seconds=60, others=())


@pytest.mark.parametrize("path", list(PATHS))
def body_a_step_takes_derivatives_by_its_inputs(comm, path):
    PATHS[path](comm)
