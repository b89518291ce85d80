"""Times the sums of a training between the job's hosts, by nnlo's ring and by MPI's own allreduce."""

from __future__ import annotations

import statistics
from typing import TYPE_CHECKING

from nnlo.comm.sum_sizes import choose_bucket_bytes, suits_ring
from nnlo.doctor.verdict import OK, WARN, Verdict

if TYPE_CHECKING:
    from nnlo.comm.mpi.transport import MpiTransport

NAME = "sums"
#: So many buckets of the default size travel at once, as they do in a backward pass.
BUCKETS = 2
REPEATS = 3
#: MPI's own sum is advised if it takes at most this part of the ring's time; a smaller gain may be noise.
ADVISED_RATIO = 0.8


async def check_sums(transport: MpiTransport, hosts: int) -> list[Verdict]:
    """The same verdict on all ranks, or none if the job would not use the ring. The transport keeps MPI's own sums."""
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
    for _ in range(REPEATS):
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
        return Verdict(NAME, WARN, finding, "in allreduce and local on CPUs, give --collective-backend mpi-native")
    return Verdict(NAME, OK, f"{finding}, so keep the default")
