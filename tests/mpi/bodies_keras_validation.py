"""The ranks share the validation of a Keras model, with its compiled metrics."""

import pytest

pytest.importorskip("keras")

from tests.mpi.bodies import bodies_test
from tests.support.collective_validation import build_keras, compare

test = bodies_test(ranks=(3,), seconds=120, others=())


def body_each_rank_validates_a_third(comm):
    compare(comm, build=build_keras)
