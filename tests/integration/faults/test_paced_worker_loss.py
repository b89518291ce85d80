"""Workers are lost while steps are paced, since one worker is slow."""

from __future__ import annotations

import pytest

from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from tests.support.counting import check_each_sample_counts_once, count


@pytest.mark.timeout(60)
def test_a_step_goes_on_when_most_of_its_workers_are_lost() -> None:
    """A step has no deadline until half of its workers have answered, so only the news of the losses can end it."""
    costs = Costs(compute=lambda peer, samples: 10.0 if peer == 1 else 1.0, notice=0.5)
    lost = [2, 3, 4, 5, 6]
    run = count(VirtualWorld(9, costs=costs, faults=[Fault(peer, 6, FaultKind.DIE) for peer in lost]))
    assert sorted(entry["rank"] for entry in run.history["lost"]) == lost
    assert run.last["ranks"]["1"]["updates"] < run.last["ranks"]["8"]["updates"] / 2, "steps are paced"
    check_each_sample_counts_once(run)
