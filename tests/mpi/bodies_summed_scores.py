"""On real ranks, a sum counts each validation sample equally, and a step's numbers are those of one process."""

import pytest

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.sums import (
    BATCH,
    LOSSES,
    X,
    Y,
    assert_has_scores_of_one_process,
    build,
    make_step,
    score_plainly,
    squares,
)

test = bodies_test(ranks=(3,), seconds=60)


@pytest.mark.parametrize("loss", list(LOSSES))
def body_a_history_has_the_scores_of_one_process(comm, loss):
    assert_has_scores_of_one_process(comm, LOSSES[loss], split_batches=True, share_validation=True)


def body_a_shared_evaluation_adds_sums(comm):
    scores = nnlo.evaluate(build(), (X, Y), step=make_step(squares), batch=BATCH, micro_batch=5, comm=comm)
    assert scores == pytest.approx(score_plainly(build()), rel=1e-4)
