"""Sets the ranks up for an evaluation: `nnlo.evaluate`, `--evaluate`, `--test-data` and `MPIManager.evaluate`.

Balanced class weights come from the model's training, if the model has stored them. Otherwise the labels are counted.
`measure_worker` is the evaluation of `--worker-accuracy`, for which the training has already set the worker up.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from torch import nn

from nnlo.comm.agreement import (
    all_gather_object,
    raise_on_all,
    run_and_broadcast,
    run_on_all,
    run_on_rank_zero,
    try_call,
)
from nnlo.comm.base import Transport, World
from nnlo.comm.unasked_group import UnaskedGroup
from nnlo.comm.virtual.local import LocalWorld
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.base import DEFAULT_MICRO_BATCH
from nnlo.data.plan import ProbeBatch, ValidationDataPlan
from nnlo.data.sources import find_names
from nnlo.errors import OptionsError, describe_error
from nnlo.logs import LOG, warn_once
from nnlo.manager.data_cache import copy_to_cache
from nnlo.manager.data_setup.readers import order_columns
from nnlo.manager.devices import take_devices
from nnlo.manager.export.exporter import make_exporter
from nnlo.manager.setup.lightning import attach_stand_ins
from nnlo.manager.setup.loss_rule import needs_whole_batch, read_as_one_batch
from nnlo.manager.setup.own_model import build_model, place_loss_modules
from nnlo.manager.setup.probe import StepFacts
from nnlo.manager.setup.reachable import find_loss_modules, list_roots
from nnlo.manager.sharing import lend_model
from nnlo.manager.weighting import count_classes, has_balanced_weights, resolve_weights, weighted_loss
from nnlo.model import Loss, ModelPytorch
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import StepState, link_step_state
from nnlo.model.replica import evaluate_on_device, place_model
from nnlo.model.weight_files import get_trained_names
from nnlo.model.weighted_loss import LabelWeightedLoss, OutputScale
from nnlo.roles.context import RankContext
from nnlo.roles.local_metrics import keep_metrics_local, list_given_objects
from nnlo.runtime.rng import RngState
from nnlo.runtime.threads import own_placement, set_threads, set_threads_alone
from nnlo.storage.io.weights import get_provenance
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.loss_modules import get_loss_modules, link_loss_modules
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.ownership import BorrowedModel
from nnlo.training.config.scored_set import GIVEN_SET
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import JobSeeds
from nnlo.training.signals import SignalCatcher
from nnlo.validation.data import plan_stored_split, plan_validation_data
from nnlo.validation.messages import CannotShare, pack, unpack
from nnlo.validation.scoring import RankScoring, read_first_batch

#: For each output, the weights of its classes.
_ClassTables = list[list[float]]


@dataclass(eq=False)
class Evaluator:
    """One rank's evaluation of a job's validation data. Every rank of the job creates one, and calls `run`.

    Args:
        given: The model; None to have the job's builder build it. If only rank 0 has one, it evaluates alone: another
            rank could not rebuild what callbacks have set in it.
        exports: The files to export the model to, by format.
        is_shared: False to have rank 0 evaluate alone.
        restores_model: Whether to undo what the forward passes write to parameters and buffers.
        signals: Catches the signals that end the evaluation with `Preempted`.
    """

    world: World
    transport: Transport
    job: JobPlan
    given: nn.Module | None
    exports: Mapping[str, Path]
    is_shared: bool
    restores_model: bool
    signals: SignalCatcher

    async def run(self) -> dict[str, float] | None:
        """Returns loss and metrics on rank 0, such as {"loss": 0.1, "acc": 0.98}; None elsewhere.

        Raises:
            OptionsError: On every rank, if there are no validation data, or they do not fit the model.
            DataError: On every rank, if they cannot be read.
        """
        transport = self.transport
        seeds = (await all_gather_object(transport, asdict(self.job.seeds)))[0]  # a script may seed each rank
        self.job = self.job.add(seeds=JobSeeds(**seeds))
        class_weights = await run_and_broadcast(transport, partial(_find_trained_weights, self.job, self.given))
        self._counts_labels = has_balanced_weights(self.job) and not class_weights
        if self.job.config.train_split is None and not self._counts_labels:
            self.job = self.job.add(train_files=[])  # not read, so not copied to the cache either
        await self._choose_ranks()
        with ExitStack() as loan:
            self.job = await copy_to_cache(transport, self.job, loan)
            assignment = await take_devices(
                self.world, transport, self.job.config.devices, self._ranks, keeps_trained=True
            )
            device = assignment.devices[transport.rank]
            if self._computes:
                loan.enter_context(redirect_default_device(device))
            module = await self._take_model(loan)
            await run_on_all(transport, partial(self._borrow, module, torch.device(device), loan))
            return await self._score(module, class_weights, loan)

    async def _score(
        self, module: nn.Module, class_weights: _ClassTables | None, loan: ExitStack
    ) -> dict[str, float] | None:
        transport = self.transport
        data = await self._plan_data(module)
        sample = data.sample or await self._share_first_batch(data, module)
        if self._computes:
            place_loss_modules(self.job, module, sample)
        self.job = self.job.add(loss=await _weigh_loss(transport, self.job, module, class_weights, sample))
        state = SavedState(module, is_sparing=True)
        if self._computes:
            loan.enter_context(RngState())
        if self.restores_model:
            loan.enter_context(state)
        scoring = RankScoring(transport, self._ranks, self.job, state, sample, self.signals)
        await scoring.adapt()
        self.job = scoring.job
        if self.exports:
            await run_on_rank_zero(transport, partial(self._export, module, sample))
        data = data.without_sample_rows()
        sample = data.sample or sample
        scoring.sample = sample
        await self._set_threads()
        if await run_and_broadcast(transport, partial(self._needs_one_batch, data, scoring.facts)):
            assert data.samples is not None
            self.job = read_as_one_batch(self.job, data.samples)
            most = self.job.config.ranks.micro_batch or DEFAULT_MICRO_BATCH
            self.job = self.job.with_micro_batches(most)
            scoring.job = self.job
            data = await plan_validation_data(transport, self.job, self._held_out) or data
        return await scoring.run(data)

    def _needs_one_batch(self, data: ValidationDataPlan, facts: StepFacts) -> bool:
        """Whether --batch all has cut the data into several batches, although the loss may not be a mean."""
        if not self.job.val_data.is_full_batch or self.job.config.data.val_batch or data.batches < 2:
            return False
        return facts.has_sample_rows and needs_whole_batch(self.job, [facts], facts.calls_gather)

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
        elif transport.rank == 0 and self._ranks == [0] and not all(guest for guest, _ in gathered[1:]):
            LOG.warning(
                "rank 0 evaluates alone, since only it has the trained model: to share the work, call nnlo.evaluate "
                "with a model on every rank"
            )

    async def _stay_alone_if(self, reason: str) -> None:
        """Leave the evaluation to rank 0 if any rank has a reason for that."""
        reason = next(filter(None, await all_gather_object(self.transport, reason)), "")
        if reason and len(self._ranks) > 1:
            self._ranks = [0]
            if self.transport.rank == 0:
                LOG.info("rank 0 evaluates alone, since %s", reason)

    async def _take_model(self, loan: ExitStack) -> nn.Module:
        """This rank's model, with the weights of rank 0's; an empty module on a rank that needs none."""
        transport = self.transport
        is_needed = transport.rank == 0 or self._counts_labels
        modules = [nn.Module() if self.given is None else self.given]
        fault = None
        if self.given is None and (is_needed or self._computes):
            modules, fault = try_call(partial(build_model, self.job))
        await raise_on_all(transport, fault if is_needed else None)
        await self._stay_alone_if(f"another rank cannot load the model ({describe_error(fault)})" if fault else "")
        module = modules[0] if modules else nn.Module()
        if self._computes:
            loan.enter_context(link_loss_modules(module, find_loss_modules(self.job.loss, [module])))
            loan.enter_context(link_step_state(StepState(module, list_roots(self.job.loss, module))))
        if len(self._ranks) > 1:
            await lend_model(transport, module, loan)
        return module

    def _borrow(self, module: nn.Module, device: torch.device, loan: ExitStack) -> None:
        """Have the model on `device` until `loan` is closed."""
        if not self._computes:
            return
        loan.callback(BorrowedModel(module).give_back)
        for root in get_loss_modules(module).roots.values():
            loan.callback(BorrowedModel(root).give_back)
        attach_stand_ins(module, self.transport.rank, dict.fromkeys(self._ranks, socket.gethostname()), loan, "test")
        place_model(module, device)
        loan.enter_context(keep_metrics_local(module, list_given_objects(self.job), bool(UnaskedGroup.current)))

    async def _plan_data(self, module: nn.Module) -> ValidationDataPlan:
        transport = self.transport
        trained = await run_and_broadcast(transport, lambda: get_trained_names(module) or find_names(self.job.data))
        self.job = order_columns(self.job, trained)
        scored_set = self.job.config.scored_set
        self._held_out = None
        train_sample = None
        if self.job.config.train_split is not None:
            self.job, train_data = await plan_stored_split(transport, self.job, self.given)
            self._held_out = train_data.held_out
            train_sample = train_data.sample
        data = await plan_validation_data(transport, self.job, self._held_out, train_sample)
        if data is None:
            fault = OptionsError(f"there is nothing to evaluate on: name a list of files ({scored_set.flag})")
            await raise_on_all(transport, fault)
        assert data is not None
        return data

    async def _share_first_batch(self, data: ValidationDataPlan, module: nn.Module) -> ProbeBatch:
        """The first batch of data that only rank 0 reads, on all ranks that compute."""

        def read() -> ProbeBatch:
            batch = read_first_batch(self.job, data.make_loader(parameter_dtype(module)))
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

    def _export(self, module: nn.Module, sample: ProbeBatch) -> None:
        batch = sample.to_batch(parameter_dtype(module))
        make_exporter(self.exports, self.job, module, batch, validates=True).write(module)

    async def _set_threads(self) -> None:
        if isinstance(self.world, LocalWorld):
            set_threads_alone()
        elif not isinstance(self.world, VirtualWorld):
            places = await all_gather_object(self.transport, own_placement())
            if self._computes:
                set_threads(self.transport.rank, places, set(range(self.transport.size)).difference(self._ranks))


def _find_trained_weights(job: JobPlan, model: nn.Module | None) -> _ClassTables | None:
    """The balanced class weights that `model`, or else the job's builder, has stored from a training; or None."""
    if not has_balanced_weights(job):
        return None
    provenance = {}
    if model is not None:
        provenance = get_provenance(model)
    elif isinstance(job.builder, ModelPytorch):
        provenance = job.builder.read_provenance() or {}
    return provenance.get("class_weights")


async def _weigh_loss(
    transport: Transport, job: JobPlan, module: nn.Module, trained: _ClassTables | None, sample: ProbeBatch
) -> Loss:
    """Return the loss with its class weights. Every rank must call this, with the `trained` weights of rank 0."""
    if not trained:
        return await _count_labels(transport, job, module, "the model has none from a training")
    if job.config.scored_set is GIVEN_SET:  # whose model may have got another head since its training
        classes = await run_and_broadcast(transport, partial(count_classes, job, module, sample))
        if classes != list(map(len, trained)):
            return await _count_labels(transport, job, module, "the model was trained with another number of classes")
        if transport.rank == 0:
            warn_once(
                "class_weights='balanced' takes the class weights of the model's training, so acc is not the balanced "
                "accuracy of `data`: for that, drop class_weights, and give "
                "metrics=[sklearn.metrics.balanced_accuracy_score]"
            )
    loss = weighted_loss(job)
    assert isinstance(loss, LabelWeightedLoss)
    # The mean weight only scales gradients.
    scales = [OutputScale(torch.tensor(table, dtype=torch.float64, device="cpu"), 1.0) for table in trained]
    return LabelWeightedLoss(loss.unweighted, loss.weighting, scales)


async def _count_labels(transport: Transport, job: JobPlan, module: nn.Module, reason: str) -> Loss:
    """Return the loss, with any balanced class weights counted from the labels. `reason` is for the warning."""
    counted = job
    source = "the training data"
    if job.config.scored_set is GIVEN_SET:
        counted = job.add(data=job.val_data, train_files=job.val_files)
        source = GIVEN_SET.flag
    loss = await resolve_weights(transport, counted, module)
    if has_balanced_weights(job) and transport.rank == 0:
        LOG.warning(
            "the balanced class weights count the labels of %s, since %s: for other weights, give --class-weights as "
            "numbers",
            source,
            reason,
        )
    return loss


def measure_worker(job: JobPlan, context: RankContext) -> dict[str, float]:
    """Loss and metrics of this worker's final weights on its share of the training samples, and their number.

    If the share is empty, there is only the number, 0. Raises DataError.
    """
    batches = context.train_data.accuracy_batches.batches(context.layout.input_dtype)
    samples = 0
    first = next(batches, None)
    if first is None:
        return {"samples": 0}

    def count_samples() -> Iterator[tuple[Any, Any, int]]:
        nonlocal samples
        for batch in chain([first], batches):
            samples += batch.samples
            yield batch.x, batch.y, batch.samples

    metrics = evaluate_on_device(context.module, count_samples(), job.loss, job.metrics)
    return {"samples": samples, **metrics}
