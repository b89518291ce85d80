"""A wait within a step ends the job only if all workers wait."""

import pytest

from nnlo.comm.base import Waitable
from nnlo.comm.virtual.world import Costs, VirtualWorld
from nnlo.loop.roles.step_rendezvous import DeadlockWatch
from nnlo.runtime.watchdog import Hung, Watchdog

LIMIT = 100.0


class RaisingWatchdog(Watchdog):
    def end_hang(self, symptom, is_on_main_thread=True):
        raise Hung(symptom)


class Never(Waitable):
    ready = False


def run_steps(late_workers, then_hangs=False, limit=LIMIT):
    """In each step, one worker works for ten times the limit while the others wait; returns the time at the end."""
    ends = []

    async def main(transport):
        watch = DeadlockWatch(transport, RaisingWatchdog(limit))
        for late in late_workers:
            await transport.compute(lambda: None, 10 * (transport.rank == late))
            await watch.wait([transport.all_reduce(transport.alloc(1))])
        try:
            await watch.wait([Never()] if then_hangs else [])
        except Hung as hung:
            raise Hung(f"{hung} at {transport.clock() / LIMIT:.1f}") from None
        ends.append(transport.clock())

    VirtualWorld(3, costs=Costs(compute=LIMIT)).run(main)
    return max(ends)


@pytest.mark.parametrize("limit", [LIMIT, 0.0])
def test_workers_may_wait_for_one_that_works(limit):
    assert run_steps([0, 1, 2, 1, 0, 2], limit=limit) == pytest.approx(60 * LIMIT)


@pytest.mark.parametrize(("late_workers", "time"), [([], r"1\.5"), ([0, 2], r"21\.[58]")])
def test_a_wait_of_all_workers_ends_the_job(late_workers, time):
    with pytest.raises(Hung, match=f"all workers have waited for each other for 100 s at {time}"):
        run_steps(late_workers, then_hangs=True)
