"""Sets the ranks up for an evaluation: `nnlo.evaluate`, `--evaluate`, `--test-data` and `MPIManager.evaluate`."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.agreement import (
    all_gather_object,
    raise_on_all,
    run_and_broadcast,
    run_on_all,
    run_on_rank_zero,
    try_call,
)
from nnlo.comm.base import Transport, World
from nnlo.comm.virtual.local import LocalWorld
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.arrays.names import check_names
from nnlo.data.plan import ProbeBatch, ValidationDataPlan
from nnlo.data.sources import find_names, reorder_columns
from nnlo.errors import DataError, OptionsError, describe_error
from nnlo.evaluation.rounds import CannotShare, SharedEvaluation, pack, unpack
from nnlo.logs import LOG
from nnlo.manager.data_setup import plan_validation_data
from nnlo.manager.devices import take_devices
from nnlo.manager.evaluation.stored_split import plan_stored_split
from nnlo.manager.setup.agree import warn_of_metrics
from nnlo.manager.setup.collation import plan_validation_collation
from nnlo.manager.setup.lightning import attach_stand_ins
from nnlo.manager.setup.loss_rule import plan_joining
from nnlo.manager.setup.own_model import build_model
from nnlo.manager.setup.probe import StepFacts, adapt_job, probe_validation
from nnlo.manager.sharing import broadcast_model
from nnlo.manager.weighting import has_balanced_weights, resolve_weights
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.inspect.state import SavedState
from nnlo.model.replica import place_model, place_objective
from nnlo.model.step import eval_without_grad
from nnlo.model.weight_files import get_trained_names
from nnlo.runtime.rng import RngState
from nnlo.runtime.threads import own_placement, set_threads, set_threads_alone
from nnlo.storage.io.export import ModelExporter, export_inputs
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.ownership import BorrowedModel
from nnlo.tensors.placement import device_of
from nnlo.training.job import Job
from nnlo.training.seeds import JobSeeds, SeedPurpose, derive_seed


@dataclass(eq=False)
class Evaluator:
    """One rank's evaluation of a job's validation data. Every rank of `transport` creates one, and calls `run`.

    Args:
        world: The world in which the ranks run.
        transport: All ranks of the job.
        job: The job, with its files.
        given: The model; None to have the job's builder build it. If only rank 0 has one, it evaluates alone: another
            rank could not rebuild what callbacks have set in it.
        exports: The files to export the model to, by format.
        is_shared: False to have rank 0 evaluate alone, and its model keep what the forward passes change.
    """

    world: World
    transport: Transport
    job: Job
    given: nn.Module | None
    exports: Mapping[str, Path]
    is_shared: bool

    async def run(self) -> dict[str, float] | None:
        """Returns loss and metrics on rank 0, such as {"loss": 0.1, "acc": 0.98}; None elsewhere.

        Raises:
            OptionsError: On every rank, if there are no validation data, or they do not fit the model.
            DataError: On every rank, if they cannot be read.
        """
        transport = self.transport
        seeds = (await all_gather_object(transport, asdict(self.job.seeds)))[0]  # a script may seed each rank
        self.job = replace(self.job, trains=False, seeds=JobSeeds(**seeds))
        await self._choose_ranks()
        assignment = await take_devices(self.world, transport, self.job.config.devices, self._ranks)
        device = assignment.devices[transport.rank]
        with ExitStack() as loan:
            if self._computes:
                loan.enter_context(redirect_default_device(device))
            module = await self._take_model()
            await run_on_all(transport, partial(self._borrow, module, torch.device(device), loan))
            data = await self._plan_data(module)
            self.job = await resolve_weights(transport, self.job, module, trains=False)
            sample = data.sample or await self._share_first_batch(data, module)
            facts = await self._adapt_job(module, sample)
            if self.exports:
                await run_on_rank_zero(transport, partial(self._export, module, sample))
            await self._set_threads()
            if self._computes:
                loan.enter_context(RngState())
                if self.is_shared:
                    loan.enter_context(SavedState(module)).save()  # a forward pass may change weights, as with max_norm
                loan.enter_context(eval_without_grad(module))
            data = plan_validation_collation(self.job, data)
            seed = derive_seed(self.job.seed, SeedPurpose.VALIDATION)
            return await SharedEvaluation(
                transport, self._ranks, self.job.loss, self.job.metrics, seed, data, module, facts.output_bytes
            ).run()

    @property
    def _computes(self) -> bool:
        return self.transport.rank in self._ranks

    async def _choose_ranks(self) -> None:
        """Choose the ranks that compute: one in each process."""
        transport = self.transport
        is_guest = transport.rank > 0 and (transport.shares_process or isinstance(self.world, VirtualWorld))
        gathered = await all_gather_object(transport, [is_guest, self.given is not None])
        self._ranks = [rank for rank, offer in enumerate(gathered) if offer == gathered[0]]
        if not self.is_shared:
            self._ranks = [0]

    async def _stay_alone_if(self, reason: str) -> None:
        """Leave the evaluation to rank 0 if any rank has a reason for that."""
        reason = next(filter(None, await all_gather_object(self.transport, reason)), "")
        if reason and len(self._ranks) > 1:
            self._ranks = [0]
            if self.transport.rank == 0:
                LOG.info("rank 0 evaluates alone, since %s", reason)

    async def _take_model(self) -> nn.Module:
        """This rank's model, with the weights of rank 0's; an empty module on a rank that needs none."""
        transport = self.transport
        is_needed = transport.rank == 0 or has_balanced_weights(self.job)  # every rank counts labels for those
        modules = [nn.Module() if self.given is None else self.given]
        fault = None
        if self.given is None and (is_needed or self._computes):
            modules, fault = try_call(partial(build_model, self.job))
        await raise_on_all(transport, fault if is_needed else None)
        await self._stay_alone_if(f"another rank cannot load the model ({describe_error(fault)})" if fault else "")
        module = modules[0] if modules else nn.Module()
        if len(self._ranks) > 1:
            await broadcast_model(transport, module)
        return module

    def _borrow(self, module: nn.Module, device: torch.device, loan: ExitStack) -> None:
        """Have the model on `device` until `loan` is closed."""
        if not self._computes:
            return
        loan.callback(BorrowedModel(module).give_back)
        attach_stand_ins(module, self.transport.rank, dict.fromkeys(self._ranks, socket.gethostname()), loan)
        place_model(module, device)

    async def _plan_data(self, module: nn.Module) -> ValidationDataPlan:
        transport = self.transport
        trained = await run_and_broadcast(transport, lambda: get_trained_names(module) or find_names(self.job.data))
        reorder_columns(self.job.val_data, trained)
        held_out = None
        train_sample = None
        if self.job.config.train_split is not None:
            self.job, train_data = await plan_stored_split(transport, self.job, is_stored=self.given is None)
            held_out = train_data.held_out
            train_sample = train_data.sample
        data = await plan_validation_data(transport, self.job, held_out, train_sample)
        if data is None:
            fault = OptionsError("there is nothing to evaluate on: name a list of files (--val-data)")
            await raise_on_all(transport, fault)
        assert data is not None
        named = [("val_data", find_names(self.job.val_data, data.sample))]
        await run_on_rank_zero(transport, partial(check_names, named, trained, "the training data"))
        return data

    async def _share_first_batch(self, data: ValidationDataPlan, module: nn.Module) -> ProbeBatch:
        """The first batch of data that only rank 0 reads, on all ranks that compute."""

        def read() -> ProbeBatch:
            batch = data.make_loader(parameter_dtype(module)).read(0, 0)
            if batch is None:
                raise DataError("--val-data: there is no sample to evaluate: give data that can be read several times")
            return ProbeBatch(batch.x, batch.y, batch=batch)

        sample: ProbeBatch = await run_on_rank_zero(self.transport, read)
        message = b""
        if self.transport.rank == 0 and len(self._ranks) > 1:
            with suppress(CannotShare):
                message = pack(sample)
        message = (await self.transport.all_gather_bytes(message))[0]
        await self._stay_alone_if("" if message else "the batches cannot be pickled")
        if self.transport.rank and self._computes:
            sample = unpack(message)
        return sample

    async def _adapt_job(self, module: nn.Module, sample: ProbeBatch) -> StepFacts:
        """Try the step on a few samples, as a training does, and adapt the job on all ranks to what rank 0 has seen."""

        def probe() -> StepFacts:
            if not self._computes:
                return StepFacts()
            job = adapter_of(module).adapt_job(self.job, sample)
            loss, metrics = place_objective(job.loss, job.metrics, device_of(module), module)
            self.job = replace(job, loss=loss, metrics=metrics)
            with GatherCalls() as calls:
                own = probe_validation(self.job, module, sample)
            return replace(own, calls_gather=calls.count > 0)

        own = await run_on_all(self.transport, probe)
        facts = StepFacts(**(await all_gather_object(self.transport, asdict(own)))[0])
        self.job = plan_joining(adapt_job(self.job, facts), [facts], facts.calls_gather)
        if self.transport.rank == 0:
            warn_of_metrics(self.job, [], [facts])
        tracker = self.job.loss.step.tracker
        await self._stay_alone_if("a metric of the model is no sum" if tracker and not tracker.is_additive else "")
        return facts

    def _export(self, module: nn.Module, sample: ProbeBatch) -> None:
        batch = sample.to_batch(parameter_dtype(module))
        inputs = export_inputs(module, self.job.loss.step.name_inputs(batch.x), batch.y)
        ModelExporter(self.exports, inputs).write(module)

    async def _set_threads(self) -> None:
        if isinstance(self.world, LocalWorld):
            set_threads_alone()
        elif not isinstance(self.world, VirtualWorld):
            places = await all_gather_object(self.transport, own_placement())
            if self._computes:
                set_threads(self.transport.rank, places, set(range(self.transport.size)).difference(self._ranks))
