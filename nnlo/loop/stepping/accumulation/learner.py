"""Runs the backward passes of a batch's micro-batches, and adds their gradients up in `.grad`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.stepping.accumulation.entries import MicroBatchScore
from nnlo.loop.stepping.base import Stepping
from nnlo.model.batch_step import StepResult
from nnlo.model.micro_batches.accumulation import Accumulation
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass
from nnlo.runtime.rng import RngState

#: As in `MicroBatchPass.start`.
Fallback = Callable[[], list[MicroBatch]]


class LoopLearner:
    """The `Learner` of one batch, whose gradient is in the parameters' `.grad`. `samples` is as in `CutBatch`."""

    def __init__(
        self,
        collectives: Collectives,
        stepping: Stepping,
        samples: int | None,
        check_terms: Callable[[StepResult, int], None],
    ) -> None:
        self._check_terms = check_terms
        self._driver = collectives.driver
        self._objects = collectives.state.objects
        self._stepping = stepping
        self._samples = samples
        self._held: dict[Tensor, Tensor | None] = {}
        self._unsynced = ExitStack()
        self._has_weights = False
        self._has_divisors = False
        self._is_last = False
        self.scores: list[MicroBatchScore] = []  # of each micro-batch

    def run(
        self, current: MicroBatchPass, fallback: Fallback, named: Any, count: int, most: int, is_first: bool
    ) -> Tensor:
        """Accumulate the gradients of `count` micro-batches of at most `most` samples, and return the loss.

        `named` is `Run.backward`'s `batch`, and `is_first` says that no earlier batch has had micro-batches.
        """
        distributed = self._objects.distributed
        replicated = [root for root in distributed.roots if isinstance(root, DistributedDataParallel)]
        learns_graph = is_first and any(root.static_graph for root in replicated)  # which fails within `no_sync`
        is_mixed = distributed.is_sharded or learns_graph  # each backward pass averages over the workers
        accumulation = Accumulation(current, self, unit=count * most * is_mixed, skips=not distributed.roots)

        def differentiate(gradient: Tensor | float = 1.0) -> None:
            if worker := self._driver.allreduce:
                worker.mean.hold()
            if is_mixed and worker and worker.mean.is_needed and not current.needs_row_gradients:
                accumulation.finish(self._driver.worker.world_size, worker.mean.total_weight)
            else:
                accumulation.finish(gradient)
            if current.needs_row_gradients:  # a gathered loss may have a term for each micro-batch
                loss.data.copy_(accumulation.loss)

        with self._unsynced:
            for root in replicated if count > 1 or learns_graph else ():
                self._unsynced.enter_context(root.no_sync())
            current.start(fallback)
            if learns_graph:
                self._unsynced.close()
                current.forget_first()
            self._check(current)
            try:
                if not current.needs_row_gradients:  # `rescale` must leave the `.grad` of earlier batches as it is
                    self._held = {parameter: parameter.grad for parameter in self._objects.list_optimized()}
                    for parameter in self._held:
                        parameter.grad = None
                loss = accumulation.begin()
                if not (accumulation.weight or distributed.roots):  # then nothing is differentiated
                    self.rescale(1.0)
                is_stated = self._has_weights or (current.needs_row_gradients and accumulation.weight is not None)
                divisor = accumulation.weight if self._has_divisors and not is_stated else None
                is_own = is_stated or (is_mixed and not current.needs_row_gradients and divisor is None)
                weight = accumulation.weight if is_own and self._samples != 0 else self._samples
                self._stepping.backward(loss, weight, named, "mean", {}, differentiate, divisor)
            finally:
                self.rescale(1.0)
            if not self.scores:  # no backward pass was due
                with RngState():
                    for micro_batch, result in current.results():
                        self.score(micro_batch, result)
        return loss.detach()

    def _check(self, current: MicroBatchPass) -> None:
        distributed = self._objects.distributed
        if distributed.roots and current.has_further_passes:
            raise OptionsError("run.accumulate() with DDP or FSDP takes one gather of outputs: gather them in a tuple")
        if distributed.is_sharded and not (self._stepping.syncs or current.needs_row_gradients):
            raise OptionsError("run.accumulate() cannot weight the gradients that FSDP holds back: drop run.no_sync()")

    # As a `Learner`.

    def read_loss(self, result: StepResult) -> Tensor:
        assert result.loss is not None
        return result.loss

    def score(self, micro_batch: MicroBatch, result: StepResult) -> tuple[Tensor, float]:
        self._check_terms(result, 0 if self._samples == 0 else micro_batch.samples)
        self._has_weights |= result.weight is not None
        self._has_divisors |= result.terms is not None
        self.scores.append(MicroBatchScore.of(result, 0 if self._samples == 0 else micro_batch.samples))
        return self.read_loss(result), self.scores[-1].entries.weight

    def add_gradient(self, loss: Tensor, factor: Tensor | float) -> None:
        if self._is_last and (worker := self._driver.allreduce):
            worker.mean.release(loss)
        self._stepping.call_backward(loss.backward, torch.ones_like(loss) * factor)

    def rescale(self, factor: Tensor | float) -> None:
        for parameter, held in self._held.items():
            if parameter.grad is None:
                parameter.grad = held
                continue
            if isinstance(factor, Tensor) or factor != 1:
                parameter.grad.mul_(factor)
            if held is not None:
                parameter.grad = held.add_(parameter.grad)
        self._held = {}

    def begin_last(self) -> None:
        self._is_last = True
        self._unsynced.close()
