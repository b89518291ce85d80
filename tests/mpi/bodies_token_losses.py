"""Losses over tokens on real ranks whose parts have unequal lengths, against plain torch."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.token_losses import assert_exact

test = bodies_test(ranks=(2, 3), seconds=60, others=())


@pytest.mark.parametrize("name", ["flat", "summing module"])
def body_the_training_is_that_of_plain_torch(comm, name):
    assert_exact(name, comm)


def body_so_it_is_with_equal_parts_and_micro_batches(comm):
    assert_exact("shifted", comm, sample_sizes=None, micro_batch=2)
