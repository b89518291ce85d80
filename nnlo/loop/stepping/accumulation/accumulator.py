"""Cuts a batch into micro-batches, runs the script's function on each, and logs what it returns."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.loop.calls.run_log import log_value
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.cutting import BatchCutter, CutBatch
from nnlo.loop.gather.held_part import HeldPart
from nnlo.loop.group import GATHER
from nnlo.loop.stepping.accumulation.entries import (
    Entries,
    Gathered,
    MicroBatchScore,
    has_rows,
    merge_entries,
    read_entries,
)
from nnlo.loop.stepping.accumulation.learner import Fallback, LoopLearner
from nnlo.loop.stepping.base import Stepping
from nnlo.loop.stepping.micro_terms import MicroTerms
from nnlo.model.batch_step import StepResult, read_result
from nnlo.model.global_batch.divisors import Divisor, read_divisor
from nnlo.model.global_batch.step_group import GatherContext, find_gather
from nnlo.model.micro_batches.accumulation import average
from nnlo.model.micro_batches.attempts import run_uncut
from nnlo.model.micro_batches.passes import MicroBatch, MicroBatchPass, Recut, is_checked
from nnlo.model.micro_batches.state import ModelState
from nnlo.observer import Observer
from nnlo.tensors.gather.joining import Joined
from nnlo.tensors.named import named_buffers
from nnlo.tensors.rows import list_rows
from nnlo.tensors.structure import count_samples, list_arrays, map_tensors

#: If the functions of so many batches have all gathered, or none, the next is expected to do the same. A loop may have
#: several functions.
_TRUSTED_BATCHES = 8


class Accumulator:
    """Implements gradient accumulation: runs a function on each micro-batch, with one gradient exchange in all."""

    def __init__(self, collectives: Collectives, stepping: Stepping) -> None:
        self._collectives = collectives
        self._stepping = stepping
        self._iterators = collectives.state.iterators
        self._objects = objects = collectives.state.objects
        self._warn = partial(collectives.progress.warnings.warn, everywhere=True)
        self._most: int = collectives.options.get("micro_batch") or 0
        self._is_fixed: bool = collectives.options.get("fixed_micro_batches", False)
        worker = collectives.driver.worker
        self._cutter = BatchCutter(self._iterators, self._most, collectives.progress.warnings.warn)
        warns = worker.rank == (worker.world_size - 1 if self._is_fixed else 0)  # the one with the most micro-batches
        names = named_buffers if objects.distributed.is_sharded else None  # FSDP itself writes to its parameters
        self._state = ModelState(lambda: objects.modules, names, self._warn if warns else None)
        self._lists = collectives.fetcher.gathered_lists
        self._batches = 0
        self._gathered = Gathered.NOTHING
        self._always_gathers = True
        self._never_gathers = True
        self._terms = MicroTerms()
        self._calls = 0  # the same on all workers, unlike the `_batches` that have had micro-batches
        self._check_cut: Callable[[bool], None] | None = None

    def __call__(self, function: Callable[[Any], Any], batch: Any, return_dict: bool) -> Any:
        """Run `function` on each micro-batch, accumulate the gradients, and return the loss. See `Run.accumulate`."""
        fetched = self._iterators.find_batch(batch)
        named = batch if fetched else None
        step = partial(self._call, function, return_dict)
        self._gathered = Gathered.NOTHING
        if self._most:
            self._collectives.is_in_accumulation = True
            try:
                loss, scores = self._accumulate(step, batch, named)
            finally:
                self._collectives.is_in_accumulation = False
        else:
            result = step(batch)
            samples = (fetched.samples if fetched else self._count_samples(batch)) if return_dict else 1
            loss, scores = self._backward(result, result.weight, named), [MicroBatchScore.of(result, samples)]
        self._log(scores)
        return self._merge(scores) if return_dict else loss

    def _count_samples(self, batch: Any) -> int:
        return 0 if self._is_padding(batch) else self._collectives.fetcher.count_samples() or count_samples(batch)

    def _is_padding(self, batch: Any) -> bool:
        return HeldPart(self._collectives).is_padding(list_arrays(batch))

    def _call(self, function: Callable[[Any], Any], return_dict: bool, batch: Any) -> StepResult:
        """Run the script's function. With `return_dict`, the result has all its entries as `output`."""
        gather = find_gather()

        def note_gather(value: Any) -> Joined | None:
            self._settle_cut(gathers=True)
            joined = gather(value)
            has_gradient = any(rows.requires_grad for rows in (joined.tensors if joined else list_rows(value)))
            self._gathered = max(self._gathered, Gathered.OUTPUTS if has_gradient else Gathered.CONSTANTS)
            return joined

        logged: dict[str, Any] = {}
        self._collectives.micro_batch_logs = logged if self._most else None
        try:
            with GatherContext(note_gather):
                returned = function(batch)
        finally:
            self._collectives.micro_batch_logs = None
        self._settle_cut(gathers=False)
        entries = read_entries(returned) if return_dict else {}
        if any(map(has_rows, entries.values())):
            returned = {name: value for name, value in returned.items() if not has_rows(entries[name])}
        result = read_result(returned, "the function of run.accumulate()")
        if divisor := self._find_divisor(result):
            result = result._replace(terms=divisor.weight, counted=divisor.labels)
        return result._replace(output=entries, labels=None, numbers={**logged, **result.numbers})

    def _find_divisor(self, result: StepResult) -> Divisor | None:
        """The divisor of a cross entropy in the loss, unless the function has given "samples" or gathered outputs."""
        assert result.loss is not None
        if result.weight is not None or self._gathered is Gathered.OUTPUTS:
            return None
        if self._is_fixed:  # which asks for the mean of the micro-batches' losses
            return None
        has_own_parts = self._most and not self._objects.distributed.roots  # DDP and FSDP mix those of all workers
        if not (has_own_parts or self._stepping.divides_batches):
            return None
        divisor = read_divisor(result.loss, reads_any_mean=bool(self._most))
        if divisor and divisor.doubt:
            raise OptionsError(f"run.accumulate(): the pieces of a batch cannot be weighted, since {divisor.doubt}")
        return divisor

    def _check_terms(self, result: StepResult, samples: int) -> None:
        """Look at a loss whose weight is left to nnlo. With DDP or FSDP, that is the mean of the workers' losses."""
        is_stated = result.weight is not None or self._is_fixed or self._gathered > Gathered.NOTHING
        if samples and not (is_stated or self._objects.distributed.roots):
            self._terms.check(result, samples)

    def _backward(self, result: StepResult, weight: float | None, named: Any) -> Tensor:
        assert result.loss is not None
        if Observer.current and not (weight is None and self._stepping.divides_batches):  # see `Run.backward`
            Observer.current.see_loss(result.loss, result.terms if result.weight is None else result.weight)
        self._stepping.backward(result.loss, weight, named, "mean", {}, divisor=result.terms)
        return result.loss.detach()

    def _accumulate(
        self, step: Callable[[Any], StepResult], batch: Any, named: Any
    ) -> tuple[Tensor, list[MicroBatchScore]]:
        cut, fallback = self._cut(batch)
        micro_batches = cut.micro_batches
        samples = 0 if named is None and self._is_padding(batch) else cut.samples
        share_failure = self._share_failure if self._may_recut else None
        splitter = self._collectives.fetcher.splitter
        with self._stepping.accumulating(samples):
            if len(micro_batches) == 1 and not (splitter and splitter.fixed_size):
                part = micro_batches[0].batch
                result = run_uncut(step, part, self._state, share_failure) if share_failure else step(part)
                if self._stepping.divides_batches and self._collectives.driver.worker.world_size > 1:
                    self._check_terms(result, samples or 0)
                weight = samples if result.weight is None or samples == 0 else result.weight
                loss = self._backward(result, weight, named)
                scores = [MicroBatchScore.of(result, micro_batches[0].samples if samples is None else samples)]
            else:
                self._batches += 1
                checks = is_checked(self._batches)
                current = MicroBatchPass(
                    step, micro_batches, self._state, self._lists, self._is_fixed, checks, share_failure=share_failure
                )
                learner = LoopLearner(self._collectives, self._stepping, samples, self._check_terms)
                with closing(current):
                    loss = learner.run(current, fallback, named, len(micro_batches), self._most, self._batches == 1)
                scores = learner.scores
                if restore := self._collectives.progress.final_buffers:  # of a training that has stopped
                    restore()
        self._always_gathers &= self._gathered > Gathered.NOTHING
        self._never_gathers &= self._gathered is Gathered.NOTHING
        self._calls += 1
        if not cut.is_proportional and self._gathered < Gathered.OUTPUTS:
            self._warn(
                "run.accumulate(): the batches of two loaders do not divide alike among the workers and micro-batches, "
                "so their losses are weighted only roughly: give each loader's loss its own run.accumulate()"
            )
        return loss, scores

    @property
    def _may_recut(self) -> bool:
        """Whether some worker may have to begin again after a gather. All workers have the same answer."""
        collectives = self._collectives
        if self._is_fixed or collectives.options.get("collate_whole") or self._objects.distributed.roots:
            return False
        may_gather = not self._never_gathers or self._calls < _TRUSTED_BATCHES
        has_others = self._stepping.is_lockstep and collectives.driver.worker.world_size > 1
        return may_gather and has_others and collectives.fetcher.has_own_collation

    def _share_failure(self, own: Tensor) -> Tensor:
        """The `ShareFailure` of a loop. Unlike `nnlo.gather`, it also hears a worker with a padding batch."""
        return torch.cat([answer.value for answer in self._collectives.exchange(GATHER, own)])

    def _cut(self, batch: Any) -> tuple[CutBatch, Fallback]:
        """Cut the batch for the function, whose first run shows which micro-batches it needs.

        A function that gathers needs the rows of the whole batch, and any other the micro-batches that `collate_fn`
        has made. If the first run has had the others, the pass begins again. So earlier calls only save that run.
        """
        reading = self._collectives.fetcher.find_reading()
        by_rows = self._always_gathers and self._batches >= _TRUSTED_BATCHES and not self._is_fixed
        cut = self._cutter.cut(batch, reading, by_rows)
        count = len(cut.micro_batches)
        has_choice = cut.has_two_forms and not self._is_fixed
        is_distributed = bool(self._objects.distributed.roots)
        if is_distributed:  # DDP and FSDP need the same number of forward passes on all workers
            answers = self._collectives.exchange("calls run.accumulate()", [count, has_choice])
            count = max(answer.value[0] for answer in answers)
            has_choice = any(answer.value[1] for answer in answers)

        def switch() -> list[MicroBatch]:
            nonlocal by_rows
            by_rows = not by_rows
            self._check_cut = None
            return _fill_up(self._cutter.cut(batch, reading, by_rows).micro_batches, count)

        def check(gathers: bool) -> None:
            if gathers != by_rows:
                raise Recut(switch())

        self._check_cut = check if has_choice and count > 1 else None
        fallback = switch if has_choice and not is_distributed else list
        return cut._replace(micro_batches=_fill_up(cut.micro_batches, count)), fallback

    def _settle_cut(self, gathers: bool) -> None:
        """Call this when the function gathers or returns. The first call for a batch may raise `Recut`."""
        check, self._check_cut = self._check_cut, None
        if check:
            check(gathers)

    def _log(self, scores: list[MicroBatchScore]) -> None:
        """Log the weighted mean of each number over the micro-batches that have reported it."""
        counted = [score for score in scores if score.entries.counted] if self._most else scores
        for name in dict.fromkeys(name for score in counted for name in score.numbers):
            having = [score for score in counted if name in score.numbers]
            values = [score.numbers[name] for score in having]
            log_value(self._collectives, name, average(values, [score.entries.counted for score in having]))

    def _merge(self, scores: list[MicroBatchScore]) -> dict[str, Any]:
        """The function's dict for the global batch. Only in `allreduce` do the workers have one."""
        own = merge_entries([score.entries for score in scores], self._gathered)
        if not self._stepping.is_lockstep or self._collectives.driver.worker.world_size == 1:
            return own.values
        sent = [map_tensors(own.values, Tensor.cpu), own.samples, own.weight, own.counted]
        answers = self._collectives.join("calls run.accumulate() with return_dict", sent)
        values = merge_entries([Entries(*answer.value) for answer in answers], self._gathered).values
        for name, value in own.values.items():
            if isinstance(value, Tensor) and name in values:
                values[name] = torch.as_tensor(values[name], device=value.device)
        return values


def _fill_up(micro_batches: list[MicroBatch], count: int) -> list[MicroBatch]:
    """Repeat a micro-batch with the weight 0 until there are `count`."""
    fillers = [micro_batches[-1]._replace(samples=0) for _ in range(count - len(micro_batches))]
    return [*fillers, *micro_batches]
