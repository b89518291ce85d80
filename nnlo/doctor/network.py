"""Measures latency and bandwidth between ranks, over the same transport as training."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nnlo.doctor.hosts import Facts, by_host
from nnlo.doctor.verdict import OK, WARN, Verdict

if TYPE_CHECKING:
    from nnlo.comm.base import Channel, Transport

SMALL, LARGE = 64, 4 << 20
#: How long a pair of ranks exchanges messages of one size, in seconds.
WHILE = 0.15
TAG = 71
#: A bandwidth below this, in bytes per second, gives a warning.
SLOW = 100e6

Pair = tuple[int, int]
#: Latency, half a round trip of SMALL bytes, in seconds; bandwidth, with messages of LARGE bytes, in bytes per second.
Speed = tuple[float, float]
BETWEEN = ("within a host", "between hosts")


def pairs(job: Sequence[Facts]) -> tuple[list[Pair], list[Pair]]:
    """The first two ranks of each host that has two, and the first ranks of each two consecutive hosts."""
    ranks = list(by_host(job).values())
    within = [(here[0], here[1]) for here in ranks if len(here) > 1]
    return within, [(one[0], other[0]) for one, other in itertools.pairwise(ranks)]


async def between_ranks(transport: Transport, job: Sequence[Facts]) -> list[Verdict]:
    """Measure the network and return the same verdicts on every rank; all ranks must call it."""
    from nnlo.comm.agreement import all_gather_object

    told = []
    for name, among in zip(BETWEEN, pairs(job), strict=True):
        mine = [[*pair, *speed] for pair, speed in (await speeds(transport, among)).items()]
        everyones = [one for found in await all_gather_object(transport, mine) for one in found]
        told += network(name, {(one, other): (latency, rate) for one, other, latency, rate in everyones}, job)
    return told


async def speeds(transport: Transport, among: Sequence[Pair]) -> dict[Pair, Speed]:
    """The speeds that this rank measured as the first of a pair; pairs with a common rank take turns."""
    found = {}
    for turn in (among[::2], among[1::2]):
        for pair in turn:
            if transport.id in pair:
                speed = await measured(transport, pair)
                if transport.id == pair[0]:
                    found[pair] = speed
        await transport.allgather(b"")
    return found


async def measured(transport: Transport, pair: Pair) -> Speed:
    first = transport.id == pair[0]
    channel = transport.channel(pair[1] if first else pair[0], TAG, LARGE)
    channel.post()
    if not first:
        await echo(transport, channel)
        return 0.0, 0.0
    latency, seconds = [await half_trip(transport, channel, nbytes) for nbytes in (SMALL, LARGE)]
    await say(transport, channel, SMALL, over=True)
    return latency, LARGE / seconds


async def half_trip(transport: Transport, channel: Channel, nbytes: int) -> float:
    """The median time that a message of `nbytes` takes one way, in seconds, after a first round trip that connects."""
    trips: list[float] = []
    await round_trip(transport, channel, nbytes)
    began = transport.clock()
    while transport.clock() - began < WHILE or not trips:
        trips.append(await round_trip(transport, channel, nbytes))
    return statistics.median(trips) / 2


async def round_trip(transport: Transport, channel: Channel, nbytes: int) -> float:
    start = transport.clock()
    await say(transport, channel, nbytes)
    await transport.wait([channel])
    channel.take()
    seconds = transport.clock() - start
    channel.post()
    return seconds


async def echo(transport: Transport, channel: Channel) -> None:
    """Answer each message with one of the same size, until a STOP arrives."""
    from nnlo.comm.messages import Kind

    while True:
        await transport.wait([channel])
        header = channel.take()
        if header.kind == Kind.STOP:
            return
        channel.post()
        await say(transport, channel, header.nbytes)


async def say(transport: Transport, channel: Channel, nbytes: int, over: bool = False) -> None:
    from nnlo.comm.messages import Header, Kind

    send = channel.send(Header(Kind.STOP if over else Kind.WEIGHTS, nbytes=nbytes))
    while not send.ready:
        await transport.wait([send])


def network(name: str, found: dict[Pair, Speed], job: Sequence[Facts]) -> list[Verdict]:
    """The verdict on the pair with the lowest bandwidth; empty if no pair was measured."""
    if not found:
        return []
    pair = min(found, key=lambda one: found[one][1])
    latency, rate = found[pair]
    where = " and ".join(f"rank {rank} ({job[rank].host})" for rank in pair)
    told = f"{1e6 * latency:.0f} us a message, {rate / 1e9:.2g} GB/s between {where}"
    if rate >= SLOW:
        return [Verdict(name, OK, told)]
    fix = "see that MPI takes the fast network (UCX_NET_DEVICES, FI_PROVIDER), and that ranks have cores of their own"
    return [Verdict(name, WARN, told, fix)]
