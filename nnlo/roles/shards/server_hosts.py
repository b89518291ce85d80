"""The warning of parameter servers that share a host, and so a link, while another host has none.

The servers are the first ranks, and launchers fill one host before the next. Dealing the ranks to the hosts in turn
spreads the servers, but would also tear each team apart. A job with teams therefore needs a list of each rank's host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from nnlo.logs import warn_once
from nnlo.runtime.launcher import Launcher, detect_launcher
from nnlo.topology import Topology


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
    """Warn if several servers share a host while another host has none.

    `hosts` and `job_ranks` have each rank's host, and the number that the launcher has given it. A training on a later
    part of the job's ranks, such as a trial of a search, gets no warning, since a launcher's flags place the whole job.
    """
    servers = Counter(hosts[: topology.servers])
    crowded, count = servers.most_common(1)[0]
    free = next((host for host in hosts if host not in servers), None)
    if count == 1 or free is None or list(job_ranks) != list(range(len(hosts))):
        return
    problem = f"--n-servers {topology.servers}: {count} servers share the link of {crowded}, while {free} has no server"
    warn_once(f"{problem}: {_advise_placement(topology, detect_launcher())}")


def _advise_placement(topology: Topology, launcher: Launcher | None) -> str:
    flags = _FLAGS.get(launcher.name) if launcher else None
    has_teams = topology.processes > 1
    goal = f"spread ranks 0 to {topology.servers - 1} over the hosts"
    if has_teams:
        goal += f", and keep each team of {topology.processes} consecutive ranks on one host"
    if flags is None:
        return f"tell the launcher to {goal}"
    if has_teams:
        return f"{goal}: write a line with each rank's host into FILE, and start the job by {flags.from_file}"
    return f"to spread the servers, start the job by {flags.in_turn}"
