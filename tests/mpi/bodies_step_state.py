"""Each cause for which a step is repeated or taken back, with each kind of state, beside a plain loop."""

from __future__ import annotations

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.step_state import CAUSES, KINDS, check

test = bodies_test(ranks=(3,), seconds=60, others=())


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", KINDS, ids=[kind.__name__ for kind in KINDS])
@pytest.mark.parametrize("cause", CAUSES)
def body_fit_gives_the_model_of_a_plain_loop(comm, cause, kind):
    with shared_folder(comm) as folder:
        check(cause, kind, folder, comm=comm)
