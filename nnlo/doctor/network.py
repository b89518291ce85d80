"""Measures latency and bandwidth between ranks, over the same transport as training."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING

from nnlo.doctor.hosts import RankInfo, ranks_by_host
from nnlo.doctor.verdict import OK, WARN, Verdict

if TYPE_CHECKING:
    from nnlo.comm.base import Channel, Transport

SMALL = 64
LARGE = 4 << 20
#: How long a pair of ranks exchanges messages of one size, in seconds.
MEASURE_SECONDS = 0.15
TAG = 71
#: A bandwidth below this, in bytes per second, gives a warning.
MIN_BANDWIDTH = 100e6

Pair = tuple[int, int]
#: Latency, half a round trip of SMALL bytes, in seconds; bandwidth, with messages of LARGE bytes, in bytes per second.
Speed = tuple[float, float]
CHECK_NAMES = ("within a host", "between hosts")


def choose_pairs(job: Sequence[RankInfo]) -> tuple[list[Pair], list[Pair]]:
    """The first two ranks of each host that has two, and the first ranks of each two consecutive hosts."""
    ranks = list(ranks_by_host(job).values())
    within = [(here[0], here[1]) for here in ranks if len(here) > 1]
    return within, [(first[0], second[0]) for first, second in itertools.pairwise(ranks)]


async def check_network(transport: Transport, job: Sequence[RankInfo]) -> list[Verdict]:
    """Measure the network and return the same verdicts on every rank; all ranks must call it."""
    from nnlo.comm.agreement import all_gather_object

    verdicts = []
    for name, rank_pairs in zip(CHECK_NAMES, choose_pairs(job), strict=True):
        own_rows = [[*pair, *speed] for pair, speed in (await _measure_pairs(transport, rank_pairs)).items()]
        rows = [row for rank_rows in await all_gather_object(transport, own_rows) for row in rank_rows]
        verdicts += judge_speeds(name, {(first, second): (latency, rate) for first, second, latency, rate in rows}, job)
    return verdicts


async def _measure_pairs(transport: Transport, rank_pairs: Sequence[Pair]) -> dict[Pair, Speed]:
    """The speeds that this rank measured as the first of a pair; pairs with a common rank take turns."""
    speed_of_pair = {}
    for turn in (rank_pairs[::2], rank_pairs[1::2]):
        for pair in turn:
            if transport.id in pair:
                speed = await _measure_pair(transport, pair)
                if transport.id == pair[0]:
                    speed_of_pair[pair] = speed
        await transport.all_gather_bytes(b"")
    return speed_of_pair


async def _measure_pair(transport: Transport, pair: Pair) -> Speed:
    first = transport.id == pair[0]
    channel = transport.channel(pair[1] if first else pair[0], TAG, LARGE)
    channel.post_recv()
    if not first:
        await _echo(transport, channel)
        return 0.0, 0.0
    latency, seconds = [await _time_one_way(transport, channel, nbytes) for nbytes in (SMALL, LARGE)]
    await _send(transport, channel, SMALL, stop=True)
    return latency, LARGE / seconds


async def _time_one_way(transport: Transport, channel: Channel, nbytes: int) -> float:
    """The median time that a message of `nbytes` takes one way, in seconds, after a first round trip that connects."""
    trips: list[float] = []
    await _time_round_trip(transport, channel, nbytes)
    start = transport.clock()
    while transport.clock() - start < MEASURE_SECONDS or not trips:
        trips.append(await _time_round_trip(transport, channel, nbytes))
    return statistics.median(trips) / 2


async def _time_round_trip(transport: Transport, channel: Channel, nbytes: int) -> float:
    start = transport.clock()
    await _send(transport, channel, nbytes)
    await transport.wait([channel])
    channel.recv_header()
    seconds = transport.clock() - start
    channel.post_recv()
    return seconds


async def _echo(transport: Transport, channel: Channel) -> None:
    """Answer each message with one of the same size, until a STOP arrives."""
    from nnlo.comm.messages import Kind

    while True:
        await transport.wait([channel])
        header = channel.recv_header()
        if header.kind == Kind.STOP:
            return
        channel.post_recv()
        await _send(transport, channel, header.nbytes)


async def _send(transport: Transport, channel: Channel, nbytes: int, stop: bool = False) -> None:
    from nnlo.comm.messages import Header, Kind

    send = channel.send(Header(Kind.STOP if stop else Kind.WEIGHTS, nbytes=nbytes))
    while not send.ready:
        await transport.wait([send])


def judge_speeds(name: str, speed_of_pair: dict[Pair, Speed], job: Sequence[RankInfo]) -> list[Verdict]:
    """The verdict on the pair with the lowest bandwidth; empty if no pair was measured."""
    if not speed_of_pair:
        return []
    pair = min(speed_of_pair, key=lambda candidate: speed_of_pair[candidate][1])
    latency, rate = speed_of_pair[pair]
    where = " and ".join(f"rank {rank} ({job[rank].host})" for rank in pair)
    finding = f"{1e6 * latency:.0f} us a message, {rate / 1e9:.2g} GB/s between {where}"
    if rate >= MIN_BANDWIDTH:
        return [Verdict(name, OK, finding)]
    fix = "check that MPI uses the fast network (UCX_NET_DEVICES, FI_PROVIDER), and that ranks have cores of their own"
    if job[pair[0]].host != job[pair[1]].host and len(ranks_by_host(job)) > 2:
        fix += "; if the network is slow, give allreduce --compress bins:bits=8"
    return [Verdict(name, WARN, finding, fix)]
