"""Times a long sum between the job's hosts, by nnlo's ring and by MPI's own allreduce."""

from __future__ import annotations

import statistics
from typing import TYPE_CHECKING

from nnlo.doctor.verdict import OK, WARN, Verdict

if TYPE_CHECKING:
    from nnlo.comm.mpi.transport import MpiTransport

NAME = "sums"
NBYTES = 4 << 20
REPEATS = 3
#: MPI's own sum is advised if it takes at most this part of the ring's time; a smaller gain may be noise.
ADVISED_RATIO = 0.8


async def check_sums(transport: MpiTransport, hosts: int) -> list[Verdict]:
    """The same verdict on all ranks, or none if the job would not use the ring. The transport keeps MPI's own sums."""
    from nnlo.comm.mpi.ring import suits_ring

    if not suits_ring(NBYTES, hosts):
        return []
    ring = await _time_sum(transport)
    transport.use_native_collectives()
    return [judge_sums(hosts, ring, await _time_sum(transport))]


async def _time_sum(transport: MpiTransport) -> float:
    """The median seconds of the slowest rank. The first sum also connects the ranks, and so is the slowest."""
    import torch

    from nnlo.comm.agreement import all_gather_object

    vector = transport.alloc(NBYTES).view(torch.float32)
    seconds: list[float] = []
    for _ in range(REPEATS):
        began = transport.clock()
        await transport.wait([transport.all_reduce(vector)])
        seconds.append(max(await all_gather_object(transport, transport.clock() - began)))
    return statistics.median(seconds)


def judge_sums(hosts: int, ring: float, native: float) -> Verdict:
    """The verdict on the seconds of both sums."""
    times = f"{1e3 * ring:,.1f} ms by nnlo's ring and {1e3 * native:,.1f} ms by MPI's own"
    finding = f"{NBYTES >> 20} MiB among {hosts} hosts take {times}"
    if native <= ADVISED_RATIO * ring:
        return Verdict(NAME, WARN, finding, "in allreduce and local on CPUs, give --collective-backend mpi-native")
    return Verdict(NAME, OK, f"{finding}, so keep the default")
