"""The table of layouts: which modes and layouts it crosses with the features, and what nnlo refuses of these."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from tests.conformance.layouts import plain
from tests.conformance.layouts.plain import ELASTIC_FORCE, GEM_CLIP, GEM_KAPPA, LOCAL_RATE, MOMENTUM, RATE

#: The ranks of the largest layout: two servers, or a master and an aggregator, with two teams of two ranks.
RANKS = 6
TRANSPORTS = ("mpi", "auto")


@dataclass(frozen=True)
class Mode:
    """A mode with its options. An asynchronous mode has one worker, since only then do its runs repeat."""

    name: str
    rule: type[plain.Rule]
    workers: int
    options: dict[str, Any] = field(compare=False)
    has_server: bool = True


@dataclass(frozen=True)
class Layout:
    """What stands between the workers and the centre weights, and whether each worker is a team."""

    name: str
    servers: int = 1
    aggregators: int = 0
    has_teams: bool = False

    def team_size(self, mode: Mode) -> int:
        if not self.has_teams:
            return 1
        return 3 if mode.workers == 1 else 2

    def count_ranks(self, mode: Mode) -> int:
        return self.servers + self.aggregators + mode.workers * self.team_size(mode)

    def list_options(self, mode: Mode) -> dict[str, Any]:
        counts = {"n_servers": self.servers, "n_masters": 1 + self.aggregators, "n_processes": self.team_size(mode)}
        return {name: count for name, count in counts.items() if count > 1}


SGD = {"optimizer": "sgd", "lr": RATE, "optimizer_params": {"momentum": MOMENTUM}}
ASYNC = {"mode": "downpour", "synchronous": False, **SGD}
SYNC = {"mode": "downpour", "synchronous": True, **SGD}
EASGD = {"mode": "easgd", "elastic_lr": RATE, "elastic_force": ELASTIC_FORCE}
GEM = {"mode": "gem", "gem_lr": RATE, "gem_momentum": MOMENTUM, "gem_kappa": GEM_KAPPA, "gem_clip": GEM_CLIP}
LOCAL = {"mode": "local", "worker_optimizer": "sgd", "worker_optimizer_params": {"lr": RATE}}

MODES = [
    Mode("downpour", plain.MeanGradient, 1, ASYNC),
    Mode("downpour_sync", plain.MeanGradient, 2, SYNC),
    Mode("local_lr", plain.LocalRate, 1, {**ASYNC, "sync_every": 2, "local_lr": LOCAL_RATE}),
    Mode("pipeline", plain.Pipelined, 1, {**ASYNC, "pipeline": True}),
    Mode("pipeline_sync", plain.SynchronousPipelined, 2, {**SYNC, "pipeline": True}),
    Mode("easgd", plain.Elastic, 1, EASGD),
    Mode("easgd_sync", plain.Elastic, 2, {**EASGD, "synchronous": True, "sync_every": 2}),
    Mode("gem", plain.EnergyMatching, 1, {**GEM, "sync_every": 2}),
    Mode("dana", plain.Nesterov, 1, {"mode": "dana", **SGD}),
    Mode("sign", plain.MajorityVote, 2, {"mode": "sign", **SGD}),
    Mode("allreduce", plain.Allreduce, 2, {"mode": "allreduce", "master_trains": False, **SGD}, has_server=False),
    Mode("local", plain.MeanWeights, 2, {**LOCAL, "master_trains": False, "sync_every": 2}, has_server=False),
]

ONE_MASTER = Layout("master")
LAYOUTS = [
    ONE_MASTER,
    Layout("teams", has_teams=True),
    Layout("aggregator", aggregators=1),
    Layout("aggregator_teams", aggregators=1, has_teams=True),
    Layout("servers", servers=2),
    Layout("servers_teams", servers=2, has_teams=True),
]
SERVERS_AND_AGGREGATOR = Layout("servers_aggregator", servers=2, aggregators=1)


def find_refusal(mode: Mode, layout: Layout) -> str | None:
    """A pattern of the message with which nnlo refuses a mode in a layout, or None if it has to train."""
    if layout.servers > 1 and layout.aggregators:
        return "n_servers.* does not go with .*n_masters.*: drop one"
    if not mode.has_server and (layout.servers > 1 or layout.aggregators):
        return "n_(servers|masters).* exchange among themselves: drop it"
    return None
