"""A run as each rank executes it, from reading the file lists to writing the results."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.virtual.local import LocalWorld, on_virtual_clock
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.lists import file_list
from nnlo.errors import Finished, OptionsError
from nnlo.logs import LOG
from nnlo.manager.check_data import check_job
from nnlo.manager.data_cache import CachedFiles
from nnlo.manager.devices import DeviceAssignment, VisibleDevices, deal, dealt, told
from nnlo.manager.evaluate import measure_worker, run_evaluation, tried_exports
from nnlo.manager.leading import Leading
from nnlo.manager.outputs import written_late
from nnlo.manager.preflight import prepare
from nnlo.manager.sample_order import choose_order
from nnlo.manager.weighting import has_balanced_weights, resolve_weights, weighted_loss
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.checkpointer import keep_best_monitor, measured_names
from nnlo.roles.dispatch import run_role
from nnlo.roles.replay import open_message_order
from nnlo.runtime.threads import Place, about_binding, has_own_core, own_place, set_threads
from nnlo.runtime.watchdog import Watchdog
from nnlo.topology import Role
from nnlo.training.callbacks import Callbacks
from nnlo.training.checkpoint.contents import Restored
from nnlo.training.checkpoint.store import Saved, Store
from nnlo.training.history import History, begin_history, named
from nnlo.training.io.export import Exports
from nnlo.training.job import Job
from nnlo.training.replay import side_by_side
from nnlo.training.seeds import streams
from nnlo.version import __version__

if TYPE_CHECKING:
    from nnlo.manager.manager import MPIManager


class Session:
    """The coroutines behind the manager's methods `evaluate`, `check_data` and `train`; every rank runs them."""

    def __init__(self, manager: MPIManager) -> None:
        self._manager, self._may_replace = manager, manager.overwrite

    async def evaluate(self, transport: Transport) -> dict[str, float] | None:
        job = await run_on_all(transport, self._job)
        if job.train_split is None and not has_balanced_weights(job):
            job = replace(job, train_files=[])  # not read, so not copied to the cache either
        with CachedFiles(job) as cached:
            job = await resolve_weights(transport, await cached.copied(transport), trains=False)
            device = (await self._deal(transport, {0})).devices[transport.rank]
            return await run_evaluation(transport, job, self._manager.model, device)

    async def check_data(self, transport: Transport) -> list[str]:
        job = await run_on_all(transport, self._job)
        with CachedFiles(job) as cached:
            copies = await cached.copied(transport)
            lines = await check_job(transport, replace(copies, loss=weighted_loss(job)), job)
            await resolve_weights(transport, copies)
            return lines

    async def train(self, transport: Transport) -> History | None:
        manager = self._manager
        transport.starting = True
        manager.observation.begin(transport)
        places = await introduced(transport)
        await on_master(transport, self._check_files)
        dealt = await self._deal(transport, self._computing())
        with CachedFiles(await run_on_all(transport, self._job)) as cached:
            job = await resolve_weights(transport, await cached.copied(transport))
            setup = await prepare(transport, job, dealt.devices[transport.rank])
            job = await run_on_all(transport, partial(job.resolved, setup.train_data.samples))
            await on_master(transport, partial(self._check_callbacks, setup))
            setup = await self._checkpointed(transport, job, setup)
            setup = await choose_order(transport, job, setup)
            exports = await on_master(transport, partial(self._exports, job, setup))
            threads = await self._threads(transport, places)
            setup = await self._in_turns(transport, job, setup, threads)
            transport.starting = False
            transport.trace.add("setup", 0.0)
            if transport.rank:
                await self._work(transport, job, setup, places[transport.rank][0])
                return None
            LOG.info("%s", self._begin_line(setup))
            LOG.info("exchange: %s", setup.plan)
            if dealt.told:
                LOG.info("GPUs: %s", dealt.told)
            history = self._begin_history(transport.peers, setup, places, threads, dealt.devices)
            try:
                return await Leading(manager, transport, job, setup, exports).run(history)
            finally:
                setup.message_order.close()
                Callbacks(manager.callbacks).close()

    def _check_files(self) -> None:
        """Check the output files. A run that resumes from a checkpoint may replace its own, see `_check_own`.

        So may one that starts again since it died before its first checkpoint.
        """
        manager, source = self._manager, self._manager.job.checkpoints.source
        manager.overwrite |= source is not None and (Saved.is_at(source) or bool(Store(source).names()))
        if manager.files:
            manager.overwrite |= source is not None and Store(source).told("output") == manager.files.prefix
            manager.files.overwrite = manager.overwrite
            manager.files.check()

    def _job(self) -> Job:
        """The job with the files that this rank finds in the file lists."""
        manager = self._manager
        train_files = file_list(manager.train_list, "--train-data")
        return replace(manager.job, train_files=train_files, val_files=file_list(manager.val_list, "--val-data"))

    def _computing(self) -> list[int]:
        """The ranks that are to have a GPU, workers first."""
        wanted, topology = self._manager.devices, self._manager.job.topology
        return [*(node.rank for node in topology.nodes if node.worker), *([0] if wanted.master_gpu else [])]

    async def _deal(self, transport: Transport, users: Collection[int]) -> DeviceAssignment:
        """The device of each rank; if all ranks run in one process, they share one GPU, rank 0 included."""
        wanted = self._manager.devices
        if on_virtual_clock(self._manager.world):
            return DeviceAssignment.none(transport.size)
        if isinstance(self._manager.world, LocalWorld):
            own = VisibleDevices.own()
            devices = await run_on_all(transport, lambda: dealt(wanted, [own], [0]))
            return DeviceAssignment(devices * transport.size, told([own], devices))
        return await deal(transport, wanted, users)

    async def _threads(self, transport: Transport, places: Sequence[Place]) -> list[int]:
        """Fit this rank's threads, and how it waits, to its cores; returns the number of threads of each rank."""
        if isinstance(self._manager.world, VirtualWorld):
            return await all_gather_object(transport, torch.get_num_threads())
        masters = self._masters()
        if warning := about_binding(transport.rank, places, masters, os.cpu_count() or 1):
            LOG.warning(warning, extra={"rank": transport.id})
        threads = await all_gather_object(transport, set_threads(transport.rank, places, masters))
        if has_own_core(transport.rank, places, threads):
            transport.stay_alert()
        return threads

    def _masters(self) -> list[int]:
        return [node.rank for node in self._manager.job.topology.nodes if not node.worker]

    async def _checkpointed(self, transport: Transport, job: Job, setup: RankContext) -> RankContext:
        """`setup` with the checkpoint to resume from, if there is one. Raises the same error on every rank."""
        base, restored, restores = job.checkpoints.checkpoint, None, False
        if base is not None:
            await on_master(transport, partial(opened, base, job.checkpoints.source, self._may_replace))
        if job.checkpoints.source is not None:
            restored = await on_master(transport, partial(self._restored, job, setup, job.checkpoints.source))
            restores = (await all_gather_object(transport, restored is not None))[0]
        keeps = restores or base is not None
        return replace(setup, checkpointing=keeps, resuming=restores, restored=restored, signals=self._manager.signals)

    def _restored(self, job: Job, setup: RankContext, source: Path) -> Restored | None:
        own = setup.fingerprint(job)
        restored = Restored.of(source, own, fresh=job.checkpoints.automatic)
        if restored is None:
            LOG.info("--restore auto: no checkpoint in %s yet, training begins", source)
        elif reason := restored.over(job, self._manager.rules):
            files, continues = self._manager.files, job.checkpoints.checkpoint == source
            if files and continues and written_late(restored, setup, files, partial(self._exports, job, setup)):
                reason = f"{reason}; its results, which were missing, are now in {files.folder}"
            raise Finished(f"{restored.saved.folder}: {reason}")
        else:
            self._check_own(restored)
            about = restored.saved.about
            LOG.info("goes on from checkpoint %s: epoch %.4g", restored.saved.folder, about["epoch"])
        return restored

    def _check_own(self, restored: Restored) -> None:
        """Raises OptionsError if there are output files of this name that the resumed run cannot have written."""
        files = self._manager.files
        if files and not self._may_replace and restored.history.get("trial") != files.trial_name:
            files.overwrite = False
            files.check()

    async def _in_turns(self, transport: Transport, job: Job, setup: RankContext, threads: list[int]) -> RankContext:
        """`setup` with the record of message order that rank 0 writes or replays, if any.

        Raises the same error on every rank.
        """
        if job.replay.record is None and job.replay.replay is None:
            return setup
        manager = self._manager
        devices = manager.devices.recorded()
        about = side_by_side({name: value for name, value in manager.settings.items() if name not in devices})
        about |= {"ranks": transport.size, "threads": threads, "checkpoints": str(setup.checkpointing)}
        about |= setup.fingerprint(job)
        turns = await on_master(transport, partial(open_message_order, job, setup.plan, about))
        return replace(setup, message_order=turns) if turns else setup

    def _check_callbacks(self, setup: RankContext) -> None:
        callbacks = Callbacks(self._manager.callbacks)
        callbacks.set_manager(self._manager)
        callbacks.check(measured_names(self._manager.job, setup))
        keep_best_monitor(self._manager.job, setup)

    def _exports(self, job: Job, setup: RankContext) -> Exports | None:
        files = self._manager.files
        return tried_exports(files.exports, job, setup) if files and files.exports else None

    async def _work(self, transport: Transport, job: Job, setup: RankContext, host: str) -> None:
        whose = {"rank": transport.id}
        LOG.info("begins on %s, torch threads: %d", host, torch.get_num_threads(), extra=whose)
        in_company = not isinstance(self._manager.world, VirtualWorld)
        watchdog = Watchdog(job.survival.stall_timeout if in_company else 0.0, f"rank {transport.id} on {host}")
        watchdog.start()
        try:
            await run_role(transport, job, replace(setup, watchdog=watchdog))
        finally:
            watchdog.stop()
            if setup.team:
                setup.team.close()
        LOG.info("done", extra=whose)
        if job.worker_accuracy:
            trains = job.topology.nodes[transport.rank].role is Role.WORKER
            found = await run_on_all(transport, partial(measure_worker, job, setup) if trains else lambda: None)
            await all_gather_object(transport, [str(transport.id), found] if trains else None)
        await self._manager.observation.end(transport)
        await raise_on_all(transport, None)

    def _begin_line(self, setup: RankContext) -> str:
        """A summary of the model, the data and the ranks, for the log."""
        alone = isinstance(self._manager.world, LocalWorld)
        ranks = "one process (for more: mpirun -np 3 ...)" if alone else str(self._manager.job.topology)
        samples = f"{setup.train_data.samples:,} training samples"
        if setup.val_data and setup.val_data.samples:
            samples += f", {setup.val_data.samples:,} to validate on"
        return f"{self._manager.job.builder.name}: {setup.layout.numel:,} parameters, {samples}; {ranks}"

    def _begin_history(
        self,
        peers: Sequence[int],
        setup: RankContext,
        places: Sequence[Place],
        threads: list[int],
        devices: list[str],
    ) -> History:
        manager = self._manager
        return begin_history(
            setup.restored.resumed if setup.restored else None,
            model=manager.job.builder.name,
            trial=manager.files.trial_name if manager.files else None,
            arguments=manager.arguments,
            seed=manager.job.seed,
            seeds=streams(manager.job.seed, peers),
            ranks=len(places),
            hosts=[host for host, _ in places],
            threads=threads,
            devices=devices,
            parameters=setup.layout.numel,
            train_data=named(manager.train_list),
            val_data=named(manager.val_list),
            train_samples=setup.train_data.samples,
            val_samples=setup.val_data.samples if setup.val_data else 0,
        )


def opened(base: Path, source: Path | None, overwrite: bool) -> None:
    """Create the checkpoint folder. Raises OptionsError if it holds checkpoints that this run does not resume from.

    `overwrite` deletes those instead.
    """
    store = Store(base)
    store.open()
    if store.names() and source not in (base, *(base / name for name in store.names())):
        if not overwrite:
            raise OptionsError(f"--checkpoint {base}: there are checkpoints: give --restore auto, or --overwrite")
        store.clear()


async def introduced(transport: Transport) -> list[Place]:
    """Where each rank is. Raises OptionsError if ranks have different versions of nnlo."""
    told = await all_gather_object(transport, [__version__, own_place()])
    if other := next((f"{host} has {version}" for version, (host, _) in told if version != told[0][0]), None):
        fault = f"rank 0 has nnlo {told[0][0]}, and {other}: install the same version on all hosts"
        await raise_on_all(transport, OptionsError(fault))
    return [place for _, place in told]


async def on_master(transport: Transport, work: Callable[[], Any]) -> Any:
    """Do `work` on rank 0 and return its result there, None elsewhere. All ranks raise what it raises."""
    return await run_on_all(transport, work if transport.rank == 0 else lambda: None)
