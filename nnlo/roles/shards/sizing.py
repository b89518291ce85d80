"""Advice on parameter servers: the memory that each needs, how many a job should have, and on which hosts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from nnlo.logs import warn_once
from nnlo.roles.server.wire import WireFormat
from nnlo.runtime.launcher import detect_launcher
from nnlo.topology import Topology
from nnlo.training.plan.job_plan import JobPlan

#: A server's core time for an update: a fixed part, and a part for each parameter of its slice.
#: benchmarks/studies/parameter_servers_forecast.py measures both.
SECONDS_PER_UPDATE = 0.6e-3
SECONDS_PER_PARAMETER = 2.5e-9
#: The share of its time or its link up to which a server keeps workers from queueing.
_UTILISATION = 0.7


def server_bytes(job: JobPlan, wire: WireFormat) -> int:
    """The memory of a server with the message format `wire`, without the optimizer's state and replies in flight.

    A server holds its weights and each worker's update, and where needed the decoded update and the worker's weights.
    """
    algorithm = job.server
    copies = (algorithm.synchronous and wire.update_codec is not None) + algorithm.reply_is_move
    return wire.weights_bytes + job.topology.workers * (wire.update_bytes + copies * wire.weights_bytes)


def advise_servers(wire: WireFormat, workers: int, seconds: float, bandwidth: float) -> int:
    """The fewest servers that keep up with the workers; more than one for each worker would gain nothing.

    Where no number keeps up (see `least_update_seconds`), return the number beyond which more servers gain little.

    Args:
        wire: The format of whole messages.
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


class _Flags(NamedTuple):
    """How a launcher deals the ranks to the hosts in turn, and how it takes each rank's host from FILE."""

    in_turn: str
    from_file: str


#: By the name of the launcher.
_FLAGS = {
    "srun": _Flags("srun --distribution=cyclic", "SLURM_HOSTFILE=FILE srun --distribution=arbitrary"),
    "Open MPI's mpirun": _Flags("mpirun --map-by node", "mpirun --hostfile FILE --map-by seq"),
    "MPICH's mpirun": _Flags("mpirun -ppn 1", "mpirun -f FILE"),
    "Flux": _Flags("flux run --taskmap=cyclic", "flux run --taskmap=hostfile:FILE"),
}


def warn_of_crowded_servers(topology: Topology, hosts: Sequence[str], job_ranks: Sequence[int]) -> None:
    """Warn if several servers share a host, and so a link, while another host has none.

    The servers are the first ranks, and launchers fill one host before the next. Dealing the ranks to the hosts in turn
    spreads the servers, but would also tear each team apart. A job with teams therefore needs a list of each rank's
    host.

    `hosts` and `job_ranks` have each rank's host, and the number that the launcher has given it. A training on a later
    part of the job's ranks, such as a trial of a search, gets no warning, since a launcher's flags place the whole job.
    """
    servers = Counter(hosts[: topology.servers])
    crowded, count = servers.most_common(1)[0]
    free = next((host for host in hosts if host not in servers), None)
    if count == 1 or free is None or list(job_ranks) != list(range(len(hosts))):
        return
    problem = f"--n-servers {topology.servers}: {count} servers share the link of {crowded}, while {free} has no server"
    launcher = detect_launcher()
    flags = _FLAGS.get(launcher.name) if launcher else None
    has_teams = topology.processes > 1
    goal = f"spread ranks 0 to {topology.servers - 1} over the hosts"
    if has_teams:
        goal += f", and keep each team of {topology.processes} consecutive ranks on one host"
    if flags is None:
        advice = f"tell the launcher to {goal}"
    elif has_teams:
        advice = f"{goal}: write a line with each rank's host into FILE, and start the job by {flags.from_file}"
    else:
        advice = f"to spread the servers, start the job by {flags.in_turn}"
    warn_once(f"{problem}: {advice}")
