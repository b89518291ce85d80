"""Scores a model on batches, without gradients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from nnlo.errors import DataError
from nnlo.model.batch_step import StepResult, check_same_entries
from nnlo.model.global_batch.divisors import DivisorRecorder
from nnlo.model.losses import Loss, get_loss
from nnlo.model.metric_sums import compute_means, weighted_sum_names
from nnlo.model.metrics import Metric, batch_metrics
from nnlo.model.scores.dataset_metrics import MetricAccumulators
from nnlo.model.step.label_check import check_labels_on_host
from nnlo.model.step.modes import eval_without_grad
from nnlo.model.step.sums import add_numbers, add_sums, find_batch_weight
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.tensors.placement import HOST, sum_dtype


class BatchScore(NamedTuple):
    """What one batch adds to an `Evaluation`.

    Attributes:
        weight: The batch's weight in means.
        sums: Its sums of the loss and the metrics, float64.
        weighted_outputs: The number of outputs, if these are the sums of a weighted loss; else 0.
        batch_size: The number of its `samples`, or for a micro-batch the size of its whole batch.
    """

    result: StepResult
    weight: float
    sums: Tensor
    weighted_outputs: int = 0
    samples: float = 0
    batch_size: float = 0


class Evaluation:
    """One pass over batches. Its result depends on the order of their scores, but not on who has computed them.

    Each sample counts equally. So a mean is weighted by its batch's weight. A sum over samples is added up as it is,
    and reported for a full batch: as its value per sample times the size of the largest batch.
    """

    def __init__(self, loss: Loss, metrics: Sequence[Metric] = ()) -> None:
        self._loss = get_loss(loss)
        metrics = [metric.for_validation() if isinstance(metric, Metric) else metric for metric in metrics]
        self._accumulators = MetricAccumulators(metrics, self._loss)
        self._metrics = batch_metrics(metrics)
        self._names = ("loss", *(metric.name for metric in self._metrics))
        self._further: tuple[str, ...] = ()
        self._sums: Tensor | None = None
        self._total_weight = 0.0
        self._has_weight = False
        self._summed = set(self._loss.step.summed_scores)
        self._samples = self._batch_size = 0.0
        self._device: torch.device | None = None

    def score(self, module: nn.Module, x: Any, y: Any, samples: int | None = None) -> BatchScore:
        """Run the module on a batch; the caller sets eval mode and turns gradients off."""
        step = self._loss.step
        if step.tracker and self._device is None:  # the first batch
            step.tracker.reset()
        return self.score_result(step.run_in_micro_batches(module, x, y, True, samples), module, x, y, samples)

    def score_result(self, result: StepResult, module: nn.Module, x: Any, y: Any, samples: int | None) -> BatchScore:
        """The score of a batch for which the step has given `result`."""
        loss = self._loss
        weight = find_batch_weight(result, x, y, samples)
        device = self._device = self._device or next((parameter.device for parameter in module.parameters()), HOST)
        if device.type != "cpu":
            check_labels_on_host(result, loss, self._metrics)
        if result.loss is None and isinstance(loss, WeightedLoss):
            _, sums = loss.measure_result(result, self._metrics)
            return BatchScore(result, weight, sums, 1 if isinstance(result.output, Tensor) else len(result.output))
        try:
            with loss.step.before_fallback(module, x, samples):
                value = loss.of(result)
        except Exception:  # the model may go by indices that collate_fn has numbered through the whole batch
            if (apart := loss.step.run_apart(module, x, True, samples)) is None:
                raise
            result = apart
            value = loss.of(result)
        sums = torch.zeros(1 + len(self._metrics), dtype=sum_dtype(device), device=device)
        if result.output is None and loss.step.finds_output:  # only default metrics get here
            sums[1:] = torch.nan
        add_sums(sums, value, result, () if result.output is None else self._metrics, weight)
        if weight and "loss" in self._summed:
            sums[0] = value.detach()
        return BatchScore(result, weight, sums, samples=samples or weight, batch_size=samples or weight)

    def score_parts(self, module: nn.Module, x: Any, y: Any, samples: int | None = None) -> Iterator[BatchScore]:
        """Yield the score of a batch or, so that no outputs are joined, those of its micro-batches."""
        micro_batching = self._loss.step.micro_batching
        if micro_batching is None or samples is None or micro_batching.needs_whole:
            yield self.score(module, x, y, samples)
            return
        parts = micro_batching.cut(x, y, samples)
        step = self._loss.step
        scores: Iterable[BatchScore] = (self.score(module, *part) for part in parts)
        if step.reads_divisor and step.counts_terms and len(parts) > 1 and "loss" not in self._summed:
            scores = self._score_by_divisors(module, parts)
        adds_parts = step.adds_parts and not step.validation and "loss" not in self._summed
        for score in scores:
            if adds_parts:  # only the training's trial has shown the sum: the mean over the micro-batches has to be it
                score.sums[0] *= samples / score.samples
            yield score._replace(batch_size=samples)

    def _score_by_divisors(self, module: nn.Module, parts: Sequence[tuple[Any, Any, int]]) -> Iterator[BatchScore]:
        """Yield the scores of a batch's micro-batches. The last has the batch's loss, from their cross entropies."""
        total: Tensor | float = 0.0
        divisors = weights = 0.0
        for part in parts:
            with DivisorRecorder() as recorder:
                score = self.score(module, *part)
            is_given = self._loss.step.function(True) and score.result.weight is not None
            found = None if is_given else recorder.read()
            if score.weight and (divisor := found.weight if found else score.weight):
                total = total + score.sums[0] * (divisor / score.weight)
                divisors += divisor
            weights += score.weight
            score.sums[0] = total * (weights / divisors) if part is parts[-1] and divisors else 0.0
            yield score

    def add(self, score: BatchScore) -> None:
        """Add the next batch. Raises OptionsError if a user's step has returned other entries than for the first."""
        result, weight, sums, weighted_outputs, samples, batch_size = score
        self._total_weight += weight
        self._samples += samples
        self._batch_size = max(self._batch_size, batch_size)
        self._accumulators.update(result.output, result.labels)
        if self._sums is None:
            if weighted_outputs:
                self._names = weighted_sum_names(self._names, weighted_outputs)
            else:
                self._further = self._loss.step.validation_names or tuple(result.numbers)
                self._has_weight = result.weight is not None
            self._sums = sums.new_zeros(len(sums) + len(self._further))
        if not weighted_outputs:
            check_same_entries(result, self._further, self._has_weight)
        self._sums[: len(sums)].add_(sums)
        if self._further and weight:
            add_numbers(self._sums[len(sums) :], result, self._further, self._summed, weight)

    def compute(self) -> dict[str, float]:
        """The means by name, and the metrics of the whole data set. Raises DataError if there were no samples."""
        if self._sums is None or not (self._total_weight or self._has_weight):
            raise DataError(
                "there is no sample to evaluate: check the list of files, or give data that can be read several times"
            )
        means = compute_means(self._names + self._further, self._sums.tolist(), self._total_weight)
        if self._samples:
            factor = self._total_weight * self._batch_size / self._samples
            means |= {name: means[name] * factor for name in self._summed & means.keys()}
        if tracker := self._loss.step.tracker:
            means |= tracker.compute_validation()
        return means | self._accumulators.compute()


def evaluate(
    module: nn.Module, batches: Iterable[tuple[Any, ...]], loss: Loss, metrics: Sequence[Metric] = ()
) -> dict[str, float]:
    """Mean loss and metrics over all samples of the batches, by name: {"loss": 0.1, "acc": 0.98}.

    Runs in eval mode without gradients, and restores every submodule's mode. A batch is (x, y) or (x, y, samples).

    Raises:
        DataError: if there are no samples.
        OptionsError: if a user's step does not return the same entries for all batches.
    """
    evaluation = Evaluation(loss, metrics)
    with eval_without_grad(module):
        for batch in batches:
            for score in evaluation.score_parts(module, *batch):
                evaluation.add(score)
    return evaluation.compute()
