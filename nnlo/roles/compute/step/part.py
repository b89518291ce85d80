"""Computes a worker's part of one batch, and decides when a step is taken back; see `PartStep.compute_part`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.data.loader import EMPTY_PART, Batch
from nnlo.model import BatchGradient
from nnlo.model.global_batch.terms.form import FormKeys
from nnlo.model.global_batch.terms.shares import ANY_DIGEST, are_usual
from nnlo.model.inspect.snapshot import Snapshot
from nnlo.model.inspect.step_state import get_step_state
from nnlo.model.precision import Overflow
from nnlo.model.sync_norm.layers import FullGraphError
from nnlo.roles.compute.division_guard import PartGivenUp
from nnlo.roles.compute.loss_joiner import UnjoinableParts
from nnlo.roles.compute.reducers import share_tree
from nnlo.roles.compute.step.attempt import Attempter, AttemptKind, BatchHook
from nnlo.roles.compute.step.saver import StepSaver
from nnlo.roles.compute.step_calls import CallsDiffer, NextAction
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import restart_rnn_dropout
from nnlo.training.plan.job_plan import JobPlan


class PartStep(Attempter):
    """Runs the step on a batch. If necessary, it undoes the step and repeats it. It takes `Attempter`'s arguments.

    Attributes:
        variables: What the step changes beside the weights and the exchanged buffers.
        saver: Takes the snapshots of these variables and of the buffers.
        keeps_up: Whether a worker without samples has to get `variables` from another; equal on all workers.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, *memory: Any) -> None:
        super().__init__(transport, job, context, *memory)
        self._is_deterministic = job.config.devices.deterministic
        variables = self.variables = get_step_state(context.module)
        self.saver = StepSaver(self.flat, variables, has_counters=not job.kind.is_loop)
        self.saver.saves_nearest = self._weighs_terms and context.late_trial is not None
        # A buffer that counts may decide when a layer is frozen.
        has_counters = any(not slot.name.endswith("num_batches_tracked") for slot in context.layout.counters)
        has_shared = bool(variables.list_for_idle()) or variables.watches_networks
        self.keeps_up = not job.kind.is_loop and (has_shared or has_counters)
        is_scaled = isinstance(self._step, BatchGradient) and self._step.is_scaled
        self._may_take_back = self._may_replace_parts or is_scaled
        self._taken = EMPTY_PART
        self._start: Snapshot | None = None  # the state before the last attempt, kept while the guard defers

    async def compute_guarded(self, part: Batch, before: BatchHook, after: BatchHook) -> Batch:
        """Compute the `part` that was taken last, or the whole batch if batches are no longer divided."""
        self._taken = part
        self._start = None
        if guard := self._guard:
            if guard.begin_batch(self.prefetcher.taken[0]):
                await self._wait(partial(guard.repeat_trial, partial(self._try_division, part)), "setup")
            if self.calls.has_given_up:
                self.variables.refuse_other_rows()
                whole = EMPTY_PART if self.calls.rank else await self.prefetcher.read_whole(part)
                part = replace(whole, missing=part.missing)
        return await self.compute_part(part, before, after)

    async def compute_part(self, part: Batch, before: BatchHook, after: BatchHook) -> Batch:
        """Run the step on this rank's samples of a batch, and return the samples that count as this rank's.

        Each cause for which a step is taken back is an `except` here. If the guard `defers`, different terms of the
        losses show only after the round's exchange, in `take_back_if_unusual`.
        """
        if self._accumulation:
            self._accumulation.first_row = part.first_row
        if self._is_deterministic:
            restart_rnn_dropout(self._device)
        if not self._may_take_back:
            await self._attempt(part, before, after, AttemptKind.DIVIDED)
            return part
        batch, way = part, AttemptKind.DIVIDED
        while True:
            start = self.saver.save_attempt(batch)
            self._start = start if self._guard and self._guard.defers and not self.calls.has_given_up else None
            try:
                await self._attempt(batch, before, after, way)
                return batch if batch is part else replace(batch, missing=part.missing)
            except Overflow:  # of fp16
                batch, way = self._take_back(start, batch), AttemptKind.AGAIN
            except FullGraphError as error:  # synchronised BatchNorm breaks the graph of the user's `torch.compile`
                self._stop_compiling(error)
                batch = self._take_back(start, batch)
            except CallsDiffer as error:  # the parts have reached different BatchNorm layers
                await self._end_calls(error)
                batch, way = await self._give_up_part(start, part, self.calls.rank == 0), AttemptKind.WHOLE
            except UnjoinableParts:  # their outputs cannot be gathered for the loss
                batch, way = await self._give_up_part(start, part, self.calls.is_first_caller), AttemptKind.WHOLE
            except PartGivenUp:  # their losses have different terms, or a form that no trial has seen
                if self._start:
                    return EMPTY_PART
                if self.calls.next_action is NextAction.TRY and await self._try_form(start, batch):
                    batch = self._take_back(start, batch)
                else:
                    batch, way = await self._give_up_part(start, part, self.calls.is_first_caller), AttemptKind.WHOLE

    def _take_back(self, start: Snapshot, batch: Batch) -> Batch:
        """Undo an attempt that this worker is about to repeat, and return its batch as it was."""
        start.restore()
        self._abandon()
        x, y = start.read_batch(self._device)
        return replace(batch, x=x, y=y)

    def _abandon(self) -> None:
        if isinstance(self._step, BatchGradient):
            self._step.abandon()

    async def _give_up_part(self, start: Snapshot, part: Batch, is_first: bool) -> Batch:
        """Undo a part's attempt. Return the whole batch if this worker `is_first`, and else an empty part.

        The others go on as if their parts were empty, so workers whose parts are empty need not be told. Their
        variables and generators have counted this batch, and stay as they are.
        """
        self.variables.refuse_other_rows()
        if is_first:
            start.restore()
        else:
            start.restore_buffers()
        self._abandon()
        if self._joiner:
            self._joiner.is_alone = True
        if self._guard:
            self._guard.forget()
        if self._accumulation:
            self._accumulation.first_row = 0
        return await self.prefetcher.read_whole(part) if is_first else EMPTY_PART

    def _stop_compiling(self, error: FullGraphError) -> None:
        """Have the step run uncompiled from now on. Only a `RetryingEngine` can; this class raises."""
        raise error

    async def _end_calls(self, error: CallsDiffer) -> None:
        """End, together with the other workers, what the attempt has sent. Only a `RetryingEngine` can."""
        raise error

    async def catch_up(self, ranks: CollectiveTransport, root: int, is_behind: bool) -> None:
        """Give a worker that `is_behind` the variables of `root`. All `ranks` must call this."""
        if self.keeps_up:
            # If one worker computes all batches, this is called in each step.
            own = self.variables.encode_for_idle(not self.calls.has_given_up) if ranks.rank == root else None
            state = await share_tree(ranks, own, root)
            if is_behind:
                self.variables.load(state)

    # The trials of the guard.

    def _try_division(self, part: Batch, form: FormKeys | None = None) -> str:
        assert self._guard is not None and self._guard.trial is not None
        return self._call_step(self._guard.trial.find_fault, part, self.prefetcher.taken[0], form)

    async def _try_form(self, start: Snapshot, batch: Batch) -> bool:
        """Take the step back, and try the new form of its loss; returns whether the batch may still be divided."""
        assert self._guard is not None
        with self.saver.save_variables():
            try_form = partial(self._guard.try_form, partial(self._try_division, self._take_back(start, batch)))
            await self._wait(try_form, "setup")
        return self.calls.next_action is NextAction.TRY

    def defer_comparisons(self) -> None:
        """Compare the workers' losses only after each round. A round must have one batch, and be repeatable."""
        if self._guard and self._weighs_terms:
            self._guard.allow_deferring()

    @property
    def loss_digest(self) -> float:
        """The digest of the last batch's loss, for the round's statistics; see `LossSummary.digest`."""
        return self._guard.digest if self._guard else ANY_DIGEST

    def take_back_if_unusual(self, digests: Iterable[float]) -> bool:
        """Given each worker's `loss_digest`, return whether the last batch has been undone, to be computed again."""
        if not (self._guard and self._guard.defers) or are_usual(digests):
            return False
        self._guard.defers = False
        self.prefetcher.put_back(self._take_back(self._start, self._taken) if self._start else self._taken)
        return True
