"""The asynchronous master ends a run whose generator does not end."""

from __future__ import annotations

import pytest

from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import TrainingError
from tests.support.jobs import Batches, Delays, labelled, train_here
from tests.support.resuming import algo_of, network, sgd


def test_a_generator_that_yields_far_too_much_is_stopped_at_once() -> None:
    class TooMany(Batches):
        def count_data(self) -> int:
            return 8

    seen = Delays()
    with pytest.raises(TrainingError, match="far more than count_data"):
        train_here(VirtualWorld(2), TooMany([labelled(4)] * 50), algo_of(sgd()), network, callbacks=[seen])
    assert len(seen.seen) == 5
