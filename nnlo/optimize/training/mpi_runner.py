"""Runs the trainings of a search on the MPI ranks of a block. Importing this loads MPI."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nnlo.comm.mpi.trial_world import HostingTrialWorld, TrialWorld
from nnlo.comm.mpi.world import MpiWorld
from nnlo.manager import MPIManager
from nnlo.optimize.training.trainer import ManagerFactory, TrainingRunner
from nnlo.training.signals import SignalCatcher


class MpiTrainingRunner(TrainingRunner):
    """Runs one training after another on the ranks of `comm`; an error on one of them ends only the current one."""

    def __init__(self, comm: Any, build: ManagerFactory, signals: SignalCatcher) -> None:
        super().__init__(comm, build, signals)
        self._open_worlds()

    def _open_worlds(self) -> None:
        self._world = TrialWorld(self.comm)
        self._hosting_world = HostingTrialWorld(self.comm)

    def close(self) -> None:
        self._world.free()
        self._hosting_world.free()

    def _build_on_all(self, build: Callable[[], MPIManager]) -> MPIManager:
        manager = self._world.run_on_all(build, MPIManager.close)
        if isinstance(manager.world, MpiWorld):
            manager.make_world = partial(self._choose_world, manager.world)
            manager.world = manager.make_world(manager.world.hosts_coordinator)
        return manager

    def _choose_world(self, asked: MpiWorld, master_trains: bool) -> TrialWorld:
        """One of this runner's worlds, with the settings of the world that a manager has `asked` for."""
        world = self._hosting_world if master_trains else self._world
        world.spin = asked.spin
        world.transport = asked.transport
        return world

    @property
    def is_first(self) -> bool:
        return bool(self.comm.rank == 0)

    @property
    def has_lost_rank(self) -> bool:
        return self._world.has_lost_ranks or self._hosting_world.has_lost_ranks

    def shrink_to(self, ranks: int) -> None:
        if ranks < self.comm.size:
            self.comm = self.comm.Shrink()
            self._open_worlds()
