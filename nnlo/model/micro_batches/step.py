"""The forward and backward pass of `fit` in micro-batches."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.gathered_loss import get_loss_inputs, note_loss_fields, replace_loss_inputs
from nnlo.model.global_batch.same_random import restart_step
from nnlo.model.global_batch.step_group import Gather, find_gather
from nnlo.model.micro_batches.accumulation import Accumulation
from nnlo.model.micro_batches.attempts import run_uncut
from nnlo.model.micro_batches.merged import number_micro_batches
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass, is_checked
from nnlo.model.micro_batches.state import ModelState
from nnlo.model.step.gradient_step import GradientStep
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.tensors.gather.parts import ListMemory
from nnlo.tensors.structure import map_tensors


@dataclass
class AccumulationPlan:
    """How a worker of `fit` accumulates its gradient.

    Attributes:
        state: Keeps what a forward pass changes in the model.
        lists: What this worker knows of gathered lists.
        joins_outputs: Whether the loss gets the outputs and labels of all micro-batches.
        calls_gather: Whether the step, the model or the loss calls `nnlo.gather`.
        is_weighted: Whether batches count by their weights, such as tokens, and not by their samples.
        is_fixed: The option `fixed_micro_batches`.
        is_cut_by_micro_batches: Whether workers get whole micro-batches. A single one is then computed like several.
        may_recut: Whether the step gathers from other workers, and some of them may have two forms of micro-batches.
        first_row: The place of the current batch's first sample in the global batch, with that option.
        around: Gives a context for the forward pass on a micro-batch of so many samples.
    """

    state: ModelState
    lists: ListMemory
    joins_outputs: bool
    calls_gather: bool
    is_weighted: bool
    is_fixed: bool
    is_cut_by_micro_batches: bool
    may_recut: bool
    first_row: int = 0
    around: Callable[[int], AbstractContextManager[object]] = nullcontext


def _compute_criterion(result: StepResult) -> StepResult:
    """Compute a deferred loss. It adds to the result's `state`, and so has to run before that is read."""
    if result.loss is not None or result.criterion is None:
        return result
    return result._replace(loss=result.criterion.function(*result.criterion.arguments))


def _share_failure(gather: Gather, own: Tensor) -> Tensor:
    """The `ShareFailure` of `fit`. It is a gather, which workers without samples know how to follow."""
    joined = gather(own)
    return joined.tensors[0] if joined else own


class MicroBatchStep(GradientStep):
    """A `GradientStep` that gives the model one micro-batch at a time; it takes that class's `arguments`.

    `start` cuts the batch and runs the first pass. The call hands that pass to an `Accumulation`, which calls back the
    methods of a `Learner`, at the end of this class. A batch that needs no cut takes the path of `GradientStep`.
    """

    def __init__(self, gradients: FlatGradients, plan: AccumulationPlan, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.complete = _compute_criterion
        self._gradients = gradients
        self._plan = plan
        self._batches = 0
        self._pass: MicroBatchPass | None = None
        self._sums: Tensor | None = None
        self._stated_weights: list[float | None] = []  # of each micro-batch so far; None if it counts by its samples
        self._whole_weight: float | None = None  # of the whole batch: `GradientStep` knows only the latest micro-batch
        self._whole_divisor: float | None = None

    @property
    def batch_weight(self) -> float | None:
        return super().batch_weight if self._whole_weight is None else self._whole_weight

    @property
    def divisor(self) -> float | None:
        return super().divisor if self._whole_divisor is None else self._whole_divisor

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        """Run the first pass; for a loss that gets all outputs, the result has those of this worker's whole batch."""
        assert self.loss.step.micro_batching is not None
        plan = self._plan
        parts = self.loss.step.micro_batching.cut(x, y, samples)
        self._started = self._whole_weight = self._whole_divisor = None
        share_failure = partial(_share_failure, find_gather()) if plan.may_recut else None
        if len(parts) == 1 and parts[0][0] is x and not plan.is_cut_by_micro_batches:
            start_whole = super().start
            if share_failure is None:
                return start_whole(x, y)
            self._started = run_uncut(
                lambda sides: self._add_loss(start_whole(*sides)), (x, y), plan.state, share_failure
            )
            return self._started
        if not self.module.training:
            self.module.train()
        restart_step()
        self._batches += 1
        fallback = self._number(x, self.loss.step.micro_batching.cut_fallback(x, samples))
        micro_batches = [one._replace(is_cut=bool(fallback)) for one in self._number(x, parts)]
        checks = is_checked(self._batches)
        self._pass = MicroBatchPass(
            self._compute, micro_batches, plan.state, plan.lists, plan.is_fixed, checks, share_failure=share_failure
        )
        detached: StepResult = map_tensors(self._pass.start(lambda: fallback), Tensor.detach)
        if plan.joins_outputs:  # the labels are the batch's, though the join has copied their tensors
            plan.lists.note_batch(detached.labels, self._pass.samples)
        return detached

    def _add_loss(self, result: StepResult) -> StepResult:
        """Compute the loss now if it may gather, which it has to do within the step's attempt."""
        plan = self._plan
        is_open = result.loss is None and not (plan.joins_outputs or isinstance(self.loss, WeightedLoss))
        if not (is_open and plan.calls_gather):
            return result
        return result._replace(loss=self.loss.of(result._replace(penalty=None)))

    def _number(self, x: Any, parts: list[tuple[Any, Any, int]]) -> list[MicroBatch]:
        """The micro-batches that have been cut from `x`, each with its place in the global batch."""
        assert self.loss.step.micro_batching is not None
        start = self._plan.first_row
        micro_batches = number_micro_batches([(part, part[2]) for part in parts], start)
        for number, row in enumerate(self.loss.step.micro_batching.list_first_rows(x) if parts else ()):
            micro_batches[number] = micro_batches[number]._replace(first_row=start + row)
        return micro_batches

    def _compute(self, part: tuple[Any, Any, int]) -> StepResult:
        assert self._pass is not None
        x, y, samples = part
        with self._plan.around(samples):
            result = self._forward(x, y)
        if not self._plan.joins_outputs:
            return self._add_loss(result)
        weight = torch.tensor([result.weight or 0.0], dtype=torch.float64, device="cpu")
        note_loss_fields(result, samples, self._plan.lists)
        joined = self._pass.join_micro_batches({"inputs": get_loss_inputs(result), "weights": weight})
        total = None if result.weight is None else float(joined["weights"].sum())
        return replace_loss_inputs(result, joined["inputs"])._replace(weight=total)

    def __call__(
        self, x: Any, y: Any, sums: Tensor | None = None, scale: float = 1.0, samples: int | None = None
    ) -> Tensor:
        if self._pass is None and self._started is None:
            self.start(x, y, samples)
        if self._pass is None:
            return super().__call__(x, y, sums, scale, samples)
        try:
            with closing(self._pass):
                return self._accumulate(self._pass, sums, scale)
        finally:
            self._pass = self._sums = None

    def _accumulate(self, current: MicroBatchPass, sums: Tensor | None, scale: float) -> Tensor:
        self._sums = sums
        self._stated_weights = []
        earlier_loss_sum = 0.0 if sums is None else sums[0].clone()
        self._gradients.hold()
        accumulation = Accumulation(current, self, scale)
        accumulation.begin()
        has_stated_weights = bool(self._stated_weights) and self._stated_weights[-1] is not None
        factor = 1.0
        if current.needs_row_gradients:
            self._whole_weight = accumulation.weight
        elif has_stated_weights and self._plan.is_weighted:
            self._whole_weight = sum(weight or 0.0 for weight in self._stated_weights)
            self._whole_divisor = accumulation.weight
            if self._whole_weight and self._whole_divisor:  # they differ if a micro-batch without weight has a total
                factor = self._whole_divisor / self._whole_weight
        accumulation.finish(self.weigh(torch.ones((), dtype=torch.float64, device="cpu")) if self.weigh else factor)
        if sums is not None and has_stated_weights and not self._plan.is_weighted:  # count by samples, not by terms
            sums[0] = accumulation.loss.to(sums.dtype) * current.samples + earlier_loss_sum
        return accumulation.loss * factor

    # As a `Learner`.

    def read_loss(self, result: StepResult) -> Tensor:
        return self.loss.of(self.complete(result) if self.complete else result)

    def score(self, micro_batch: MicroBatch, result: StepResult) -> tuple[Tensor, float]:
        x, y, samples = micro_batch.batch
        self._weight = self._weighted_sums = None
        loss = self._score(self.complete(result) if self.complete else result, x, y, self._sums, samples, scale=None)
        weight = super().batch_weight if self._plan.is_weighted else result.terms
        self._stated_weights.append(weight)
        divisor = self._divisor_for(weight)
        return loss, samples if divisor is None else divisor

    def add_gradient(self, loss: Tensor, factor: Tensor | float) -> None:
        self._gradients.backward(loss * factor)

    def rescale(self, factor: Tensor | float) -> None:
        if factor != 1:
            self._gradients.vector.mul_(factor)

    def begin_last(self) -> None:
        self._gradients.release()
