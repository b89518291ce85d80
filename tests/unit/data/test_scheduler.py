"""Scheduling: every batch of every epoch to one worker, whoever is slow, unlucky or lost."""

from __future__ import annotations

import random
import sys

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import WindowShuffle
from nnlo.data.scheduler import UNBOUNDED, BatchScheduler, BatchSpan
from nnlo.data.share_scheduler import ShareScheduler


class Simulation:
    """Workers that ask, train and vanish in random order; what was held and what was done, by pool."""

    def __init__(self, pools, workers, *, epochs, grain, unit, synchronous, losses, seed, lengths=None):
        self.scheduler = BatchScheduler(pools, workers, epochs, grain=grain, unit=unit, synchronous=synchronous)
        self.pools, self.epochs, self.grain, self.unit, self.synchronous = pools, epochs, grain, unit, synchronous
        self.pool_of = {worker: i if len(pools) > 1 else 0 for i, worker in enumerate(workers)}
        self.alive, self.losses, self.random, self.lengths = list(workers), losses, random.Random(seed), lengths
        self.held = {worker: set() for worker in workers}
        self.done = [set() for _ in pools]

    def total(self, pool, epoch):
        return self.pools[pool] if self.lengths is None else self.lengths[pool][epoch]

    def run(self):
        for _ in range(100_000):
            if self.scheduler.is_finished or not self.alive:
                return self
            self.step()
        raise AssertionError("the loop does not end")

    def step(self):
        worker = self.random.choice(self.alive)
        if self.losses and self.random.random() < 0.1:
            self.losses -= 1
            self.lose(worker)
        elif self.random.random() < 0.5:
            self.grant(worker)
        elif self.scheduler.assigned[worker]:
            self.train(worker, self.random.choice(self.scheduler.assigned[worker]))
        elif not any(self.scheduler.outstanding(one) for one in self.alive):
            assert any(self.grant(one) for one in self.alive), "nobody has or gets anything to do"

    def grant(self, worker):
        granted, pool = self.scheduler.assign(worker), self.pool_of[worker]
        if granted is None:
            return False
        assert granted.count > 0 and 0 <= granted.epoch < self.epochs
        assert granted.stop <= self.pools[pool]
        if self.synchronous:
            assert all(self.complete(epoch) for epoch in range(granted.epoch))
        if self.lengths is None:
            self.take(worker, {(granted.epoch, k) for k in range(granted.first, granted.stop)})
        return True

    def take(self, worker, batches):
        pool = self.pool_of[worker]
        others = [held for one, held in self.held.items() if self.pool_of[one] == pool]
        assert not batches & set().union(self.done[pool], *others), "assigned twice"
        if not self.synchronous:
            assert len(batches) <= max(self.grain + self.unit - 1, self.unit)
        self.held[worker] |= batches

    def complete(self, epoch):
        """Whether all of that epoch is done in the pools that have a worker."""
        done = [len({k for e, k in self.done[pool] if e == epoch}) for pool in range(len(self.pools))]
        return all(done[self.pool_of[one]] == self.total(self.pool_of[one], epoch) for one in self.alive)

    def train(self, worker, granted):
        count = min(self.unit, granted.count)
        if self.lengths is not None:
            count = min(count, self.total(self.pool_of[worker], granted.epoch) - granted.first)
        batches = {(granted.epoch, granted.first + i) for i in range(count)}
        if count:
            self.scheduler.mark_done(worker, BatchSpan(granted.epoch, granted.first, count))
        if count < min(self.unit, granted.count):
            self.scheduler.mark_exhausted(worker, granted.epoch)
        assert not batches & self.done[self.pool_of[worker]], "trained twice"
        self.held[worker] -= batches
        self.done[self.pool_of[worker]] |= batches

    def lose(self, worker):
        self.alive.remove(worker)
        del self.held[worker]
        self.scheduler.remove_worker(worker)


shapes = {
    "epochs": st.integers(1, 3),
    "grain": st.integers(1, 9),
    "unit": st.integers(1, 5),
    "synchronous": st.booleans(),
    "seed": st.integers(0, 2**32),
}


@given(
    sizes=st.lists(st.integers(0, 30), min_size=1, max_size=5).filter(any),
    batch=st.integers(1, 12),
    workers=st.integers(1, 5),
    losses=st.integers(0, 5),
    **shapes,
)
def test_each_sample_once_an_epoch(sizes, batch, workers, losses, **options):
    shuffle = WindowShuffle(SampleIndex.of([str(i) for i in range(len(sizes))], sizes).samples, batch, 7, 0)
    run = Simulation([shuffle.batches], list(range(1, workers + 1)), losses=min(losses, workers - 1), **options).run()
    assert run.scheduler.is_finished and run.alive
    samples = []
    for epoch, k in run.done[0]:
        for piece in shuffle.batch_pieces(epoch, k):
            samples += [(epoch, shuffle.bounds(piece.window)[0] + row) for row in piece.rows.tolist()]
    assert sorted(samples) == [(epoch, sample) for epoch in range(options["epochs"]) for sample in range(sum(sizes))]


@given(
    batches=st.integers(1, 80),
    workers=st.integers(2, 5),
    losses=st.integers(0, 4),
    window=st.integers(1, 20),
    unit=shapes["unit"],
    seed=shapes["seed"],
)
def test_shares_give_each_batch_once_and_a_resume_changes_nothing(batches, workers, losses, window, unit, seed):
    ranks = list(range(1, workers + 1))
    options = {"epochs": 2, "grain": max(4, 2 * unit), "unit": unit, "synchronous": False}
    unbroken, resumed = (Simulation([batches], ranks, losses=0, seed=seed, **options) for _ in range(2))
    for run in (unbroken, resumed):
        run.scheduler = ShareScheduler([batches], ranks, window=window, **options)
        for _ in range(batches // unit):
            run.step()
        if run is resumed:
            state = run.scheduler.state_dict()
            run.scheduler = ShareScheduler([batches], ranks, window=window, **options)
            run.scheduler.load_state_dict(state, ranks)
        run.losses = min(losses, workers - 1)
        assert run.run().done == [{(epoch, k) for epoch in range(2) for k in range(batches)}]
    assert resumed.scheduler.state_dict() == unbroken.scheduler.state_dict()


@given(pools=st.lists(st.integers(0, 12), min_size=2, max_size=4), losses=st.integers(0, 3), **shapes)
@example(pools=[0, 0], losses=0, epochs=2, grain=1, unit=1, synchronous=True, seed=0)
def test_pools_of_their_own(pools, losses, **options):
    workers = list(range(1, len(pools) + 1))
    run = Simulation(pools, workers, losses=min(losses, len(pools) - 1), **options).run()
    assert run.scheduler.is_finished
    assert all(run.complete(epoch) for epoch in range(options["epochs"]))


@given(data=st.data(), workers=st.integers(1, 4), losses=st.integers(0, 3), **shapes)
def test_generators_that_end_when_they_like(data, workers, losses, **options):
    length = st.lists(st.integers(0, 7), min_size=options["epochs"], max_size=options["epochs"])
    lengths = data.draw(st.lists(length, min_size=workers, max_size=workers))
    ranks, losses = list(range(1, workers + 1)), min(losses, workers - 1)
    run = Simulation([UNBOUNDED] * workers, ranks, losses=losses, lengths=lengths, **options).run()
    assert run.scheduler.is_finished
    assert all(run.complete(epoch) for epoch in range(options["epochs"]))


def make_scheduler(batches, workers, epochs=2, grain=4, unit=1, synchronous=False) -> BatchScheduler:
    return BatchScheduler(batches, workers, epochs, grain=grain, unit=unit, synchronous=synchronous)


@pytest.mark.parametrize("batches", [1, 2, 5, 6, 7, 100])
def test_synchronous_shares_are_even(batches):
    scheduler = make_scheduler([batches], [1, 2, 3], synchronous=True)
    shares = [granted.count if (granted := scheduler.assign(worker)) else 0 for worker in (3, 1, 2)]
    assert sum(shares) == batches and max(shares) - min(shares) <= 1
    assert scheduler.assign(1) is None


def test_synchronous_shares_are_even_again_after_the_epoch():
    scheduler = make_scheduler([6], [1, 2], synchronous=True)
    for epoch in range(2):
        for worker in (1, 2):
            assert scheduler.assign(worker) == BatchSpan(epoch, 3 * (worker - 1), 3)
        for worker in (1, 2):
            assert scheduler.epoch == epoch
            scheduler.mark_done(worker, BatchSpan(epoch, 3 * (worker - 1), 3))
    assert scheduler.is_finished


def test_spans_are_whole_updates_until_the_end():
    scheduler = make_scheduler([23], [1, 2], epochs=1, grain=9, unit=4)
    counts = []
    while granted := scheduler.assign(1):
        counts.append(granted.count)
    assert [count % 4 for count in counts[:-1]] == [0] * (len(counts) - 1)
    assert sum(counts) == 23


def lengths(batches, **options):
    """The lengths of the ranges of two epochs, assigned to two workers in turn."""
    scheduler = BatchScheduler([batches], [1, 2], 2, grain=100, unit=1, synchronous=False, **options)
    found = {0: [], 1: []}
    while len(found[1]) < 100 and (assigned := scheduler.assign(1 + len(found[0] + found[1]) % 2)):
        found[assigned.epoch].append(assigned.count)
    return found


def test_spans_are_not_shorter_than_the_minimum_except_at_the_end_and_in_short_epochs():
    plain, wanted = lengths(100), lengths(100, least=8)
    assert min(plain[0]) == 1 and min(wanted[0][:-1]) == 8 and sum(wanted[0]) == 100
    assert wanted[1] == plain[1]
    assert lengths(7, least=8) == lengths(7)


def test_asynchronous_workers_run_on_into_the_next_epoch():
    scheduler = make_scheduler([2], [1, 2])
    assert [scheduler.assign(1), scheduler.assign(2), scheduler.assign(2)] == [
        BatchSpan(0, 0, 1),
        BatchSpan(0, 1, 1),
        BatchSpan(1, 0, 1),
    ]
    assert scheduler.epoch == 0


def test_survivors_share_what_a_lost_worker_left():
    scheduler = make_scheduler([9], [1, 2, 3], epochs=1, grain=9, synchronous=True)
    for worker in (1, 2, 3):
        scheduler.assign(worker)
    scheduler.mark_done(3, BatchSpan(0, 6, 1))
    scheduler.remove_worker(3)
    assert [scheduler.assign(1), scheduler.assign(2), scheduler.assign(1)] == [
        BatchSpan(0, 7, 1),
        BatchSpan(0, 8, 1),
        None,
    ]
    assert not scheduler.is_finished


def test_nobody_left_is_not_finished():
    shared, own = make_scheduler([4], [1, 2]), make_scheduler([4, 4], [1, 2])
    for scheduler in (shared, own):
        for worker in (1, 2):
            scheduler.assign(worker)
            scheduler.remove_worker(worker)
        assert not scheduler.is_finished


def test_a_pool_without_its_worker_is_given_up():
    scheduler = make_scheduler([2, 2], [1, 2], epochs=1)
    scheduler.assign(1)
    scheduler.assign(2)
    scheduler.remove_worker(1)
    scheduler.mark_done(2, BatchSpan(0, 0, 2))
    assert scheduler.is_finished
    scheduler.remove_worker(2)
    assert scheduler.is_finished


@pytest.mark.parametrize(("steps", "joins_in"), [(8, 2), (9, 3)])
def test_a_lost_worker_that_returns_has_no_more_left_than_others(steps, joins_in):
    """Two of three workers go on alone for so many batches of four an epoch, until a checkpoint is written."""
    before, after = (make_scheduler([4, 4, 4], [1, 2, 3], epochs=9, synchronous=True) for _ in range(2))
    before.remove_worker(3)
    for step in range(steps):
        for worker in (1, 2) if step % 4 == 0 else ():
            before.assign(worker)
        for worker in (1, 2):
            before.mark_done(worker, BatchSpan(step // 4, step % 4, 1))
    after.load_state_dict(before.state_dict(), kept={1, 2})
    assert after.epoch == 2 and after.pools[2].epoch == joins_in


def test_an_exhausted_pool_goes_on_with_the_next_epoch():
    scheduler = make_scheduler([9, 9], [1, 2], grain=3)
    assert scheduler.assign(1) == BatchSpan(0, 0, 3)
    scheduler.mark_done(1, BatchSpan(0, 0, 1))
    scheduler.mark_exhausted(1, 0)
    assert scheduler.outstanding(1) == 0 and scheduler.assign(1) == BatchSpan(1, 0, 3)
    assert scheduler.assign(2) == BatchSpan(0, 0, 3)


@pytest.mark.parametrize("covered", [BatchSpan(0, 1, 1), BatchSpan(0, 0, 3), BatchSpan(1, 0, 1)])
def test_what_was_not_assigned_cannot_be_done(covered):
    scheduler = make_scheduler([8], [1, 2], grain=2)
    assert scheduler.assign(1) == BatchSpan(0, 0, 2)
    with pytest.raises(ValueError, match="not assigned"):
        scheduler.mark_done(1, covered)


def count_scheduling_events(workers):
    """The lines, calls and returns that Python runs to schedule ten batches for each of so many workers."""
    events = 0

    def trace(frame, event, argument):
        nonlocal events
        events += 1
        return trace

    peers = list(range(1, workers + 1))
    scheduler = make_scheduler([10 * workers], peers, epochs=1, synchronous=True)
    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        ranges = {worker: scheduler.assign(worker) for worker in peers}
        for worker, granted in ranges.items():
            for k in range(granted.first, granted.stop):
                scheduler.mark_done(worker, BatchSpan(0, k, 1))
                assert not scheduler.is_finished or worker == workers
    finally:
        sys.settrace(previous)
    assert scheduler.is_finished
    return events


def test_a_thousand_workers_are_scheduled_quickly():
    """A search through all workers for each batch would take at least 1,000 events a batch."""
    assert count_scheduling_events(1000) / 10_000 < 500
