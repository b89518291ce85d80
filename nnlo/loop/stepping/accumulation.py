"""Implements `Run.accumulate`: gradient accumulation over micro-batches, as one call of `Run.backward`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from nnlo.data.datasets.layout import BatchLayout, describe_batch, fits
from nnlo.data.datasets.micro_batches import take_micro_batches
from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.queue import FetchedBatch
from nnlo.loop.gather.held_part import HeldPart
from nnlo.loop.stepping.base import Stepping
from nnlo.model.batch_step import StepResult, read_result
from nnlo.model.global_batch.backflow import stop_nan
from nnlo.model.micro_batches.buffers import list_buffers
from nnlo.model.micro_batches.merged import number_micro_batches
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass, is_checked
from nnlo.observer import Observer
from nnlo.tensors.structure import count_samples, list_arrays

_WAY = "give run.accumulate() the very object that a prepared loader has yielded, or the indices of the samples"


class _MicroResult(NamedTuple):
    """The loss, the weight and the numbers to log that the script's function has produced for one micro-batch."""

    loss: Tensor
    weight: float | None
    numbers: dict[str, Any]


class Accumulator:
    """Implements gradient accumulation: runs a function on each micro-batch, with one gradient exchange in all."""

    def __init__(self, collectives: Collectives, stepping: Stepping) -> None:
        self._collectives = collectives
        self._stepping = stepping
        self._objects = collectives.state.objects
        self._most: int | None = collectives.options.get("micro_batch")
        self._is_fixed: bool = collectives.options.get("fixed_micro_batches", False)
        self._layouts: dict[object, BatchLayout] = {}
        self._batches = 0

    def __call__(self, function: Callable[[Any], Any], batch: Any) -> Tensor:
        """Run `function` on each micro-batch, accumulate the gradients, and return the loss. See `Run.accumulate`."""
        fetched = self._collectives.state.iterators.find_batch(batch)
        named = None if fetched is None else batch
        if self._most is None:
            return self._run_whole(function, batch, named)
        micro_batches, unit = self._agree(self._cut(batch, fetched, self._most))
        if len(micro_batches) == 1 and not self._is_fixed:
            return self._run_whole(function, micro_batches[0].batch, named)
        self._batches += 1
        current = MicroBatchPass(
            lambda part: self._call(function, part),
            micro_batches,
            list_buffers(self._objects.modules),
            self._is_fixed,
            is_checked(self._batches),
        )
        is_padding = HeldPart(self._collectives).is_padding(list_arrays(batch))
        accumulation = _Accumulation(self._collectives, self._stepping, current, is_padding, unit)
        loss = accumulation.run(micro_batches, named)
        self._log(accumulation.numbers)
        return loss

    def _run_whole(self, function: Callable[[Any], Any], batch: Any, named: Any) -> Tensor:
        outcome = self._call(function, batch)
        if Observer.current:
            Observer.current.see_loss(outcome.loss, outcome.weight)
        self._stepping.backward(outcome.loss, outcome.weight, named, "mean", {})
        self._log([(outcome.numbers, 1.0)])
        return outcome.loss.detach()

    def _cut(self, batch: Any, fetched: FetchedBatch | None, most: int) -> list[MicroBatch]:
        iterators = self._collectives.state.iterators
        iterator = self._collectives.fetcher.find_reading()
        current = fetched or (iterator.current if iterator else iterators.drawn.find_current(0))
        stacks = iterator is not None and iterator.source.stacks
        layout = BatchLayout(_WAY, stacks, warns=not self._collectives.driver.worker.rank)
        layout = self._layouts.setdefault(describe_batch(batch), layout)
        samples = current.rows.stop - current.rows.start
        is_yielded = current.identity == id(batch)
        if is_yielded and current.collate:
            batch = current.collate()
        elif not (samples and (is_yielded or fits(batch, samples))):
            samples = layout.count(batch, count_samples(batch))
        parts = take_micro_batches(batch, samples, most, layout)
        return number_micro_batches([(part, rows.stop - rows.start) for part, rows in parts], current.rows.start)

    def _agree(self, micro_batches: list[MicroBatch]) -> tuple[list[MicroBatch], int]:
        """Return the micro-batches and the batch size. With DDP or FSDP, pad both to the largest of any worker."""
        samples = sum(micro_batch.samples for micro_batch in micro_batches)
        if not self._objects.distributed.roots:
            return micro_batches, samples
        answers = self._collectives.exchange("calls run.accumulate()", [len(micro_batches), samples])
        count, largest = (max(column) for column in zip(*(answer.value for answer in answers), strict=True))
        fillers = [micro_batches[-1]._replace(samples=0) for _ in range(count - len(micro_batches))]
        return [*fillers, *micro_batches], largest

    def _call(self, function: Callable[[Any], Any], batch: Any) -> _MicroResult:
        with self._collectives.within_accumulation() as logged:
            result: StepResult = read_result(function(batch), "the function of run.accumulate()")
        assert result.loss is not None
        return _MicroResult(result.loss, result.weight, {**logged, **result.numbers})

    def _log(self, numbers: list[tuple[dict[str, Any], float]]) -> None:
        """Log the weighted mean of each number over the micro-batches that have reported it."""
        for name in dict.fromkeys(name for own, _ in numbers for name in own):
            terms = [(own[name], weight) for own, weight in numbers if name in own and weight]
            if terms:
                total = sum(weight for _, weight in terms)
                self._collectives.log(name, sum(value * (weight / total) for value, weight in terms))


class _Accumulation:
    """Runs the backward passes of one batch's micro-batches, and weights them to give the whole batch's gradient.

    Args:
        collectives: The workers' collective calls.
        stepping: The mode's implementation of `Run.backward`.
        current: The passes over the micro-batches.
        is_padding: Whether the batch is a dummy with the weight 0.
        unit: A provisional divisor for the micro-batches' weights; the same on all workers with DDP or FSDP.

    Attributes:
        numbers: The values to log from each micro-batch, with its weight.
    """

    def __init__(
        self,
        collectives: Collectives,
        stepping: Stepping,
        current: MicroBatchPass[_MicroResult],
        is_padding: bool,
        unit: float,
    ) -> None:
        self._driver = collectives.driver
        self._objects = collectives.state.objects
        self._stepping = stepping
        self._pass = current
        self._is_padding = is_padding
        self._unit = unit
        self._is_distributed = bool(self._objects.distributed.roots)
        self._held: dict[Tensor, Tensor | None] = {}
        self._unsynced = ExitStack()
        self._losses: list[Tensor] = []
        self.numbers: list[tuple[dict[str, Any], float]] = []

    def run(self, micro_batches: list[MicroBatch], named: Any) -> Tensor:
        """Accumulate the gradients of all micro-batches, and return the loss. `named` is `Run.backward`'s `batch`."""
        self._last = micro_batches[-1]
        with self._unsynced:
            if len(micro_batches) > 1:
                self._pause_ddp()
            first = self._pass.start()
            if self._pass.needs_row_gradients:
                send = self._pass.send_gradients(first.loss)
                loss, weight = first.loss.detach(), first.weight
                del first
                return self._add_gathered(send, loss, weight, named)
            del first
            return self._add_mean(named)

    def _pause_ddp(self) -> None:
        """Enter DDP's `no_sync` until the last micro-batch. FSDP keeps syncing, so as to hold no full gradients."""
        for root in self._objects.distributed.roots:
            if isinstance(root, DistributedDataParallel):
                self._unsynced.enter_context(root.no_sync())

    def _begin(self, micro_batch: MicroBatch) -> None:
        if micro_batch is self._last:
            self._unsynced.close()

    def _note(self, outcome: _MicroResult, weight: float) -> None:
        self.numbers.append((outcome.numbers, weight))
        self._losses.append(outcome.loss.detach())

    def _average_losses(self) -> Tensor:
        total = sum(weight for _, weight in self.numbers)
        terms = [
            loss * (weight / total) for loss, (_, weight) in zip(self._losses, self.numbers, strict=True) if weight
        ]
        return sum(terms[1:], terms[0]) if terms else self._losses[-1]

    def _differentiate(self, loss: Tensor, factor: Tensor | float) -> None:
        with self._pass.differentiating():
            self._stepping.call_backward(loss.backward, torch.ones_like(loss) * factor)

    # A loss that is a mean over the samples.

    def _add_mean(self, named: Any) -> Tensor:
        """Accumulate the gradient of a mean loss, and return that loss.

        Each micro-batch but the last is backpropagated at once, and the sum is rescaled when the total weight is known.
        """
        if self._objects.distributed.is_sharded and not self._stepping.syncs:
            raise OptionsError("run.accumulate() cannot weight the gradients that FSDP holds back: drop run.no_sync()")
        self._held = {parameter: parameter.grad for parameter in self._objects.list_optimized()}
        for parameter in self._held:
            parameter.grad = None
        try:
            has_weights = False
            for micro_batch, outcome in self._pass.results(self._begin):
                has_weights |= outcome.weight is not None
                weight = micro_batch.samples if outcome.weight is None else outcome.weight
                weight = weight if micro_batch.samples and not self._is_padding else 0
                if outcome.weight and not (self._is_distributed or any(earlier for _, earlier in self.numbers)):
                    self._unit *= outcome.weight / micro_batch.samples  # so that float16 gets gradients of their size
                self._note(outcome, weight)
                if self._is_distributed and not weight:
                    stop_nan(outcome.loss)
                if micro_batch is not self._last:
                    if weight or self._is_distributed:
                        self._differentiate(outcome.loss, weight / self._unit)
                    del outcome
            self._pass.finish()
            return self._finish_mean(outcome.loss, weight, has_weights, named)
        finally:
            self._add_held(1.0)

    def _finish_mean(self, last_loss: Tensor, last_weight: float, has_weights: bool, named: Any) -> Tensor:
        """Rescale the accumulated gradients, backpropagate the last micro-batch with syncing, and return the loss."""
        total = sum(weight for _, weight in self.numbers)
        if not (total or self._is_distributed):  # then nothing is differentiated, and earlier batches are still summed
            self._add_held(1.0)

        def differentiate(gradient: Tensor | float = 1.0) -> None:
            factor = gradient * (self._unit / (total or 1))
            worker = self._driver.allreduce
            if self._is_distributed and worker and worker.mean.is_needed:  # FSDP has mixed the workers' gradients
                factor = self._driver.worker.world_size * self._unit / (worker.mean.total_weight or 1)
            self._add_held(factor)
            if last_weight or self._is_distributed:
                self._differentiate(last_loss, factor * (last_weight / self._unit))

        mean = self._average_losses()
        with_graph = mean + torch.where(last_loss.isfinite(), last_loss - last_loss.detach(), 0)
        is_weight_given = has_weights or self._is_distributed
        self._stepping.backward(with_graph, total if is_weight_given else None, named, "mean", {}, differentiate)
        return mean

    def _add_held(self, factor: Tensor | float) -> None:
        """Multiply the micro-batches' gradients by `factor`, and add back the `.grad` from before this batch."""
        factor = float(factor) if isinstance(factor, Tensor) and factor.is_cpu else factor
        for parameter, held in self._held.items():
            if parameter.grad is None:
                parameter.grad = held
                continue
            if isinstance(factor, Tensor) or factor != 1:
                parameter.grad.mul_(factor)
            if held is not None:
                parameter.grad = held.add_(parameter.grad)
        self._held = {}

    # A gathered loss.

    def _add_gathered(
        self, send: Callable[[Tensor | float], None], loss: Tensor, weight: float | None, named: Any
    ) -> Tensor:
        """Accumulate the gradient of a loss that uses `nnlo.gather`, by a second pass over the micro-batches.

        That pass runs within `Stepping.backward`, since the gather's own backward pass needs all workers.
        """
        if self._is_distributed and self._pass.has_further_passes:
            raise OptionsError("run.accumulate() with DDP or FSDP takes one gather of outputs: gather them in a tuple")
        loss = loss.clone().requires_grad_()

        def differentiate(gradient: Tensor | float = 1.0) -> None:
            send(gradient)
            for micro_batch, outcome in self._pass.results(self._begin):
                self._note(outcome, micro_batch.samples)
                self._differentiate(outcome.loss, gradient * (micro_batch.samples / self._pass.samples))
                del outcome
            self._pass.finish(lambda term: self._differentiate(term, 1.0))
            loss.data.copy_(self._average_losses())

        self._stepping.backward(loss, weight, named, "mean", {}, differentiate)
        return loss.detach()
