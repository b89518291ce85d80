"""Drives this process's roles (the worker and coordinator coroutines) from the calls of a custom loop."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import astuple
from functools import partial
from typing import Any, NoReturn

import torch
from torch import nn

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import BackgroundProgress, Transport, World
from nnlo.comm.torch_group import TorchGroup, count_group_ranks, default_backend, has_place_in_group
from nnlo.comm.trace import Trace
from nnlo.comm.unasked_group import UnaskedGroup
from nnlo.errors import Finished, NnloError, Preempted, TrainingError
from nnlo.logs import LOG, RunWarnings
from nnlo.loop.data.shards import WorkerRank
from nnlo.loop.distributed.process_group import GroupOptions, start_process_group
from nnlo.loop.group import ScriptRelay, WorkerGroup
from nnlo.loop.handover import Handover, Request, Stage
from nnlo.loop.objects import LoopObjects
from nnlo.loop.roles.engine import LoopEngine
from nnlo.loop.roles.peers import AllreduceWorker
from nnlo.loop.roles.setup import Length, LoopRoles
from nnlo.loop.weight_files import save_weights
from nnlo.manager import MPIManager
from nnlo.manager.devices import take_devices
from nnlo.manager.session import Session
from nnlo.manager.setup.steps import train
from nnlo.manager.sharing import all_gather_tensors, broadcast_model
from nnlo.reporting.files import OutputFiles
from nnlo.resolve.keywords import name_keywords, spell_as_keywords
from nnlo.resolve.training import training_options
from nnlo.runtime.clock import running_time
from nnlo.runtime.forks import ParentOnly, note_exit
from nnlo.runtime.status import COMPLETE
from nnlo.tensors.sharded import has_shards
from nnlo.topology import Topology
from nnlo.torch_compat import outside_compiler
from nnlo.training.best_weights import restore_best
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.history import History
from nnlo.training.seeds import JobSeeds


class RoleDriver:
    """Owns this process's role coroutines, which are paused while the script runs, and resumes them on demand.

    Every rank creates a driver. The constructor returns once all ranks have their devices.

    Attributes:
        device: The device of this rank's worker; the CPU on a server.
        group: The communicator of all workers; None on a parameter server.
        stream: The number of this worker's random stream.
        is_open: Whether the worker and coordinator coroutines are still alive, so that they can be resumed.
        is_running: Whether a role's coroutine is executing, so that the caller is nnlo or a callback, not the script.
        roles: The custom loop's replacements for parts of the roles; set when training starts.
        last_checks: Checks that run just before `at_end`, while the history still accepts warnings.
        at_end: Clean-ups that run when training ends, also by an error.
        at_close: Clean-ups that run once the workers can no longer communicate.
        log: Ends the log that `init` was asked for. It is closed after the clean-ups, which may still write to it.
    """

    servers: ScriptRelay
    roles: LoopRoles

    def __init__(
        self,
        world: World,
        topology: Topology,
        devices: DeviceArguments,
        objects: LoopObjects,
        build_manager: Callable[[Length, JobSeeds], MPIManager] | None,
        process_group: GroupOptions | None,
    ) -> None:
        self._world = world
        self._topology = topology
        self._devices = devices
        self._objects = objects
        self._build_manager = build_manager  # until the training has ended
        self._process_group = process_group
        self.has_asked_for_group = self._process_group is not None
        self._had_group = False  # when the training began
        self._session: Session | None = None
        self._wanted: tuple[Length, tuple[Any, ...]] | None = None
        self._swallowed: BaseException | None = None
        self._background = BackgroundProgress()
        self.handover = Handover()
        self.last_checks = ExitStack()
        self.at_end = ExitStack()
        self.at_close = ExitStack()
        self.log = ExitStack()
        self.device = torch.device("cpu")
        self.group: WorkerGroup | None = None
        self.stream = 0
        self.resumes = 0  # the calls of `resume` so far
        self.has_remote_server = not self._world.hosts_coordinator
        self.history: History | None = None
        self.files: OutputFiles | None = None
        self.is_open = True
        self.is_running = False
        self._running_since = 0.0
        self._parent_only = ParentOnly(self._detach)
        self._coroutines = self._world.start(self._run_rank)
        self._early_warnings = self.at_end.enter_context(RunWarnings())
        self._send(None)
        if not self._background.can_run:
            # Only this thread may call MPI. But torch would run a device's part of a backward pass in a thread of its
            # own, and any such pass of the script's may communicate: in a gather, in BatchNorm or in a hook.
            self.at_close.enter_context(torch.autograd.set_multithreading_enabled(False))

    # The script's side.

    @property
    def worker(self) -> WorkerRank:
        """This worker's rank and world size among the surviving workers; a parameter server gets rank 0."""
        if self.group is None:
            return WorkerRank(0, self._topology.workers)
        worker = self.allreduce
        if worker and worker.rendezvous.transport.size != len(self.group.peers):
            self.group.peers = [peer for peer in self.group.peers if peer in worker.rendezvous.transport.peers]
        return WorkerRank(self.group.peers.index(self.group.transport.id), len(self.group.peers))

    @property
    def server_ranks(self) -> list[int]:
        """The launcher's ranks of the processes that only serve."""
        if not self.has_remote_server:
            return []
        return [self._world.rank_in_job(node.rank) for node in self._topology.nodes if not node.worker]

    @property
    def device_group(self) -> TorchGroup | None:
        """The torch.distributed group for GPU collectives: the gradients' group, else the script's, else None."""
        if self.device.type == "cpu":
            return None
        if self.handover.is_training and self.roles.allreduce:
            return self.roles.allreduce.torch_group
        if self.has_asked_for_group and has_place_in_group(*self.worker, str(default_backend(self.device.type))):
            return TorchGroup(self.device, is_borrowed=True)
        return None

    @property
    def is_like_torchrun(self) -> bool:
        """Whether the script has asked for a process group, or has prepared a DDP or FSDP model."""
        return self.has_asked_for_group or bool(self._objects.distributed.roots)

    @property
    def has_scripts_group(self) -> bool:
        """Whether torch.distributed has a default group that the script, and not nnlo alone, has asked for."""
        return self._had_group if self.handover.is_training else count_group_ranks() > 0

    @property
    def engine(self) -> LoopEngine:
        """The worker's `LoopEngine`; available only during the training."""
        assert self.roles.follower is not None
        return self.roles.follower.engine

    @property
    def trace(self) -> Trace:
        """Times what the script does during the training; at other times, it records nothing."""
        return self.engine.trace if self.handover.is_training else Trace()

    @property
    def allreduce(self) -> AllreduceWorker | None:
        """The worker role while it trains in mode `allreduce`; None in other modes and outside the stage TRAINING."""
        return self.roles.allreduce if self.handover.stage is Stage.TRAINING else None

    @property
    def has_lost_worker(self) -> bool:
        """Whether the loss of a worker has aborted the current micro-step of `allreduce`."""
        worker = self.allreduce
        return worker is not None and worker.rendezvous.lost is not None

    def ask(self, request: Request) -> Any:
        """Run the coroutine function `request` in the paused worker, and return its result. The worker stays paused."""
        with self._background.paused():  # a hook may ask during a backward pass
            self._send(request)
        answer = self.handover.answer
        self.handover.answer = None
        return answer

    def start(self, length: Length, seeds: JobSeeds) -> None:
        """Set up the training, and run the worker until it pauses to wait for the script's first batch."""
        self._wanted = (length, astuple(seeds))
        self._had_group = self.has_scripts_group
        self.resume()

    def resume(self) -> None:
        """Run the worker's coroutine until it pauses again, and run the `at_end` clean-ups if training has ended."""
        self.resumes += 1
        if self.handover.stage is Stage.TRAINING:
            self._send(None)
        else:
            with _keep_modes(self._objects.modules):
                self._send(None)
        if self.handover.stage is Stage.DONE:
            self.at_end.close()

    def serve(self) -> NoReturn:
        """Run the parameter server's role to its end, then exit this process with the job's exit code."""
        with self.log.pop_all():  # which has to get the error too
            try:
                while self.is_open:
                    self._send(None)
            except NnloError as error:  # the workers raise it too
                LOG.error("%s", error)
                sys.exit(error.exit_code)
        sys.exit(0)

    def abort(self, error: BaseException) -> None:
        """Throw the script's `error` into the roles, to end the job on all ranks. A single process just cleans up."""
        if self.is_open:
            with self.log:
                with suppress(type(error)):
                    self._coroutines.throw(error)
                self._release(error)

    def limit_exit(self, status: object, seconds: float, is_alone: Callable[[], bool]) -> AbstractContextManager[None]:
        """Return a context that ends the job as by `sys.exit(status)` if this worker waits alone for `seconds`."""
        if not self.is_open or self.group is None or len(self.group.peers) == 1:
            return nullcontext()
        from nnlo.comm.mpi.exit_limit import limit_exit  # a single process needs no MPI

        return limit_exit(self.group.transport, status, seconds, is_alone, lambda: self.handover.is_training)

    def repeat_swallowed_error(self) -> None:
        """Raise again for an error or preemption that ended the job, in case the script caught it and went on."""
        if self._swallowed is not None:
            raise self._swallowed

    @outside_compiler
    def _send(self, request: Request | None) -> None:
        self._running_since = running_time()
        self.is_running = True
        try:
            self._coroutines.send(request)
            self.is_running = False
        except StopIteration:
            self._release()
        except BaseException as error:
            with self.log:
                self._release(error)
                if not isinstance(error, Preempted):
                    self._swallowed = TrainingError(f"the loop goes on after its training has failed: {error}")
                    raise
                self._swallowed = SystemExit(error.exit_code)
                note_exit(error.exit_code)
                if self.worker.rank == 0:
                    LOG.warning("%s", spell_as_keywords(str(error), training_options()))
                raise self._swallowed from error

    def _is_deadlocked(self, seconds: float) -> bool:
        """Whether the script has waited in nnlo for `seconds`, while another one waits for it in torch.distributed.

        No watchdog times the other script between its passes, and a group that nnlo has started has no timeout.
        """
        group = UnaskedGroup.current
        has_waited = self.is_running and running_time() - self._running_since > seconds
        return group is not None and has_waited and group.is_awaited()

    def _detach(self) -> None:
        """Mark the driver as closed, so that the script's later calls see a finished training and resume no role."""
        self.is_open = self.is_running = False
        self.handover.stage = Stage.DONE
        self.handover.micro_step = None

    def _release(self, error: BaseException | None = None) -> None:
        self._parent_only.release()
        self._parent_only.give_up = None
        self._build_manager = None  # both would be reference cycles
        self._detach()
        self.at_close.close()
        if error is None:
            self.at_end.close()
        else:
            self.at_end.__exit__(type(error), error, error.__traceback__)

    # The roles' side.

    async def _run_rank(self, transport: Transport) -> None:
        """Run this rank from choosing its device to the end of training, pausing for the script before and after.

        A coordinator that shares the first worker's process runs this too, but has no script and never pauses.
        """
        topology = self._topology
        is_worker = topology.nodes[transport.rank].worker > 0
        has_script = is_worker or not transport.shares_process
        assignment = await take_devices(self._world, transport, self._devices, topology.leads, [0])
        workers = await transport.split(0 if is_worker else None)
        if workers is not None:
            self.device = torch.device(assignment.devices[transport.rank])
            self._background = workers.background
            self.group = WorkerGroup(workers, self._objects.distributed)
            self.stream = topology.rank_with_one_server(transport.id)
        if self._process_group is not None:
            device = self.device if is_worker else torch.device("cpu")
            await start_process_group(transport, is_worker, has_script, device, self._process_group)
        if has_script:
            self.servers = ScriptRelay(transport, topology)
            await self.handover.pause(Stage.SETUP)
        wanted = next(filter(None, await all_gather_object(transport, self._wanted if is_worker else None)), None)
        if wanted:
            await self._train(transport, Length(*wanted[0]), JobSeeds(*wanted[1]))
        if is_worker and transport.shares_process:  # let the coordinator end, since it holds the model
            await transport.wait([], transport.clock())
        if has_script:
            await self.handover.pause(Stage.DONE)

    async def _train(self, transport: Transport, length: Length, seeds: JobSeeds) -> None:
        session = await run_on_all(transport, partial(self._open_session, length, seeds))
        module = self._objects.module
        if not self._world.hosts_coordinator:
            await broadcast_model(transport, module, root=self._topology.leads[0])
        try:
            result = await train(session, transport)
        except Finished as finished:
            if transport.rank == 0:
                LOG.warning("nothing is trained: %s", spell_as_keywords(str(finished), training_options()))
            # The checkpoint has given the scripts the last weights, which any best weights replace.
            best = None if transport.rank else self.roles.finished_best
            if (await all_gather_object(transport, bool(best)))[0]:
                restore = partial(restore_best, best or {}, module, {}, untrained=self._objects.kept_with_best)
                await run_on_all(transport, restore if best else lambda: None)
                await self._share_weights(transport, are_best=True)
            await self._write_sharded_weights(transport)
            return
        self._objects.distributed.reshard()
        await self._share_weights(transport, are_best=result is not None and "best_weights" in result.history)
        self.last_checks.close()
        await session.add_late_warnings(transport, result)
        self.history = (await all_gather_tensors(transport, result and result.history))[0]
        if self.history is not None and self.history["outcome"] in COMPLETE:
            await self._write_sharded_weights(transport)

    async def _share_weights(self, transport: Transport, are_best: bool) -> None:
        """Give all ranks the final weights of rank 0, whose `are_best` counts."""
        if transport.is_one_process:
            return
        await broadcast_model(transport, self._objects.module, is_trained=True, is_loaded=are_best)
        if untrained := self._objects.kept_with_best:
            await broadcast_model(transport, untrained, is_trained=True, is_loaded=are_best)

    async def _write_sharded_weights(self, transport: Transport) -> None:
        """Write the final weights of a sharded model to `output`. All ranks call this, since shards are gathered."""
        if self.files and self.files.selection.weights and has_shards(self._objects.module):
            save = partial(save_weights, self._objects.module, self.files.weights.safetensors, transport.rank == 1)
            await run_on_all(transport, save if transport.rank else lambda: None)

    def _open_session(self, length: Length, seeds: JobSeeds) -> Session:
        if self._session is None:  # two roles may share this process
            self.at_end.enter_context(name_keywords(training_options))
            assert self._build_manager is not None
            manager = self._build_manager(length, seeds)
            manager.build_warnings.prepend(self._early_warnings.texts)
            assert isinstance(manager.job.kind, LoopRoles)
            self.roles = manager.job.kind
            self.files = manager.files
            self.at_end.callback(self.roles.release)
            self.at_end.callback(setattr, self, "_session", None)
            self._session = self.at_end.enter_context(manager.open_session())
            manager.guard.watchdog.is_deadlocked = self._is_deadlocked
            self.at_end.callback(setattr, manager.guard.watchdog, "is_deadlocked", None)  # a reference cycle
            self.at_end.enter_context(self.last_checks)
        return self._session


@contextmanager
def _keep_modes(modules: list[nn.Module]) -> Iterator[None]:
    """Restore `training` and `requires_grad` of the modules on exit; the roles' start and end overwrite them."""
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
