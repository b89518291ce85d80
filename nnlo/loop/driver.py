"""Runs this process's roles for a user's own loop: opens the world, sets the training up, and resumes the worker."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport, World
from nnlo.errors import Finished, NnloError, Preempted
from nnlo.logs import LOG
from nnlo.loop.group import WorkerGroup
from nnlo.manager import MPIManager
from nnlo.manager.devices import take_devices
from nnlo.manager.session import Session
from nnlo.manager.sharing import all_gather_tensors, broadcast_model
from nnlo.runtime.forks import ParentOnly
from nnlo.topology import Topology
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.history import History
from nnlo.training.loop.handover import Loop, Request, Stage
from nnlo.training.seeds import JobSeeds, keep_random_state


class RoleDriver:
    """Holds the paused roles of this process. Every rank creates one, which returns once all have their devices.

    Args:
        world: The ranks.
        topology: Their roles.
        devices: The options that choose their devices.
        loop: What the roles share with the user's loop.
        build_manager: Builds the manager for a number of epochs, and returns it with the module that is trained.

    Attributes:
        device: That of this rank's worker; the CPU on a server.
        group: The workers; None on a server.
        epochs: The length of the training, once the loop has begun it.
        script_seeds: The seeds that follow from the script's own, as it was when training began.
        history: The history, once training is done.
        is_open: Whether the roles can still be resumed.
        is_running: Whether one of them is running.
    """

    def __init__(
        self,
        world: World,
        topology: Topology,
        devices: DeviceArguments,
        loop: Loop,
        build_manager: Callable[[int], tuple[MPIManager, nn.Module]],
    ) -> None:
        self._world = world
        self._topology = topology
        self._devices = devices
        self._loop = loop
        self._build_manager = build_manager
        self._contexts = ExitStack()
        self._session: tuple[Session, nn.Module] | None = None
        self.device = torch.device("cpu")
        self.group: WorkerGroup | None = None
        self.epochs: int | None = None
        self.history: History | None = None
        self.script_seeds = JobSeeds.of_script()
        self.is_open = True
        self.is_running = False
        self._parent_only = ParentOnly(self._detach)
        self._roles = world.start(self._run_rank)
        self._send(None)

    # The loop's side.

    def ask(self, request: Request) -> Any:
        """Have the paused worker await something; returns the result."""
        self._send(request)
        answer = self._loop.answer
        self._loop.answer = None
        return answer

    def resume(self) -> None:
        """Let the worker go on until it pauses again."""
        loop = self._loop
        if loop.stage is Stage.SETUP:
            self.script_seeds = JobSeeds.of_script()
            self._contexts.enter_context(keep_random_state())
        if loop.stage in (Stage.BATCH, Stage.STEPPED):
            self._send(None)
        else:
            with _keep_modes(loop.objects.modules):
                self._send(None)
        if loop.stage is Stage.DONE:
            self._contexts.close()

    def serve(self) -> None:
        """On a server: run its role to the end, and end this process with the job's exit code."""
        self.script_seeds = JobSeeds.of_script()
        try:
            while self.is_open:
                self._send(None)
        except NnloError as error:  # the workers raise it too
            LOG.error("%s", error)
            sys.exit(error.exit_code)
        sys.exit(0)

    def abort(self, error: BaseException) -> None:
        """End the job after an error of the loop, of which other ranks know nothing. One process just cleans up."""
        if self.is_open:
            with suppress(type(error)):
                self._roles.throw(error)
            self._release(error)

    def _send(self, request: Request | None) -> None:
        self.is_running = True
        try:
            self._roles.send(request)
        except StopIteration:
            self._release()
        except BaseException as error:
            self._release(error)
            if not isinstance(error, Preempted):
                raise
            if self.group is None or self.group.index == 0:
                LOG.warning("%s", error)
            sys.exit(error.exit_code)
        finally:
            self.is_running = False

    def _detach(self) -> None:
        """From now on, the script's calls find a training that has ended, and do not reach the roles."""
        self.is_open = False
        self._loop.stage = Stage.DONE

    def _release(self, error: BaseException | None = None) -> None:
        self._parent_only.release()
        self._detach()
        if error is None:
            self._contexts.close()
        else:
            self._contexts.__exit__(type(error), error, error.__traceback__)

    # The roles' side.

    async def _run_rank(self, transport: Transport) -> None:
        """A coordinator in the first worker's process runs this too, but never pauses."""
        is_worker = self._topology.nodes[transport.rank].worker > 0
        has_loop = is_worker or not transport.shares_process
        assignment = await take_devices(self._world, transport, self._devices, self._topology.leads, [0])
        workers = await transport.split(0 if is_worker else None)
        if workers is not None:
            self.device = torch.device(assignment.devices[transport.rank])
            self.group = WorkerGroup(workers)
        if has_loop:
            await self._loop.hand_over(Stage.SETUP)
        epochs = [count for count in await all_gather_object(transport, self.epochs if is_worker else None) if count]
        if epochs:
            await self._train(transport, max(epochs))
        if has_loop:
            await self._loop.hand_over(Stage.DONE)

    async def _train(self, transport: Transport, epochs: int) -> None:
        session, module = await run_on_all(transport, partial(self._open_session, epochs))
        if not self._world.hosts_coordinator:
            await broadcast_model(transport, module, module, root=self._topology.leads[0])
        try:
            result = await session.train(transport)
        except Finished as finished:
            if transport.rank == 0:
                LOG.warning("nothing is trained: %s", finished)
            return
        if not transport.is_one_process:
            await broadcast_model(transport, module, module)
        self.history = (await all_gather_tensors(transport, result and result.history))[0]

    def _open_session(self, epochs: int) -> tuple[Session, nn.Module]:
        if self._session is None:  # two roles may share this process
            manager, module = self._build_manager(epochs)
            self._session = (self._contexts.enter_context(manager.open_session()), module)
        return self._session


@contextmanager
def _keep_modes(modules: list[nn.Module]) -> Iterator[None]:
    """The start and the end of a run set `training` and `requires_grad`, which in a loop are the user's to set."""
    together = nn.ModuleList(modules)
    modes = [(module, module.training) for module in together.modules()]
    flags = [(parameter, parameter.requires_grad) for parameter in together.parameters()]
    try:
        yield
    finally:
        for module, training in modes:
            module.training = training
        for parameter, requires_grad in flags:
            parameter.requires_grad = requires_grad
