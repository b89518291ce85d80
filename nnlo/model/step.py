"""Computing gradients, and evaluating a model."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from nnlo.errors import DataError
from nnlo.model.batch_step import BatchWeight, Criterion, StepResult, check_same_entries
from nnlo.model.global_batch.divisors import DivisorRecorder
from nnlo.model.global_batch.same_random import restart_step
from nnlo.model.inspect.state import preserve_state
from nnlo.model.labels import ClassLabels, first_tensor, pair_outputs
from nnlo.model.losses import Loss, get_loss
from nnlo.model.metric_sums import compute_means, weighted_sum_names
from nnlo.model.metrics import Metric, batch_metrics
from nnlo.model.scores.dataset_metrics import MetricAccumulators
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.observer import Observer
from nnlo.tensors.loss_modules import get_loss_modules
from nnlo.tensors.placement import HOST, host_values, read_on_host, sum_dtype
from nnlo.tensors.structure import count_samples, map_tensors


class GradientStep:
    """Forward and backward of one batch; the gradient of its mean loss is ADDED to each parameter's `.grad`.

    The caller has to zero the gradients.

    Args:
        loss: the loss, with the step that runs the model.
        amp: the 16-bit type for mixed precision; the loss is computed in full precision even then.
        differentiate: runs the backward pass of a loss.

    Attributes:
        complete: makes the final result of a forward pass, as with the rows of other workers.
        weigh: gets the loss of a batch, once `batch_weight` is known, and returns what is to be differentiated.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        metrics: Sequence[Metric] = (),
        amp: torch.dtype | None = None,
        differentiate: Callable[[Tensor], None] = torch.autograd.backward,
    ) -> None:
        self.module = module
        self.loss = get_loss(loss)
        self.metrics = batch_metrics(metrics)
        self._amp = amp
        self._differentiate = differentiate
        self._device = next(module.parameters()).device.type
        self._weight: float | None = None
        self._weighted_sums: Tensor | None = None
        self._started: StepResult | None = None
        self.complete: Callable[[StepResult], StepResult] | None = None
        self.weigh: Callable[[Tensor], Tensor] | None = None
        self.is_in_forward = False

    @property
    def batch_weight(self) -> float | None:
        """From the start of a backward pass, the weight of its batch in means; None if that is its number of samples.

        This waits for the device if only the device knows the weight.
        """
        if self._weight is None and self._weighted_sums is not None:
            self._weight = float(self._weighted_sums[len(self._weighted_sums) // 2])
        return self._weight

    @property
    def divisor(self) -> float | None:
        """What the total of the batch's losses was divided by for the backward pass.

        That is `batch_weight`, unless the batch has no weight and yet a total, which is then differentiated as it is.
        """
        return self._divisor_for(self.batch_weight)

    def _divisor_for(self, weight: float | None) -> float | None:
        is_total = weight == 0 and self._weighted_sums is not None and self.loss.has_weightless_terms
        return 1.0 if is_total else weight

    def start(self, x: Any, y: Any, samples: int | None = None) -> StepResult:
        """Run the forward pass of a batch: for `__call__`, or ahead of it, which then goes on from the result."""
        if not self.module.training:
            self.module.train()
        self._started = self._forward(x, y)
        return self._started

    def abandon(self) -> None:
        """Free the graph of the forward pass that `start` has run."""
        self._started = None

    def __call__(
        self, x: Any, y: Any, sums: Tensor | None = None, scale: float = 1.0, samples: int | None = None
    ) -> Tensor:
        """Add `scale` times the gradient, and add [loss * N, sum of each metric] to `sums`; returns the loss.

        The default step does not wait for the device. `sums` is float64 on the module's device, or None; a weighted
        loss and a user's step have further sums, see `sum_names`. `samples` is N, if the caller knows it.
        """
        self._weight = self._weighted_sums = None
        result = self._started or self.start(x, y)
        self._started = None
        if self.complete:
            result = self.complete(result)
        return self._score(result, x, y, sums, samples, scale).detach()

    def _score(
        self, result: StepResult, x: Any, y: Any, sums: Tensor | None, samples: int | None, scale: float | None
    ) -> Tensor:
        """Add a result to `sums`, and return its loss. If `scale` is None, the backward pass is left to the caller."""
        if sums is not None and result.state is not None:
            sums[-len(result.state) :].add_(result.state)
            sums = sums[: -len(result.state)]
        if self._device != "cpu":
            _check_labels_on_host(result, self.loss, self.metrics)
        if sums is not None and result.loss is None and isinstance(self.loss, WeightedLoss):
            value, totals = self.loss.measure_result(result, self.metrics)
            self._weighted_sums = totals
            if self._device != "cpu":
                self._weight = self.loss.weigh_on_host(result.labels)
            if scale is not None:
                self._differentiate((self.weigh(value) if self.weigh else value) * scale)
            sums.add_(totals)
            return value
        if result.weight is None and self.loss.step.weight is BatchWeight.DIVISOR:  # this batch has another loss
            count = _weight_of(result, x, y, samples)
            result = result._replace(weight=count, counted=count)
        self._weight = result.weight
        value = self._backward(result, scale)
        if sums is not None:
            step = self.loss.step
            if step.training:
                check_same_entries(result, step.names, step.weight is BatchWeight.GIVEN)
            weight = _weight_of(result, x, y, samples)
            _add_sums(sums, value, result, self.metrics, weight)
            counted = weight if result.counted is None else result.counted
            if step.names and weight and counted:
                _add_numbers(sums[1 + len(self.metrics) :], result, step.names, step.summed_numbers, counted)
            if result.weight is not None:
                weights = sums[len(sums) // 2 :]  # of the loss, and then of the metrics and numbers
                if counted == weight or not weight:
                    weights.add_(weight)
                else:
                    weights[0].add_(weight)
                    weights[1:].add_(counted)
        return value

    def backward(self, x: Any, y: Any, scale: float = 1.0) -> tuple[Any, Tensor]:
        """Add `scale` times the gradient; returns the module's output and the loss. Only a first micro-batch runs."""
        if self.loss.step.micro_batching:
            x, y, _ = self.loss.step.micro_batching.cut(x, y, None)[0]
        result = self._forward(x, y)
        return result.output, self._backward(result, scale)

    def _backward(self, result: StepResult, scale: float | None) -> Tensor:
        value = self.loss.of(result)
        if Observer.current:
            Observer.current.see_loss(value, result.weight, is_of_fit=result.loss is None)
        if scale is not None:
            weighed = self.weigh(value) if self.weigh else value
            self._differentiate(weighed if scale == 1.0 else weighed * scale)
        return value

    def _forward(self, x: Any, y: Any) -> StepResult:
        step = self.loss.step
        restart_step()
        self.is_in_forward = True
        try:
            if self._amp is None:
                result = step(self.module, x, y)
            else:
                with torch.autocast(self._device, self._amp):
                    result = step(self.module, x, y).widen(needs_output=bool(self.metrics))
        finally:
            self.is_in_forward = False
        if not (step.adds_parts and step.defers_loss):
            return result
        own = self.loss.of(result._replace(penalty=None))
        return result._replace(loss=None, criterion=Criterion(torch.sum, (own.reshape(1),)))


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
        weight = _weight_of(result, x, y, samples)
        device = self._device = self._device or next((parameter.device for parameter in module.parameters()), HOST)
        if device.type != "cpu":
            _check_labels_on_host(result, loss, self._metrics)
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
        _add_sums(sums, value, result, () if result.output is None else self._metrics, weight)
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
            _add_numbers(self._sums[len(sums) :], result, self._further, self._summed, weight)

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


def sum_names(loss: Loss, metrics: Sequence[Metric]) -> tuple[str, ...]:
    """The names of the sums that each training batch adds to: "loss", the metrics, a step's numbers, any weights.

    The state of the step's tracker comes last.
    """
    names = loss.sum_names(("loss", *(metric.name for metric in batch_metrics(metrics)), *loss.step.names))
    return names + ("state",) * (loss.step.tracker.size if loss.step.tracker else 0)


def enter_training_mode(module: nn.Module) -> None:
    """Call `train()` if a module overrides it, which it may do to keep parts of the model in eval mode."""
    if any(getattr(submodule.train, "__func__", None) is not nn.Module.train for submodule in module.modules()):
        module.train()


@contextmanager
def eval_without_grad(module: nn.Module) -> Iterator[None]:
    """Eval mode without gradients; afterwards every submodule's mode is restored."""
    with eval_mode(module), torch.no_grad():
        yield


@contextmanager
def eval_mode(module: nn.Module) -> Iterator[None]:
    """Eval mode, also for the model's loss modules; afterwards every submodule's mode is restored."""
    switched = [owner for owner in get_loss_modules(module).owners.values() if owner.training]
    for owner in switched:
        owner.training = False
    try:
        with in_mode(module, training=False):
            yield
    finally:
        for owner in switched:
            owner.training = True


@contextmanager
def in_mode(module: nn.Module, training: bool) -> Iterator[None]:
    """Training mode or eval mode; afterwards every submodule's mode is restored."""
    modes = [(submodule, submodule.training) for submodule in module.modules()]
    own_mode = module.training
    module.train(training)
    try:
        yield
    finally:
        if module.training != own_mode:
            module.train(own_mode)  # an override may do more than set the flags, such as unmerge an adapter
        for submodule, was_training in modes:
            submodule.training = was_training


@contextmanager
def training_mode(module: nn.Module) -> Iterator[None]:
    """Training mode; afterwards modes and all state, such as BatchNorm's statistics, are as they were."""
    with preserve_state(module), in_mode(module, training=True):
        yield


def _weight_of(result: StepResult, x: Any, y: Any, samples: int | None = None) -> float:
    """The weight of a batch in means: what the step has found, or else the number of its samples."""
    if result.weight is not None:
        return result.weight
    return samples or (count_samples(x) if y is None else first_tensor(y).shape[0])


def _add_sums(sums: Tensor, value: Tensor, result: StepResult, metrics: Sequence[Metric], weight: float) -> None:
    """Add `weight` times the loss and each metric's mean to `sums`.

    On a CPU this is done without torch, which takes far longer for one number.
    """
    if not weight:  # means over nothing are NaN
        return
    output = result.output
    labels = result.labels
    counted = weight if result.counted is None else result.counted
    metrics = metrics if counted else ()
    factor = 1.0
    if metrics:
        output = output.detach() if isinstance(output, Tensor) else map_tensors(output, Tensor.detach)
        factor = counted / first_tensor(labels).shape[0]
    if sums.is_cpu:
        totals = sums.numpy().data.cast("B").cast("d")
        totals[0] += value.item() * weight
        for index, metric in enumerate(metrics, 1):
            totals[index] += float(metric(output, labels)) * factor
    else:
        sums[0].add_(value.detach(), alpha=weight)
        for index, metric in enumerate(metrics, 1):
            sums[index].add_(metric(output, labels), alpha=factor)


def _add_numbers(
    sums: Tensor, result: StepResult, names: Sequence[str], summed: Collection[str], weight: float
) -> None:
    """Add a step's numbers to the first of `sums`: a mean `weight` times, and a number in `summed` as it is.

    A number may be a tensor on a device. Nothing is copied from or to that.
    """
    sums = sums[: len(names)]
    terms = [(result.numbers[name], 1.0 if name in summed else weight) for name in names]
    if sums.is_cpu:
        sums.add_(sums.new_tensor([float(number) * factor for number, factor in terms]))
    else:
        for total, (number, factor) in zip(sums, terms, strict=True):
            total.add_(number, alpha=factor)


def _check_labels_on_host(result: StepResult, loss: Loss, metrics: Sequence[Metric]) -> None:
    """Raise what the loss and the metrics raise on a CPU for the values of labels, which they do not read on a device.

    The host knows the shape of the output. It still has the labels, unless a step or the model may have changed them.
    """
    if result.output is None or result.labels is None:
        return
    has_rule = result.loss is None and loss.labels is not None
    ruled = [metric for metric in metrics if type(metric) is Metric and not metric.tokens]
    if not (has_rule or (ruled and host_values(first_tensor(result.labels)) is not None)):
        return
    output = map_tensors(result.output, lambda tensor: tensor.new_zeros((), device="cpu").expand(tensor.shape))
    labels = map_tensors(result.labels, read_on_host)
    if result.loss is None and isinstance(loss, WeightedLoss):
        labels = loss.plain_labels(output, labels)
    if has_rule:
        for logits, target in pair_outputs(output, labels):
            assert loss.labels is not None
            prepared = loss.labels.prepare(logits, target)
            if isinstance(loss.labels, ClassLabels) and not prepared.is_floating_point() and prepared.numel():
                loss.function(torch.zeros(2, logits.shape[1], device="cpu"), torch.stack(prepared.aminmax()))
    for metric in ruled:
        metric.prepare_labels(first_tensor(output), first_tensor(labels))
