"""Checks of the network: latency and bandwidth, whether large messages arrive unchanged, and the speed of sums.

Speeds are measured over the same transport as in a training, which uses nnlo's shared memory within a host. The
contents of a message are checked through MPI itself, which has its own way for large messages within a host: one rank
reads the memory of the other (cross-memory attach, CMA). Linux forbids CMA between user namespaces.
"""

from __future__ import annotations

import itertools
import os
import random
import statistics
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from nnlo.comm.sum_sizes import choose_bucket_bytes, suits_ring
from nnlo.doctor.hosts import RankInfo, ranks_by_host
from nnlo.doctor.verdict import FAIL, OK, WARN, Verdict
from nnlo.runtime.launcher import MPICH
from nnlo.runtime.mpi_library import MpiLibrary

if TYPE_CHECKING:
    from nnlo.comm.base import Channel, Transport
    from nnlo.comm.mpi.transport import MpiTransport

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
CONTENTS_CHECK = "large messages"
_MESSAGE = f"a message of {LARGE >> 20} MiB"
_BETWEEN_HOSTS = Verdict(
    CONTENTS_CHECK,
    FAIL,
    f"MPI does not deliver {_MESSAGE} unchanged between hosts",
    "choose another network for MPI (UCX_NET_DEVICES, FI_PROVIDER), or use the cluster's own MPI library",
)
SUMS_CHECK = "sums"
#: So many buckets of the default size travel at once, as they do in a backward pass.
BUCKETS = 2
SUM_REPEATS = 3
#: MPI's own sum is advised if it takes at most this part of the ring's time; a smaller gain may be noise.
ADVISED_RATIO = 0.8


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
        for first, second in (pair for pair in turn if transport.id in pair):
            channel = transport.channel(second if transport.id == first else first, TAG, LARGE)
            channel.post_recv()
            if transport.id == first:
                latency, seconds = [await _time_one_way(transport, channel, nbytes) for nbytes in (SMALL, LARGE)]
                await _send(transport, channel, SMALL, stop=True)
                speed_of_pair[first, second] = latency, LARGE / seconds
            else:
                await _echo(transport, channel)
        await transport.all_gather_bytes(b"")
    return speed_of_pair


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


def check_contents(comm: Any, library: MpiLibrary, announce: Callable[[Verdict], None]) -> Verdict:
    """Pass a large message round each host, and then round the job. All ranks must call it, and get the same verdict.

    `announce` is called before each exchange, with the verdict for the case that MPI ends the process or hangs.
    """
    from nnlo.comm.mpi.lifecycle import MPI

    host = comm.Split_type(MPI.COMM_TYPE_SHARED)
    namespace = ""
    with suppress(OSError):  # a system without user namespaces
        namespace = os.readlink("/proc/self/ns/user")
    finding = f"MPI does not deliver {_MESSAGE} unchanged within a host"
    fixes = ["set MPIR_CVAR_CH4_CMA_ENABLE=0 for all ranks"] if library.family == MPICH else []
    if comm.allreduce(host.bcast(namespace) != namespace, MPI.LOR):
        finding += ", where ranks have user namespaces of their own, as in separate containers"
        fixes.append("start the ranks of a host in one container")
    else:
        fixes.append("use another MPI library")
    rings = [(host, Verdict(CONTENTS_CHECK, FAIL, finding, ", or ".join(fixes)))]
    if host.size < comm.size:
        rings.append((comm, _BETWEEN_HOSTS))
    try:
        for ring, failure in rings:
            announce(failure)
            if not comm.allreduce(_arrives_unchanged(ring), MPI.LAND):
                return failure
    finally:
        host.Free()
    return Verdict(CONTENTS_CHECK, OK, f"MPI delivers {_MESSAGE} unchanged to each rank")


def _arrives_unchanged(ring: Any) -> bool:
    """Send a message to the next rank, and tell whether the message of the previous rank has the right bytes."""
    from nnlo.comm.mpi.lifecycle import MPI

    source = (ring.rank - 1) % ring.size
    received = bytearray(LARGE)
    try:
        ring.Sendrecv(_make_message(ring.rank), (ring.rank + 1) % ring.size, recvbuf=received, source=source)
    except MPI.Exception:
        return False
    return received == _make_message(source)


def _make_message(rank: int) -> bytes:
    """Random bytes that follow from the sender's rank, so that a part that is shifted or another rank's is noticed."""
    return random.Random(rank).randbytes(LARGE)


async def check_sums(transport: MpiTransport, hosts: int) -> list[Verdict]:
    """Time the sums between hosts by nnlo's ring and by MPI's allreduce, which the transport goes on using afterwards.

    All ranks get the same verdict, or no verdict if a training would not use the ring.
    """
    nbytes = choose_bucket_bytes(transport.hosts)
    if hosts == 1 or not suits_ring(nbytes, transport.hosts):
        return []
    ring = await _time_sums(transport, nbytes)
    transport.use_native_collectives()
    return [judge_sums(hosts, nbytes, ring, await _time_sums(transport, nbytes))]


async def _time_sums(transport: MpiTransport, nbytes: int) -> float:
    """The median seconds of the slowest rank. The first round also connects the ranks, and so is the slowest."""
    import torch

    from nnlo.comm.agreement import all_gather_object

    buckets = transport.alloc(BUCKETS * nbytes).view(torch.float32).chunk(BUCKETS)
    seconds: list[float] = []
    for _ in range(SUM_REPEATS):
        began = transport.clock()
        for total in [transport.all_reduce(bucket) for bucket in buckets]:
            await transport.wait([total])
        seconds.append(max(await all_gather_object(transport, transport.clock() - began)))
    return statistics.median(seconds)


def judge_sums(hosts: int, nbytes: int, ring: float, native: float) -> Verdict:
    """The verdict on the seconds of both ways to sum buckets of `nbytes`."""
    times = f"{1e3 * ring:,.1f} ms by nnlo's ring and {1e3 * native:,.1f} ms by MPI's own"
    finding = f"{BUCKETS} buckets of {nbytes >> 20} MiB among {hosts} hosts take {times}"
    if native <= ADVISED_RATIO * ring:
        fix = "in allreduce and local on CPUs, give --collective-backend mpi-native"
        return Verdict(SUMS_CHECK, WARN, finding, fix)
    return Verdict(SUMS_CHECK, OK, f"{finding}, so keep the default")
