"""What a dry run says of servers: the memory that each needs, and how many a job should have."""

from __future__ import annotations

import math

from nnlo.roles.server.wire import WireFormat
from nnlo.training.plan.job_plan import JobPlan

#: A server's core time for an update: a fixed part, and a part for each parameter of its slice.
#: benchmarks/studies/parameter_servers_forecast.py measures both.
SECONDS_PER_UPDATE = 0.6e-3
SECONDS_PER_PARAMETER = 2.5e-9
#: The share of its time or its link up to which a server keeps workers from queueing.
_UTILISATION = 0.7


def server_bytes(job: JobPlan, wire: WireFormat) -> int:
    """The memory of a server whose messages have that format, without the optimizer's state and replies in flight.

    That is its weights, and for each worker an update, a decoded one, and the weights that it holds, where needed.
    """
    algorithm = job.server
    copies = (algorithm.synchronous and wire.update_codec is not None) + algorithm.reply_is_move
    return wire.weights_bytes + job.topology.workers * (wire.update_bytes + copies * wire.weights_bytes)


def advise_servers(wire: WireFormat, workers: int, seconds: float, bandwidth: float) -> int:
    """The fewest servers that keep up with the workers; more than one for each worker would gain nothing.

    Where no number keeps up (see `least_update_seconds`), it is that beyond which more gain little.

    Args:
        wire: The format of whole messages.
        workers: The number of workers.
        seconds: The time that a worker computes for an update.
        bandwidth: The bytes per second of each host's link, each way.
    """
    transfer = max(wire.update_bytes, wire.reply_bytes) / bandwidth
    available = _UTILISATION * (seconds + transfer) / workers
    by_core = SECONDS_PER_PARAMETER * wire.layout.numel / max(available - SECONDS_PER_UPDATE, SECONDS_PER_UPDATE)
    return min(workers, math.ceil(max(transfer / available, by_core)))


def least_update_seconds(parameters: int, workers: int, servers: int) -> float:
    """The time between two updates of a worker below which the cores of so many servers are saturated."""
    return workers * (SECONDS_PER_UPDATE + SECONDS_PER_PARAMETER * parameters / servers)


def has_spare_core(parameters: int, workers: int, seconds: float) -> bool:
    """Whether the core of a single server keeps workers from queueing, if each computes `seconds` for an update."""
    return least_update_seconds(parameters, workers, 1) <= _UTILISATION * seconds
