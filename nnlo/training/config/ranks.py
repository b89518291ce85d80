"""The options that divide the ranks of a job into masters and workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from nnlo.options import Options, option

_TEAM_BACKENDS = ("mpi", "gloo", "nccl")


@dataclass(frozen=True, kw_only=True)
class RanksArguments(Options):
    """Ranks"""

    n_masters: int = option(
        1,
        help="number of masters; if there are several, rank 0 is the root and the others are aggregators, which "
        "share the workers",
        metavar="K",
        at_least=1,
    )
    n_servers: int = option(
        1,
        help="number of parameter servers: ranks 0 to S - 1 each hold a slice of the weights and of the optimizer's "
        "state, and so share the traffic; --dry-run advises a number",
        metavar="S",
        also="num_servers",
        at_least=1,
    )
    n_processes: int = option(
        1, help="ranks per worker; they split every batch among themselves", metavar="P", at_least=1
    )
    team_backend: str = option(
        "mpi", help="library that sums the gradients of a worker's ranks", choices=lambda: _TEAM_BACKENDS
    )

    def recorded(self) -> dict[str, Any]:
        return {name: value for name, value in super().recorded().items() if name != "n_servers" or value > 1}
