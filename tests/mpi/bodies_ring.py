"""Collectives between hosts, on 7 ranks."""

from __future__ import annotations

import random
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import TrialFailed
from tests.mpi.bodies import bodies_test
from tests.support.placed_ranks import count_sent, finish, place

test = bodies_test(ranks=(7,), seconds=90, sampled=True)

UNEQUAL = [0, 1, 0, 2, 1, 0, 3]
TYPES = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.int32, torch.uint8]


@contextmanager
def short_segments(is_split=True):
    """Short vectors then have more pieces than are open at a time. With `is_split`, a segment has several messages."""
    with (
        mock.patch.multiple("nnlo.comm.sum_sizes", MIN_SEGMENT_BYTES=16, STEP_BYTES=0),
        mock.patch("nnlo.comm.mpi.ring.MAX_SEGMENT_BYTES", 1000),
        mock.patch.multiple("nnlo.comm.mpi.ring", EAGER_BYTES=700, OPEN_PIECES=3),
        mock.patch("nnlo.comm.mpi.world._is_open_mpi_over_tcp", lambda comm: is_split),
    ):
        yield


def any_length():
    """The ring then takes all sums with 16 KiB for each host, however many hosts there are."""
    return mock.patch("nnlo.comm.sum_sizes.STEP_BYTES", 0)


def run(comm, hosts, main):
    from nnlo.comm.mpi.world import MpiWorld

    MpiWorld(place(comm, hosts)).run(main)


async def check_sums(group, seed):
    """All sums are under way at once. The terms are small integers, whose sums each type holds exactly."""
    draw = random.Random(seed)
    generator = torch.Generator().manual_seed(seed)
    cases = []
    for dtype in TYPES:
        for count in (draw.randrange(1, 40), draw.randrange(200, 2500)):
            terms = torch.randint(30, (group.size, count), generator=generator)
            own = terms[group.rank].to(dtype, copy=True)
            if (count + group.rank) % 2:
                own = group.alloc(own.nbytes + 8)[8:].view(dtype).copy_(own)
            cases.append((own, terms.sum(0).to(dtype)))
    await finish(group, *(group.all_reduce(own) for own, _ in cases))
    for own, total in cases:
        assert torch.equal(own, total), (own.dtype, len(own))


async def check_rows(group):
    rows = torch.randn(group.size, group.size, 1031, generator=torch.Generator().manual_seed(0)).bfloat16()
    incoming, table = torch.zeros_like(rows[:2])
    table[group.rank] = rows[0, group.rank]
    await finish(group, group.all_to_all(rows[group.rank], incoming), group.all_gather_in_place(table))
    assert torch.equal(incoming, rows[:, group.rank]) and torch.equal(table, rows[0])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("hosts", [UNEQUAL, list(range(7))], ids=["unequal", "single"])
def body_awkward_lengths_of_each_type_on_2_to_7_ranks(comm, hosts):
    async def main(transport):
        for size in range(2, 8):
            if group := await transport.split(0 if transport.rank < size else None):
                await check_sums(group, seed=size)
                await check_rows(group)

    with short_segments(is_split=hosts == UNEQUAL):
        run(comm, hosts, main)


def body_a_host_sends_as_one_rank_and_all_get_the_same_bits(comm):
    terms = torch.randn(comm.size, 1_100_003, generator=torch.Generator().manual_seed(0))
    terms[:, 5] = -0.0  # the mark of a missing gradient

    async def main(transport):
        first, second = terms[comm.rank].clone(), terms[comm.rank].clone()
        with count_sent() as sent:
            await finish(transport, transport.all_reduce(first))
        is_leader = UNEQUAL.index(UNEQUAL[comm.rank]) == comm.rank
        assert sum(sent) == pytest.approx(is_leader * 2 * 3 / 4 * first.nbytes, abs=64)
        await finish(transport, transport.all_reduce(second))
        assert torch.equal(first, second) and first[5].signbit()
        await finish(transport, transport.broadcast(second, 0))
        assert torch.equal(first, second)
        torch.testing.assert_close(first, terms.sum(0))

    run(comm, UNEQUAL, main)


@pytest.mark.parametrize("size", [3, 4, 7])
def body_short_vectors_take_one_round_and_all_get_the_same_bits(comm, size):
    terms = torch.randn(size, 2001, generator=torch.Generator().manual_seed(0))
    terms[:, 5] = -0.0  # the mark of a missing gradient

    async def main(transport):
        group = await transport.split(0 if transport.rank < size else None)
        if group is None:
            return
        own = terms[group.rank]
        total = own.clone()
        half = own.bfloat16()
        totals = torch.zeros_like(terms)
        await finish(group, group.all_reduce(total), group.all_reduce(half))
        await finish(group, group.all_gather(total, totals))
        assert [method for method, *_ in group._collectives.log.signatures_after(0)] == ["Ialltoall"] * 3
        assert totals.eq(total).all() and total[5].signbit()
        torch.testing.assert_close(total, terms.sum(0))
        torch.testing.assert_close(half, terms.bfloat16().double().sum(0).bfloat16())

    run(comm, UNEQUAL, main)


def body_sums_by_mpi_reuse_their_buffers(comm):
    async def main(transport):
        transport.use_native_collectives()
        await check_sums(transport, seed=0)
        group = transport._collectives
        for count in (5000, 4000, 5000):
            vector = torch.ones(count, dtype=torch.bfloat16)
            known = {buffer.data_ptr() for buffer in group._spare_buffers}
            await finish(transport, transport.all_reduce(vector))
            assert vector.eq(comm.size).all()
        assert {buffer.data_ptr() for buffer in group._spare_buffers} == known

    run(comm, UNEQUAL, main)


@pytest.mark.parametrize(("failing", "sums"), [(0, 0), (2, 1), (3, 2)])
def body_a_failed_trial_leaves_nothing_for_the_next(comm, failing, sums):
    from nnlo.comm.mpi.trial_world import TrialWorld

    async def main(transport):
        sources = []
        for number, count in enumerate([50_000, 900_000, 1]):
            if (comm.rank, number) == (failing, sums):
                raise ArithmeticError("on purpose")
            sources.append(transport.all_reduce(torch.ones(count)))
        sources.append(transport.all_to_all(*torch.ones(2, comm.size, 20_000)))
        await finish(transport, *sources, transport.all_gather_in_place(torch.ones(comm.size, 20_000)))

    world = TrialWorld(place(comm, UNEQUAL))
    with any_length(), mock.patch("nnlo.comm.liveness.INTERVAL", 0.05), pytest.raises(TrialFailed, match="on purpose"):
        world.run(main)
    with short_segments():
        world.run(check_rows)


def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(100, 101), nn.Tanh(), nn.Linear(101, 100)).double()
    return (
        model,
        torch.optim.SGD(model.parameters(), 0.5),
        DataLoader(TensorDataset(*torch.randn(2, 45, 100).double()), 10),
    )


def train(model, optimizer, loader, backward):
    for x, y in loader:
        optimizer.zero_grad()
        backward(nn.functional.mse_loss(model(x), y))
        optimizer.step()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("way", "backend"), [("fit", "auto"), ("loop", "auto"), ("loop", "mpi-native")])
def body_buckets_train_as_plain_torch(comm, way, backend):
    expected, optimizer, loader = build()
    train(expected, optimizer, loader, torch.Tensor.backward)
    model, optimizer, loader = build()
    options = {"split_batches": True, "bucket_mib": 0.07, "collective_backend": backend, "verbose": False}
    with any_length(), count_sent() as sent:
        if way == "fit":
            nnlo.fit(model, loader, optimizer=optimizer, loss="mse", epochs=1, comm=place(comm, UNEQUAL), **options)
        else:
            with nnlo.init(comm=place(comm, UNEQUAL), **options) as job:
                train(*job.prepare(model, optimizer, loader), job.backward)
    assert bool(sent) == (backend == "auto" and comm.rank in (0, 1, 3, 6))
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.parametrize("failing", [0, 2])
def body_a_trial_may_fail_within_its_backward_pass(comm, failing):
    """The progress thread has sums under way then, and must be out of MPI before the ranks clean up."""
    from nnlo.comm.mpi.trial_world import TrialWorld

    async def main(transport):
        sums = []
        with transport.background.running(lambda: all(total.ready for total in sums)):
            for number in range(4):
                if (comm.rank, number) == (failing, 2):
                    raise ArithmeticError("on purpose")
                with transport.background.paused():
                    sums.append(transport.all_reduce(torch.ones(300_000)))
        await finish(transport, *sums)

    world = TrialWorld(place(comm, UNEQUAL))
    with mock.patch("nnlo.comm.liveness.INTERVAL", 0.05), pytest.raises(TrialFailed, match="on purpose"):
        world.run(main)
    with short_segments():
        world.run(check_rows)
