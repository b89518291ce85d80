"""Assigns roles to ranks: one master, or a root with aggregators below it, and workers that are teams of ranks.

Rank 0 is the master. With K > 1 masters (--n-masters) it is the root, and the other ranks form K - 1 equal blocks of
consecutive ranks: an aggregator, then its workers, each a team of P consecutive ranks led by the first. Launchers fill
one host before the next, so a team shares a host, and so does a block that fits on one: its workers' updates stay on
the host, and only one message for all of them goes to the root. With 11 ranks, K = 3 and P = 2:

    0 root   1 aggregator: teams 2 3, 4 5   6 aggregator: teams 7 8, 9 10

A size that leaves ranks over is refused, and so is one that gives the aggregators different numbers of workers: how
much an aggregator's updates weigh at the root, and how long the root waits for them, would depend on its rank.

With S > 1 servers (--n-servers), ranks 0 to S - 1 each hold a slice of the centre weights, and the workers follow.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Any

from nnlo.errors import OptionsError


class Role(Enum):
    """What a rank does."""

    HEAD = "head"  # rank 0: the master, or the root above the aggregators
    AGGREGATOR = "master"  # merges the updates of its own workers for the root
    SERVER = "server"  # holds a slice of the centre weights, as rank 0 does
    WORKER = "worker"  # trains; the leader of a team where workers are teams
    MEMBER = "member"  # computes for the leader of its team


@dataclass(frozen=True)
class Node:
    """One rank's place in the tree: its parent (None on rank 0) and its children.

    `worker` is the number, from 1, of the worker that it is or belongs to (0 for a master); `team` are the ranks of
    that worker, its leader first.
    """

    rank: int
    role: Role
    parent: int | None
    children: tuple[int, ...]
    worker: int = 0
    team: tuple[int, ...] = ()

    @property
    def place_in_team(self) -> int:
        """This rank's number among the ranks of its worker; 0 for a leader, and for a rank without a team."""
        return self.team.index(self.rank) if self.team else 0


@dataclass(frozen=True)
class Topology:
    """The tree of a job's ranks; `nodes` has one entry for each rank."""

    masters: int
    processes: int
    nodes: tuple[Node, ...]
    servers: int = 1

    @classmethod
    def of(cls, size: int, masters: int = 1, processes: int = 1, servers: int = 1) -> Topology:
        """The tree of `size` ranks with so many `masters` or `servers`, rank 0 among them, and `processes` per worker.

        Raises OptionsError if the ranks cannot be divided like this, with sizes that can.
        """
        check_counts(masters, processes)
        if servers > 1:
            return cls(masters, processes, tuple(_assign_sharded_roles(size, masters, processes, servers)), servers)
        if size < cls.least(masters, processes) or (size - masters) % _size_step(masters, processes):
            raise OptionsError(_invalid_size_message(size, masters, processes))
        return cls(masters, processes, tuple(_assign_roles(size, masters, processes)))

    @classmethod
    def of_arguments(cls, size: int, arguments: Mapping[str, Any]) -> Topology:
        """The tree of a run of `size` ranks, from the arguments in its history."""
        return cls.of(size, *(arguments.get(name) or 1 for name in ("n_masters", "n_processes", "n_servers")))

    @staticmethod
    def least(masters: int, processes: int, servers: int = 1) -> int:
        """The smallest valid size, in which every master has one worker."""
        return masters + servers - 1 + _size_step(masters, processes)

    @staticmethod
    def taken(workers: int, masters: int, processes: int, servers: int = 1) -> int:
        """The number of ranks that `workers` workers need, with their masters or servers."""
        return masters + servers - 1 + workers * processes

    def __str__(self) -> str:
        """In words: "a master and 4 workers"."""
        masters = f"a head of {_pluralize(self.masters - 1, 'master')}" if self.masters > 1 else "a master"
        masters = f"{self.servers} servers" if self.servers > 1 else masters
        return f"{masters} and {self._describe_workers()}"

    def describe(self, has_master: bool, all_train: bool) -> str:
        """In words, for any mode. With `all_train`, the coordinator shares the first worker's process."""
        if all_train:
            return self._describe_workers()
        return str(self) if has_master else f"a coordinator and {self._describe_workers()}"

    def _describe_workers(self) -> str:
        each = f" of {self.processes} ranks" if self.processes > 1 else ""
        return f"{_pluralize(self.workers, 'worker')}{each}"

    @property
    def size(self) -> int:
        return len(self.nodes)

    @property
    def workers(self) -> int:
        return len(self.leads)

    @property
    def behind(self) -> int:
        """The number of workers of each aggregator; 0 without aggregators."""
        return self.workers // (self.masters - 1) if self.masters > 1 else 0

    @cached_property
    def leads(self) -> tuple[int, ...]:
        """The ranks that lead a worker, in the order of the workers' numbers."""
        return tuple(node.rank for node in self.nodes if node.role is Role.WORKER)

    @cached_property
    def exchange_group(self) -> Topology:
        """The tree of only those ranks that exchange updates, renumbered: all but the members of teams."""
        return Topology.of(self.taken(self.workers, self.masters, 1, self.servers), self.masters, 1, self.servers)

    def rank_with_one_server(self, rank: int) -> int:
        """The number that this rank would have with one server; seeds and checkpoints go by it."""
        return max(0, rank - self.servers + 1)


def _assign_roles(size: int, masters: int, processes: int) -> list[Node]:
    """The node of each rank, in the order of ranks."""
    blocks = max(1, masters - 1)
    has_aggregators = masters > 1
    length = (size - 1) // blocks
    starts = range(1, size, length)
    leads = {start: tuple(range(start + has_aggregators, start + length, processes)) for start in starts}
    nodes = [Node(0, Role.HEAD, None, tuple(starts) if has_aggregators else leads[1])]
    worker = 0
    for start, block_leads in leads.items():
        nodes += [Node(start, Role.AGGREGATOR, 0, block_leads)] if has_aggregators else []
        for lead in block_leads:
            worker += 1
            nodes += _team_nodes(lead, processes, start if has_aggregators else 0, worker)
    return nodes


def _assign_sharded_roles(size: int, masters: int, processes: int, servers: int) -> list[Node]:
    """The node of each rank in a job with several servers, in the order of ranks. Raises OptionsError."""
    flag = f"--n-servers {servers}"
    if masters > 1:
        raise OptionsError(f"{flag} does not go with --n-masters {masters}: drop one")
    if size <= servers or (size - servers) % processes:
        below = servers + max(1, (size - servers) // processes) * processes
        each = f" of {processes} ranks each" if processes > 1 else ""
        raise OptionsError(
            f"{flag}: {size} ranks do not divide into {servers} servers and workers{each}: start {below} or "
            f"{below + processes} (every {processes} more will do)"
        )
    leads = tuple(range(servers, size, processes))
    nodes = [Node(0, Role.HEAD, None, leads), *(Node(rank, Role.SERVER, 0, ()) for rank in range(1, servers))]
    for worker, lead in enumerate(leads, 1):
        nodes += _team_nodes(lead, processes, 0, worker)
    return nodes


def _team_nodes(lead: int, processes: int, parent: int, worker: int) -> list[Node]:
    team = tuple(range(lead, lead + processes))
    members = [Node(rank, Role.MEMBER, lead, (), worker, team) for rank in team[1:]]
    return [Node(lead, Role.WORKER, parent, team[1:], worker, team), *members]


def check_counts(masters: object, processes: object) -> None:
    """Raises OptionsError unless both are integers of at least 1."""
    for flag, count in (("--n-masters", masters), ("--n-processes", processes)):
        if isinstance(count, bool) or not isinstance(count, int) or count < 1:
            raise OptionsError(f"{flag} must be a whole number, at least 1, not {count!r}")


def _size_step(masters: int, processes: int) -> int:
    """The difference between two valid sizes: one more worker for every master that has workers."""
    return max(1, masters - 1) * processes


def _invalid_size_message(size: int, masters: int, processes: int) -> str:
    """The message for an invalid size, with the nearest valid ones."""
    first = Topology.least(masters, processes)
    step = _size_step(masters, processes)
    below = (size - first) // step * step + first
    valid = [below, below + step] if size > first else [first, first + step]
    several = f"a head and {_pluralize(masters - 1, 'master')} with {'equal numbers of ' * (masters > 2)}workers"
    parts = several if masters > 1 else "a master and workers"
    each = f" of {processes} ranks each" if processes > 1 else ""
    ranks = "1 rank does" if size == 1 else f"{size} ranks do"
    what = f"--n-masters {masters} --n-processes {processes}: {ranks} not divide into {parts}{each}"
    return f"{what}: start {valid[0]} or {valid[1]} (every {step} more will do)"


def _pluralize(count: int, what: str) -> str:
    return f"{count} {what}{'s' * (count != 1)}"
