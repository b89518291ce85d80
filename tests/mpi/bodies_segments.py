"""Slices that travel in segments over real MPI, against the same training on the virtual clock."""

from __future__ import annotations

import tempfile
import time

import pytest
from torch import nn

import nnlo
from nnlo.comm.base import Segmenting
from nnlo.comm.messages import Header, Kind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import TrialFailed
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Rows, labelled, same_bits, train, train_here
from tests.support.placed_ranks import place
from tests.support.sliced_model import SGD, Network
from tests.support.slow_hosts import slow_hosts

test = bodies_test(ranks=(4,), seconds=120, sampled=True)

X, Y = labelled(65)
TAG = 9
LENGTH = 200_000


def wide():
    return nn.Sequential(nn.Linear(8, 4000), nn.Linear(4000, 4))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("servers", "make", "options"),
    [
        (2, wide, {**SGD, "synchronous": True, "clip_norm": 0.1}),
        (2, wide, {**SGD, "synchronous": True, "compress": "topk", "compress_down": "fp16"}),
        (2, Network, {**SGD, "synchronous": True, "pipeline": True}),
        (2, wide, {"mode": "sign"}),
        (3, wide, {**SGD, "pipeline": True}),
        (3, Network, {**SGD, "aggregate": 2, "validate_every": 4}),
        (3, Network, {"mode": "easgd"}),
        (3, wide, {"mode": "gem"}),
    ],
)
def body_a_run_and_its_resume_give_the_bits_of_the_virtual_clock(comm, servers, make, options):
    """With one worker, asynchronous runs repeat too."""
    given = {"num_servers": servers, "val": Rows(X, Y, 10), "restore": "auto"}
    with tempfile.TemporaryDirectory() as own:
        real = {**given, "transport": "mpi", "checkpoint": comm.bcast(f"{own}/real")}
        with slow_hosts() as in_flight:
            for epochs in (1, 2):
                run = train(comm, Rows(X, Y, 13), nnlo.Algo(**options), make, epochs=epochs, **real)
        assert in_flight
        if run:
            for epochs in (1, 2):
                here = {**given, "epochs": epochs, "checkpoint": f"{own}/virtual"}
                virtual = train_here(VirtualWorld(comm.size), Rows(X, Y, 13), nnlo.Algo(**options), make, **here)
            assert same_bits(run.state, virtual.state)
        comm.Barrier()


async def open_channels(transport, ends_together=True, serves_all=False, while_computing=False):
    others = [peer for peer in transport.peers if peer != transport.id]
    sizes = dict.fromkeys(others, LENGTH)
    await transport.segment_messages(Segmenting(TAG, sizes, ends_together, serves_all, while_computing))
    return [transport.channel(peer, TAG, 2 * LENGTH) for peer in others]


def start_exchange(transport, channels, nbytes):
    """Send every peer a message that is filled with this rank's number; returns all that has to be waited for."""
    memory = transport.alloc(nbytes).fill_(transport.id + 1)
    for channel in channels:
        channel.post_recv()
    return [*channels, *(channel.send(Header(Kind.BLOB, nbytes=nbytes), memory) for channel in channels)]


def run_world(comm, main):
    from nnlo.comm.mpi.world import MpiWorld

    MpiWorld(comm, transport="mpi").run(main)


@pytest.mark.parametrize("ends_together", [True, False])
def body_messages_of_any_length_arrive_with_four_segments_in_flight(comm, ends_together):
    async def main(transport):
        channels = await open_channels(transport, ends_together)
        for nbytes in (LENGTH, 100, 2 * LENGTH, LENGTH // 3):
            for source in start_exchange(transport, channels, nbytes):
                await transport.wait([source])
            for channel in channels:
                assert channel.recv_header().nbytes == nbytes
                assert channel.incoming[64:nbytes].eq(channel.peer + 1).all()

    with slow_hosts() as in_flight:
        run_world(comm, main)
    assert max(in_flight) == 4


def body_segments_move_while_the_ranks_compute(comm):
    async def main(transport):
        sources = start_exchange(transport, await open_channels(transport, while_computing=True), LENGTH)

        def work():
            deadline = time.monotonic() + 30
            while not all(source.ready for source in sources) and time.monotonic() < deadline:
                time.sleep(0.01)

        await transport.compute(work, 1)
        assert all(source.ready for source in sources)

    with slow_hosts():
        run_world(comm, main)


@pytest.mark.parametrize("reason", [{"has_fabric": True}, {"has_thread": False}, {"fast_link": 1}])
def body_messages_travel_whole_where_segments_would_be_slower(comm, reason):
    async def main(transport):
        assert not any(channel.is_segmented for channel in await open_channels(transport, while_computing=True))

    with slow_hosts(**reason):
        run_world(comm, main)


def body_a_trial_that_fails_between_two_segments_leaves_nothing_behind(comm):
    from nnlo.comm.mpi.trial_world import TrialWorld

    async def main(transport, fails):
        channels = await open_channels(transport)
        sources = start_exchange(transport, channels, LENGTH)
        transport.progress()
        if fails and transport.rank == 1:
            raise ArithmeticError("on purpose")
        for source in sources:
            await transport.wait([source])
        assert all(channel.incoming[64:LENGTH].eq(channel.peer + 1).all() for channel in channels)

    world = TrialWorld(place(comm, range(comm.size)))
    with slow_hosts():
        with pytest.raises(TrialFailed, match="on purpose"):
            world.run(lambda transport: main(transport, True))
        world.run(lambda transport: main(transport, False))
