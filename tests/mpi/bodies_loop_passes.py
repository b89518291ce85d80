"""A signal in any pass over a loader stops three ranks, which then resume exactly."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.passes import WAITS, stop_and_resume
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=60, others=())

SPLIT = {"split_batches": True}
CASES = {
    "cycled": ("cycled", 5, SPLIT),
    "cycled at the first end": ("cycled", 11, {}),
    "cycled in mode local": ("cycled", 13, {"mode": "local", "sync_every": 2}),
    "a single batch": ("cycled_single_batch", 14, {}),
    "two cycled with processes": ("two_cycled", 12, SPLIT | {"order": "processes"}),
    "renewed": ("renewed_in_each_epoch", 5, {}),
    "a cycled second loader": ("second_cycled", 4, SPLIT | {"order": "generator"}),
    "two loaders in turn": ("two_loaders_in_turn", 3, {}),
    "passes": ("passes_with_a_cycled_loader", 20, SPLIT),
    "passes in mode local": ("three_passes", 16, {"mode": "local", "sync_every": 2}),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("form", "stop", "options"), CASES.values(), ids=list(CASES))
def body_a_loop_stops_within_three_steps(comm, form, stop, options):
    with shared_folder(comm) as folder:
        steps, _ = stop_and_resume(form, stop, folder, comm, **options)
    assert steps <= stop + 3


def body_a_checkpoint_waits_if_only_one_worker_reads_the_step(comm):
    with shared_folder(comm) as folder:
        steps, warnings = stop_and_resume("counted_by_first_worker", 5, folder, comm)
    assert steps == 11
    assert [WAITS in text for text in warnings] == [True] * (comm.rank == 0)
