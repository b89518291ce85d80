"""Decides whether messages travel in segments. That changes the speed, and no result.

Segments pay only over TCP, and only on slow links: on fast links, they cost more processor time than they save. So
rank 0 times a short message to another host. On a fast link, only long messages that are sent ahead have segments.
"""

from __future__ import annotations

import json
import math
from typing import NamedTuple

from nnlo.comm import tags
from nnlo.comm.base import Segmenting, Transport
from nnlo.comm.fabrics import find_fabrics
from nnlo.comm.messages import Header, Kind
from nnlo.comm.mpi.lifecycle import MPI

#: The bytes a second of a link that is too fast for segments. They pay at 1 Gbit/s, but not at 20.
FAST_LINK = 2e9 / 8
#: On a fast link, the shortest message that is sent ahead.
LEAST_FAST_BYTES = 4 << 20
PROBE_BYTES = 512 << 10
#: The quickest probe counts, since the first ones open the connection, and any may have to wait for a core.
PROBES = 5
#: After so long, the link is known to be slow.
MOST_PROBE_SECONDS = 0.2


class _Rank(NamedTuple):
    host: str
    has_fabric: bool
    has_thread: bool


def _describe_rank(transport: Transport) -> _Rank:
    return _Rank(MPI.Get_processor_name(), bool(find_fabrics()), transport.background.can_run)


async def plan_segments(transport: Transport, wanted: Segmenting) -> Segmenting | None:
    """`wanted` for the peers on other hosts; None if all messages travel whole. Every rank of the group calls this."""
    if transport.is_fault_tolerant:  # a rank could die between two segments
        return None
    described = await transport.all_gather_bytes(json.dumps(_describe_rank(transport)).encode())
    ranks = [_Rank(*json.loads(text)) for text in described]
    hosts = dict(zip(transport.peers, (rank.host for rank in ranks), strict=True))
    remote = [peer for peer, host in hosts.items() if host != ranks[0].host]
    if not remote or all(rank.has_fabric for rank in ranks):
        return None
    if not all(rank.has_thread for rank in ranks):
        if wanted.while_computing or not wanted.is_crowded:
            return None
        wanted = wanted._replace(sends_ahead=False)
    sizes = {peer: size for peer, size in wanted.message_bytes.items() if hosts[peer] != hosts[transport.id]}
    if PROBE_BYTES / await _time_link(transport, remote[0]) > FAST_LINK:
        if not wanted.sends_ahead:
            return None
        sizes = {peer: size for peer, size in sizes.items() if size >= LEAST_FAST_BYTES}
    return wanted._replace(message_bytes=sizes)


async def _time_link(transport: Transport, other: int) -> float:
    """The seconds that a probe takes from rank 0 to the peer `other`; the same on all ranks."""
    seconds = math.inf
    if transport.rank == tags.MASTER:
        seconds = await _send_probes(transport, other)
    elif transport.id == other:
        await _answer_probes(transport)
    timed = await transport.all_gather_bytes(str(seconds).encode())
    return float(timed[tags.MASTER])


async def _send_probes(transport: Transport, other: int) -> float:
    channel = transport.channel(other, tags.LINK_PROBES, PROBE_BYTES)

    async def time_round_trip(header: Header) -> float:
        began = transport.clock()
        channel.post_recv()
        send = channel.send(header)
        await transport.wait([channel])
        await transport.wait([send])
        channel.recv_header()
        return transport.clock() - began

    await time_round_trip(Header(Kind.HELLO))
    times: list[float] = []
    while len(times) < PROBES and sum(times[1:]) < MOST_PROBE_SECONDS:
        times.append(await time_round_trip(Header(Kind.BLOB, nbytes=PROBE_BYTES)))
    await time_round_trip(Header(Kind.BYE))
    return min(times)


async def _answer_probes(transport: Transport) -> None:
    channel = transport.channel(transport.peers[tags.MASTER], tags.LINK_PROBES, PROBE_BYTES)
    kind = None
    while kind is not Kind.BYE:
        channel.post_recv()
        await transport.wait([channel])
        kind = channel.recv_header().kind
        channel.send_header(Header(Kind.REPLY))
