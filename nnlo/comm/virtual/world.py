"""Any number of ranks in one process on a virtual clock: the same seed gives the same result, bit for bit.

Every rank is a coroutine. Its computations really run, but how long they take, and how long messages travel, is given
by `Costs`. Each `Fault` strikes a chosen rank at a chosen step.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

import torch

from nnlo.comm.base import Main, Transport, World
from nnlo.comm.costs import Costs, Fault, Host
from nnlo.comm.virtual.rng import RandomStates
from nnlo.comm.virtual.scheduler import Scheduler, VirtualGroup, VirtualProcess
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import ProtocolError
from nnlo.runtime.scoped import keep_torch_threads

T = TypeVar("T")


class VirtualWorld(Scheduler, World):
    """A simulated job, which `MPIManager` takes in place of a communicator.

    Args:
        size: The number of ranks.
        hosts: The machines and the ranks on each; by default, every rank has a machine of its own with a single core.
        costs: How long computations and messages take.
        faults: Which ranks fail, when and how.
        seed: For the random variation of these times.
        direct: Whether the ranks of one host change each other's data in shared memory instead of sending messages.

    Raises:
        ValueError: Unless the hosts have all ranks, each once.
    """

    _random_states: type[RandomStates] = RandomStates

    def __init__(
        self,
        size: int,
        *,
        hosts: Sequence[Host] | None = None,
        costs: Costs | None = None,
        faults: Sequence[Fault] = (),
        seed: int = 0,
        direct: bool = False,
    ) -> None:
        super().__init__(size, hosts or [Host((rank,)) for rank in range(size)], costs or Costs(), faults, seed, direct)

    def start(self, main: Main[T]) -> Generator[None, Any, T | None]:
        self._reset()
        table = self.group((), tuple(range(self.size)))
        with self._resources(), self._random_states() as self._random:
            try:
                for process in self.processes:
                    process.coroutine = main(self._transport(process, table))
                    self.at(0.0, partial(self._resume, process, None))
                while any(process.alive for process in self.processes):
                    action = self._next_event()
                    if action is None:
                        stuck = ", ".join(str(process.id) for process in self.processes if process.alive)
                        raise ProtocolError(f"ranks {stuck} wait for what never comes")
                    action()
                    while self._paused:
                        self._resume(self._paused.pop(), (yield))
            finally:
                for process in self.processes:
                    if process.coroutine is not None:
                        process.coroutine.close()
        result: T | None = self.processes[0].result
        for process in self.processes:  # a world refers to itself, and would keep the model until a garbage collection
            process.result = None
        return result

    @contextmanager
    def _resources(self) -> Iterator[None]:
        """Limit torch to one thread while the ranks run: the last bits of results depend on the number of threads."""
        with keep_torch_threads():
            torch.set_num_threads(1)
            yield

    def abandon(self, reason: str) -> None:
        """Does nothing: all ranks are in this process, so none is left waiting."""

    def _transport(self, process: VirtualProcess, group: VirtualGroup) -> Transport:
        return VirtualTransport(self, process, group)
