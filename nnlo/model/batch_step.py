"""The step: what turns a model and a batch into a loss. It is the user's function, or `loss(model(x), y)`."""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from numbers import Real
from typing import Any, NamedTuple, Protocol, Self

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.model.backward.derivatives import call_with_derivatives
from nnlo.model.global_batch.divisors import Divisor, DivisorRecorder, read_divisor
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.inputs import forward, split_labels
from nnlo.model.inspect.batch_hooks import apply_batch_hooks, has_batch_hooks
from nnlo.model.inspect.feature_calls import LabelWatcher, watch_feature_calls
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts
from nnlo.runtime.forks import EndForks
from nnlo.tensors.placement import HOST, device_of, forget_host_values
from nnlo.tensors.structure import count_samples, get_entry, map_tensors

#: A user's step: (model, batch) -> the loss, or a mapping with "loss".
StepFunction = Callable[[Any, Any], Any]

#: The label that losses of torch and Hugging Face leave out.
IGNORED_LABEL = -100
#: The entries of a step's mapping that are not numbers to record.
_RESERVED = ("loss", "samples", "output", "labels")


class BatchWeight(StrEnum):
    """What the loss of a batch is the mean over."""

    SAMPLES = "samples"
    GIVEN = "given"  # by the step, as in the entry "samples" of a user's
    DIVISOR = "divisor"  # of the cross entropy in the loss; see `BatchStep.reads_divisor`
    LABEL_ROWS = "label rows"  # such as the nodes of a batch of graphs
    LABEL_STEPS = "label steps"  # the time steps of all sequences, for labels with the time first
    TOKENS = "tokens"
    NEXT_TOKENS = "next tokens"  # those of a causal language model, which does not predict the first

    def weigh(self, labels: Any) -> int | None:
        """The weight of a batch with these labels; None if the labels do not decide it."""
        if self is BatchWeight.LABEL_ROWS:
            return len(labels)
        if self is BatchWeight.LABEL_STEPS:
            return int(labels.shape[:2].numel())
        if self not in (BatchWeight.TOKENS, BatchWeight.NEXT_TOKENS):
            return None
        return int(((labels if self is BatchWeight.TOKENS else labels[..., 1:]) != IGNORED_LABEL).sum())


class Criterion(NamedTuple):
    """A loss that a step has left to be computed, as `function(*arguments)`."""

    function: Callable[..., Tensor]
    arguments: tuple[Any, ...]


class StepResult(NamedTuple):
    """What a step has computed from a batch.

    Attributes:
        output: The model's output, for the loss and the metrics; None if a user's step does not return it.
        loss: The loss; None if the job's loss function is still to compute it from `output` and `labels`.
        weight: The batch's weight in means; None if the batch counts by its samples.
        numbers: The further numbers to record, by name. A number on a device stays a tensor.
        penalty: What the model adds to the loss, such as the regularisers of Keras.
        state: What a training batch adds to the metrics of the step's `tracker`.
        squeezed: The output as the model gave it, for a user's loss function, if `output` has got an axis back.
        criterion: Gives the loss, if the step has deferred a loss of its own.
        terms: The number of terms that the loss averages, if micro-batches count by it but the batch has no `weight`.
        has_several_means: The step's own loss is of the kind `LossReduction.SEVERAL_MEANS`.
        counted: If `weight` is the divisor of a cross entropy, the number of its labels. Metrics and `numbers` count
            by that number, since they have no class weights.
    """

    output: Any
    labels: Any
    loss: Tensor | None = None
    weight: float | None = None
    numbers: Mapping[str, Any] = {}
    penalty: Tensor | None = None
    state: Tensor | None = None
    squeezed: Any = None
    criterion: Criterion | None = None
    terms: float | None = None
    has_several_means: bool = False
    counted: float | None = None

    @property
    def loss_input(self) -> Any:
        """The output that the loss function gets."""
        return self.output if self.squeezed is None else self.squeezed

    def widen(self, needs_output: bool = True) -> StepResult:
        """After autocast, the result in float32; its output only if the loss or the caller needs that."""
        result = self if self.loss is None else self._replace(loss=self.loss.float())
        if self.loss is None or needs_output:
            result = result._replace(output=map_tensors(self.output, widen_16_bits))
        return result


def widen_16_bits(value: Any) -> Any:
    """A tensor of 16-bit floats in float32; any other tensor or number as it is."""
    return value.float() if isinstance(value, Tensor) and value.dtype in (torch.float16, torch.bfloat16) else value


class MicroBatching(Protocol):
    """Cuts batches for `micro_batch`."""

    @property
    def most(self) -> int:
        """The most samples in a micro-batch."""

    @property
    def needs_whole(self) -> bool:
        """Whether a loss needs the outputs of a whole batch, or that is not known yet."""

    @property
    def run_merged(self) -> Callable[..., StepResult]:
        """Runs a step on the result of `cut`; see `nnlo.model.micro_batches.merged`."""

    def cut(self, x: Any, y: Any, samples: int | None) -> list[tuple[Any, Any, int]]:
        """The x, the y and the size of each micro-batch. `samples` is None for a trial of the set-up."""

    def cut_fallback(self, x: Any, samples: int | None) -> list[tuple[Any, Any, int]]:
        """The same samples in another form, for a step that fails on the result of `cut`; [] if there is none."""

    def list_first_rows(self, x: Any) -> list[int]:
        """Where each micro-batch begins in its batch, if they were collated apart and so may lack samples; else []."""


@dataclass(frozen=True)
class BatchStep:
    """How a model is run on a batch, in training, in validation and in the checks before them.

    Attributes:
        training: The user's step; None for the default, which calls the model with the batch's inputs.
        validation: The user's step for validation; None to use the training step.
        prefers_model_loss: No loss was given, so a loss in the model's output is used.
        takes_logits: Of an output that has `logits`, the loss function gets only the logits.
        output_kind: The option of that name, such as "logits"; None if it is not given.
        class_axis: The option of that name, 1 or -1; None if it is not given.
        input_names: The keywords of a list of inputs. This and the following attributes are found on a first batch.
        label_name: The keyword by which the model has to get the labels to compute its loss, if the batch does not
            have the labels under that key.
        weight: What gives a training batch its weight.
        ignored_label: The label that the cross entropy of the step, the model or a loss function ignores.
        names: The further numbers of the training step.
        validation_names: The further numbers of the validation step.
        summed_numbers: The `names` whose numbers are sums over a batch, so that the parts' numbers are added.
        summed_scores: The scores among "loss" and `validation_names` that are sums over a batch of validation.
        tracker: Reads the metrics that the model keeps itself, if it has any.
        loss_scale: The first factor for the loss, if the model computes in float16 by itself.
        reduction: The reduction of a loss that the step computes and can defer, as Keras' compiled loss; else None.
        defers_loss: In training, the step returns that loss as a `Criterion`, and does not compute it yet.
        adds_parts: The loss of a batch is the sum of its parts' losses. With `defers_loss`, a `Criterion` adds them.
        counts_terms: The weight of a batch holds only among the batches or parts behind one optimizer step. In the
            means of an epoch, each optimizer step counts by its samples, as in Keras.
        reads_divisor: In training, a result has the divisor of its loss's cross entropy as its weight.
        reads_any_mean: `reads_divisor` also applies to any loss that is a single mean over a mask.
        hides_graph: The step is compiled, or its loss lies in a checkpoint, so the divisor is recorded as it runs.
        micro_batching: With `micro_batch`, what cuts the batches for `run_in_micro_batches`, and for training.
        amp: The 16-bit type of autocast in `run_with_amp`, and so in validations and probes; None for no autocast.
        widens_inputs: Floats of 16 bits in a batch become float32, so that a trial can run without autocast.
        passes_features: The training step has given the model the features of a first batch as they are.
        finds_output: In validation, a user's step that returns no "output" gets the batch's labels, and the output
            of the call in which it gives the model the unchanged features.
        asked_metrics: With `finds_output`, the metrics that the user has named. They replace the step's numbers of
            these names, and a batch without an output is refused.
    """

    training: StepFunction | None = None
    validation: StepFunction | None = None
    prefers_model_loss: bool = False
    takes_logits: bool = True
    output_kind: str | None = None
    class_axis: int | None = None
    input_names: tuple[str, ...] = ()
    label_name: str = ""
    weight: BatchWeight = BatchWeight.SAMPLES
    ignored_label: int = IGNORED_LABEL
    names: tuple[str, ...] = ()
    validation_names: tuple[str, ...] = ()
    summed_numbers: tuple[str, ...] = ()
    summed_scores: tuple[str, ...] = ()
    tracker: MetricTracker | None = None
    loss_scale: float | None = None
    reduction: LossReduction | None = None
    defers_loss: bool = False
    adds_parts: bool = False
    counts_terms: bool = False
    reads_divisor: bool = False
    reads_any_mean: bool = False
    hides_graph: bool = False
    micro_batching: MicroBatching | None = None
    amp: torch.dtype | None = None
    widens_inputs: bool = False
    passes_features: bool = False
    finds_output: bool = False
    asked_metrics: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for name, function in (("step", self.training), ("validation_step", self.validation)):
            if function is not None and not callable(function):
                raise OptionsError(f"{name} must be a function of (model, batch), not {function!r}")

    def __call__(self, module: nn.Module, x: Any, y: Any, validates: bool = False) -> StepResult:
        """Run the step on the pair (x, y) or, if y is None, on the batch x.

        Raises:
            OptionsError: if it gives nothing to compute a loss from.
        """
        with EndForks():
            if self.reads_divisor and not validates:
                result = self._run_with_divisor(module, x, y)
            else:
                result = self._run(module, x, y, validates)
        if type(result.labels) in (list, tuple) and 1 < len(result.labels) == count_samples(x):
            return result  # several samples, whose labels may have one row each, such as their boxes
        output = _restore_sample_axis(result.output, result.labels)
        if output is result.output:
            return result
        return result._replace(output=output, squeezed=None if self.takes_logits else result.output)

    def run_with_amp(self, module: nn.Module, x: Any, y: Any, validates: bool = False) -> StepResult:
        """As a call, but under autocast if the job has `amp`. The loss and the output are float32 even then."""
        if self.amp is None:
            return self(module, x, y, validates)
        with torch.autocast(device_of(module).type, self.amp):
            return self(module, x, y, validates).widen()

    def run_in_micro_batches(
        self, module: nn.Module, x: Any, y: Any, validates: bool = False, samples: int | None = None
    ) -> StepResult:
        """As `run_with_amp`, but the model gets at most `micro_batch` samples at once. Not for training."""
        run = partial(self.run_with_amp, module, validates=validates)
        if self.micro_batching is None:
            return run(x, y)
        parts = self.micro_batching.cut(x, y, samples)
        if len(parts) == 1:
            return run(*parts[0][:2])
        try:
            with self.before_fallback(module, x, samples):
                return self.micro_batching.run_merged(run, module, parts)
        except Exception:
            if (result := self.run_apart(module, x, validates, samples)) is None:
                raise
            return result

    def run_apart(self, module: nn.Module, x: Any, validates: bool, samples: int | None) -> StepResult | None:
        """As `run_in_micro_batches`, on micro-batches that were collated apart; None unless `x` has them too."""
        if not (self.micro_batching and (fallback := self.micro_batching.cut_fallback(x, samples))):
            return None
        return self.micro_batching.run_merged(partial(self.run_with_amp, module, validates=validates), module, fallback)

    def before_fallback(self, module: nn.Module, x: Any, samples: int | None) -> AbstractContextManager[None]:
        """A context for code after whose failure `run_apart` takes over, so that a GPU has to stay usable."""
        if self.micro_batching and device_of(module) != HOST and self.micro_batching.cut_fallback(x, samples):
            return catch_kernel_asserts(device_of(module))
        return nullcontext()

    def _run_with_divisor(self, module: nn.Module, x: Any, y: Any) -> StepResult:
        recorder = DivisorRecorder() if self.hides_graph or not torch.is_grad_enabled() else None
        with recorder or nullcontext():
            result = self._run(module, x, y, False)
        if result.loss is None or (self.training and result.weight is not None):
            return result
        divisor = recorder.read() if recorder else read_divisor(result.loss, self.reads_any_mean)
        if divisor and divisor.doubt:
            warn_once(f"the loss may not be the mean over the pieces of a batch: {divisor.doubt}")
        if divisor is None and result.weight is None and result.loss == 0:  # as a step returns for lack of labels
            divisor = Divisor(0.0, 0.0)
        return result if divisor is None else result._replace(weight=divisor.weight, counted=divisor.labels)

    def _run(self, module: nn.Module, x: Any, y: Any, validates: bool) -> StepResult:
        if self.widens_inputs:
            x, y = map_tensors((x, y), widen_16_bits)
        if self.input_names:
            x = self.name_inputs(x)
        function = self.function(validates)
        if has_batch_hooks(module):
            batch = apply_batch_hooks(module, x if y is None else [x, y], function)  # a list, as of a DataLoader
            is_still_pair = y is not None and type(batch) in (list, tuple) and len(batch) == 2
            x, y = batch if is_still_pair and not function else (batch, None)
        if function:
            forget_host_values((x, y))
            run = self._run_for_output if validates and self.finds_output else self._run_function
            return run(function, module, x, y)
        if y is None:
            x, y = split_labels(module, x)
        forget_host_values((x, y) if self.label_name else x)
        output = call_with_derivatives(forward, module, x, {self.label_name: y} if self.label_name else {})
        if y is not None and self.weight is BatchWeight.SAMPLES and isinstance(output, Tensor) and output.dim():
            return StepResult(output, y)
        return self._read_output(output, y)

    def _run_function(self, function: StepFunction, module: nn.Module, x: Any, y: Any) -> StepResult:
        returned = call_with_derivatives(function, module, x if y is None else (x, y))
        is_validation_step = function is self.validation
        return read_result(returned, "validation_step" if is_validation_step else "the step", is_validation_step)

    def _run_for_output(self, function: StepFunction, module: nn.Module, x: Any, y: Any) -> StepResult:
        """The result of the user's step, with the output and the labels for metrics if the step shows them."""
        features, labels = split_labels(module, x) if y is None else (x, y)
        watcher = LabelWatcher(labels)
        with watch_feature_calls(module, features) as outputs, watcher.watch_around(module):
            result = self._run_function(function, module, x, y)
        if result.output is not None:
            return result
        if result.labels is not None:
            labels = result.labels
        elif watcher.has_other_labels:
            labels = None
        if not outputs or labels is None:
            if self.asked_metrics:
                raise OptionsError(
                    f"metric '{self.asked_metrics[0]}' needs the model's output and the labels, and nnlo does not "
                    "see the step call model(features) and use the labels unchanged: return 'output' and 'labels' from "
                    "the step"
                )
            return result
        # Between several calls, the step may have switched something in the model, such as an adapter.
        is_unique = len(outputs) == 1 and outputs[0] is not None
        output = outputs[0] if is_unique else call_with_derivatives(forward, module, features)
        numbers = {name: number for name, number in result.numbers.items() if name not in self.asked_metrics}
        return result._replace(output=_get_logits(output), labels=labels, numbers=numbers)

    def function(self, validates: bool) -> StepFunction | None:
        """The user's function for validation or for training; None if the default is used."""
        return self.validation if validates and self.validation else self.training

    def list_measured(self, validates: bool) -> tuple[str, ...]:
        """The names of all that it measures besides the loss and the job's metrics."""
        if self.tracker:
            return self.tracker.validation_names if validates else self.tracker.names
        return self.validation_names if validates else self.names

    def name_inputs(self, x: Any) -> Any:
        """The inputs as a dict if they go to `forward` by name, else unchanged."""
        return dict(zip(self.input_names, x, strict=True)) if self.input_names else x

    def _read_output(self, output: Any, labels: Any) -> StepResult:
        loss = None
        if self.prefers_model_loss:
            is_bare_loss = isinstance(output, Tensor) and output.dim() == 0
            loss = output if is_bare_loss else get_entry(output, "loss")
        if loss is None and labels is None:
            fix = "return a `loss` from forward()" if self.prefers_model_loss else "drop the loss"
            raise OptionsError(
                f"the batch has no labels to compute the loss from: name them (--labels-name), {fix}, or give a "
                "step(model, batch)"
            )
        output = _get_logits(output) if self.takes_logits else output
        weight = self.weight.weigh(labels)
        return StepResult(output, labels, None if loss is None else _as_loss(loss, "the model's output"), weight)

    def adapted_to(self, module: nn.Module, result: StepResult, samples: int) -> BatchStep:
        """The step with the names and the kind of weight that its `result` for a first batch of `samples` shows.

        The weight of a model's own loss is left to `nnlo.model.own_loss`.
        """
        weight = BatchWeight.SAMPLES
        if self.training:
            weight = weight if result.weight is None else BatchWeight.GIVEN
        elif (
            result.loss is None
            and isinstance(result.labels, Tensor)
            and result.labels.shape[:1] not in ((), (samples,))
        ):
            # A second axis that has this length by chance multiplies the weights of all batches alike.
            has_time_first = result.labels.shape[1:2] == (samples,)
            weight = BatchWeight.LABEL_STEPS if has_time_first else BatchWeight.LABEL_ROWS
        return replace(self, weight=weight, names=tuple(result.numbers))


def _get_logits(output: Any) -> Any:
    """The `logits` of an output that has them, else the output."""
    logits = None if isinstance(output, tuple) else get_entry(output, "logits")
    return output if logits is None else logits


def _restore_sample_axis(output: Any, labels: Any) -> Any:
    """The output for one sample with the axis that `squeeze()` has taken, as the labels show; else `output` itself."""
    if type(labels) in (list, tuple) and labels:  # those of several outputs, and then any sample weights
        if type(output) not in (list, tuple) or len(output) > len(labels):
            return _restore_sample_axis(output, labels[0])
        parts = list(map(_restore_sample_axis, output, labels))
        return output if all(map(operator.is_, parts, output)) else type(output)(parts)
    if not (isinstance(labels, Tensor) and isinstance(output, Tensor)) or labels.is_nested or labels.shape[:1] != (1,):
        return output
    row_shape = tuple(size for size in labels.shape if size != 1)
    has_classes_first = output.shape[1:] == row_shape
    if 1 not in output.shape and (output.shape == row_shape or has_classes_first):
        return output[None]
    return output


def check_same_entries(result: StepResult, names: tuple[str, ...], has_weight: bool) -> None:
    """Raises OptionsError unless a step has returned the numbers `names`, and "samples" just if `has_weight`."""
    has_samples = result.weight is not None and result.counted is None
    if result.numbers.keys() != set(names) or has_samples != has_weight:
        first = ", ".join(["loss", *names, *["samples"] * has_weight])
        later = ", ".join(["loss", *result.numbers, *["samples"] * has_samples])
        raise OptionsError(f"the step returns {later} for one batch and {first} for another: return the same for all")


def read_result(returned: Any, subject: str, is_validation_step: bool = False) -> StepResult:
    """What a user's step has returned. Raises OptionsError, which names the `subject`."""
    if not isinstance(returned, Mapping):
        return StepResult(None, None, _as_loss(returned, subject))
    entries = {str(key).removeprefix("val_" * is_validation_step): value for key, value in returned.items()}
    if "loss" not in entries:
        raise OptionsError(f"{subject} returns {', '.join(entries) or 'an empty dict'}: add the entry 'loss'")
    numbers = {name: _as_number(value, name, subject) for name, value in entries.items() if name not in _RESERVED}
    weight = float(_as_number(entries["samples"], "samples", subject)) if "samples" in entries else None
    if weight is not None and not 0 <= weight < float("inf"):
        raise OptionsError(
            f"{subject} returns samples={weight:g}: the weight of a batch must be finite and not negative"
        )
    loss = entries["loss"]
    if is_validation_step and isinstance(loss, float):
        loss = torch.tensor(loss, device="cpu")
    loss = _as_loss(loss, subject)
    return StepResult(entries.get("output"), entries.get("labels"), loss, weight, numbers)


def _as_loss(value: Any, subject: str) -> Tensor:
    if not isinstance(value, Tensor) or value.numel() != 1:
        raise OptionsError(f"{subject} gives {_describe(value)} as the loss: expected a scalar tensor with the mean")
    return value.reshape(()) if value.dim() else value


def _as_number(value: Any, name: str, subject: str) -> float | Tensor:
    if isinstance(value, Tensor) and value.numel() == 1:
        return float(value.detach()) if value.is_cpu else value.detach().reshape(())
    if isinstance(value, Real):
        return float(value)
    raise OptionsError(
        f"{subject} returns {_describe(value)} as '{name}': return one number, or 'output' and 'labels' for metrics"
    )


def _describe(value: Any) -> str:
    return f"a tensor {tuple(value.shape)}" if isinstance(value, Tensor) else type(value).__name__


class MetricTracker(ABC):
    """Reads the metrics that a model keeps itself, and updates in its step.

    In training, each batch gives a state: numbers that add up over batches and workers, and travel as the last of an
    update's sums. A validation updates the model's objects batch by batch, so nothing may train beside it.

    Attributes:
        size: The length of a state.
        names: The metrics that a state tells.
        validation_names: The metrics that a validation measures.
        is_additive: Whether a state tells all validation metrics, so that several ranks can share an evaluation.
        modes: For each metric, whether "min" or "max" is better; None if that is not known.
        aliases: The names that only repeat a metric under nnlo's name for it, and so are not displayed.
    """

    size = 0
    is_additive = False
    names: tuple[str, ...] = ()
    validation_names: tuple[str, ...] = ()
    modes: Mapping[str, str | None] = {}
    aliases: tuple[str, ...] = ()

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    @abstractmethod
    def compute(self, state: Sequence[float]) -> dict[str, float]:
        """The metrics of the training batches whose states add up to `state`."""

    @abstractmethod
    def reset(self) -> None:
        """Begin a validation."""

    @abstractmethod
    def read_validation(self) -> list[Tensor]:
        """The state of the batches that were validated since `reset`."""

    @abstractmethod
    def add_validation(self, state: Sequence[Tensor]) -> None:
        """Count the batches of another rank's `read_validation` as validated here."""

    @abstractmethod
    def compute_validation(self) -> dict[str, float]:
        """The metrics of the batches that were validated since `reset`."""
