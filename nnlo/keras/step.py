"""The step of a Keras model: its own loss and metrics, or its outputs as nnlo's losses and metrics take them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from operator import getitem
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.keras.backend import import_keras
from nnlo.keras.metrics import KerasMetrics
from nnlo.keras.module import KerasModule, call_model, name_outputs
from nnlo.keras.process_group import ignore_process_group
from nnlo.model.batch_step import BatchStep, BatchWeight, Criterion, StepResult
from nnlo.model.global_batch.reductions import LossReduction
from nnlo.model.inputs import split_labels
from nnlo.model.label_weights import Weighting

#: Keras keeps probabilities this far from 0 and 1.
_EPSILON = 1e-7
#: The sets of random weights with which an output has to stay within [0, 1] to count as probabilities.
_TRIALS = 8

_probability_outputs: WeakKeyDictionary[KerasModule, list[bool]] = WeakKeyDictionary()


@dataclass(frozen=True)
class KerasStep(BatchStep):
    """Runs a `KerasModule` on a batch.

    Attributes:
        link: "softmax" or "sigmoid" if nnlo's loss or metrics take the logits of that function; else empty.
        moves_classes: They want the classes on axis 1, while Keras has them last.
        is_compiled: The loss is the model's `compute_loss`.
        weighting: The weights that the data ask for.
        label_order: For each output, the position of its labels in a list; empty if that is its own.
        constrains: The forward pass applies the constraints, as no optimizer does; gradients pass through unchanged.
        defers_validation: The compiled loss is returned as a `Criterion` in validation.
    """

    link: str = ""
    moves_classes: bool = False
    is_compiled: bool = False
    weighting: Weighting = field(default_factory=Weighting)
    label_order: tuple[int, ...] = ()
    constrains: bool = False
    defers_validation: bool = False
    tracker: KerasMetrics | None = None

    def __call__(self, module: nn.Module, x: Any, y: Any, validates: bool = False) -> StepResult:
        assert isinstance(module, KerasModule)
        if self.function(validates):
            with module.bound():
                result = super().__call__(module, x, y, validates)
            module.register_weights()
            return result
        x, y, weights = self._unpack(module, self.name_inputs(x), y)
        module.build_for(x)
        if self.link and module not in _probability_outputs:
            _probability_outputs[module] = _find_probabilities(module, x)
        recording: Any = self.tracker.record_batch() if self.tracker and not validates else nullcontext([])
        constrained = _constrained_weights(module) if self.constrains else None
        with module.bound(constrained) as model, recording as state:
            output = call_model(model, x, module.training)
            result = self._score(model, x, y, output, weights, validates, module.training)
        if state:
            result = result._replace(state=torch.cat([part.flatten() for part in state]))
        if self._defers(validates):
            masks = [getattr(tensor, "_keras_mask", None) for tensor in _flatten(output)]
            assert result.criterion is not None
            # The arguments travel as single tensors, so that a gather cannot take a list of outputs for samples.
            tree = import_keras().tree
            arguments = (*result.criterion.arguments, masks)
            form = tree.map_structure(lambda _: 0, arguments)
            function = partial(
                self._compute_deferred, module, constrained, result.state, len(_flatten(output)[0]), form
            )
            result = result._replace(criterion=Criterion(function, tuple(tree.flatten(arguments))))
        if self.link:
            output, y = self._as_logits(_flatten(output), _flatten(result.labels), _probability_outputs[module])
        elif self.takes_logits:  # a loss by name, which takes lists
            output, y = _unwrap(_flatten(output)), _unwrap(_flatten(result.labels))
        else:
            return result
        return result._replace(output=output, labels=y)

    def run_in_micro_batches(
        self, module: nn.Module, x: Any, y: Any, validates: bool = False, samples: int | None = None
    ) -> StepResult:
        """In validation, the compiled loss gets the rows of all micro-batches, as it may be masked or no mean."""
        if self.micro_batching is None or not validates:
            return super().run_in_micro_batches(module, x, y, validates, samples)
        step = replace(self, defers_validation=True)
        result = BatchStep.run_in_micro_batches(step, module, x, y, validates, samples)
        if result.criterion is None:
            return result
        return result._replace(loss=result.criterion.function(*result.criterion.arguments), criterion=None)

    def _defers(self, validates: bool) -> bool:
        return self.reduction is not None and (self.defers_validation if validates else self.defers_loss)

    def _compute_deferred(
        self, module: KerasModule, constrained: Any, state: Tensor | None, own_rows: int, form: Any, *arguments: Any
    ) -> Tensor:
        """The compiled loss of any rows. What Keras tracks of it is added to `state`, at the share of `own_rows`."""
        y, output, weights, masks = import_keras().tree.pack_sequence_as(form, arguments)
        for tensor, mask in zip(_flatten(output), masks, strict=True):
            if mask is not None:
                tensor._keras_mask = mask  # type: ignore[attr-defined]
        tracker = None if self.defers_validation else self.tracker  # a validation adds to Keras' own variables
        recording: Any = tracker.record_batch() if tracker else nullcontext([])
        with module.bound(constrained) as model, recording as added:
            loss: Tensor = model._compile_loss(y, output, weights)
        if state is not None:
            state.add_(torch.cat([part.flatten() for part in added]), alpha=own_rows / len(_flatten(output)[0]))
        return loss

    def adapted_to(self, module: nn.Module, result: StepResult, samples: int) -> BatchStep:
        if self.training:
            return super().adapted_to(module, result, samples)
        weight = BatchWeight.SAMPLES if result.weight is None else BatchWeight.GIVEN
        return replace(self, names=tuple(result.numbers), weight=weight)

    def _unpack(self, module: KerasModule, x: Any, y: Any) -> tuple[Any, Any, Any]:
        """The inputs, the labels and the sample weights of a batch."""
        weights = None
        if y is None and module.has_sample_weights(x):
            if not self.is_compiled:
                raise OptionsError("a batch (x, y, sample_weight) needs the loss of compile(): give no other loss")
            x, y, weights = x
        elif y is None:
            x, y = split_labels(module, x)
        if self.is_compiled and self.weighting.has_sample_weights:
            *y, weights = y
        if isinstance(y, (list, tuple)):
            y = [y[position] for position in self.label_order] or list(y)
        return module.pack_batch(x), y, weights

    def _score(
        self, model: Any, x: Any, y: Any, output: Any, weights: Any, validates: bool, training: bool
    ) -> StepResult:
        """Compute the model's loss, or else the sum of its regularisers and `add_loss` terms; update its metrics."""
        labels = y
        names = name_outputs(model, output)
        if isinstance(y, Mapping) and set(names) == set(y):
            labels = [y[name] for name in names]
        elif isinstance(y, Mapping) and not self.is_compiled:
            raise OptionsError(f"the labels are {', '.join(y)}: name them as the outputs, {', '.join(names)}")
        elif isinstance(y, list) and len(y) == len(_flatten(output)):
            y = import_keras().tree.pack_sequence_as(output, y)
        if self.is_compiled and self.weighting.class_weights is not None and not validates:
            pairs = zip(_flatten(output), _flatten(labels), strict=True)
            by_output = [_weigh_classes(self.weighting, *pair, weights) for pair in pairs]
            weights = import_keras().tree.pack_sequence_as(output, by_output)
        is_deferred = self._defers(validates)
        terms = [] if self.is_compiled and not is_deferred else [_add_up(term) for term in model.losses]
        result = StepResult(output, labels, penalty=torch.stack(terms).sum() if terms else None)
        if is_deferred:
            result = result._replace(criterion=Criterion(model._compile_loss, (y, output, weights)))
        elif self.is_compiled or (y is None and terms):
            result = StepResult(output, labels, model._compute_loss(x, y, output, weights, training=training))
        elif y is None:
            raise OptionsError("the batch has no labels to compute the loss from: give some, or a step(model, batch)")
        if self.counts_terms and not validates:
            result = result._replace(weight=_count_terms(model.loss, output, labels, weights))
        elif self.micro_batching and self.reduction is not None and not validates:
            result = result._replace(terms=_count_terms(model.loss, output, labels, weights))
        if self.reduction is LossReduction.MEAN and len(_flatten(output)) > 1:
            result = result._replace(has_several_means=_has_uneven_loss(model, output, weights))
        if self.tracker:
            with torch.no_grad(), ignore_process_group([model]):  # the set-up may run under the script's group
                model.compute_metrics(x, y, output, weights)
                if self.tracker.accuracy:
                    first_labels = y[names[0]] if isinstance(y, Mapping) else _flatten(y)[0]
                    self.tracker.accuracy.update_state(first_labels, _flatten(output)[0])
        return result

    def _as_logits(self, outputs: list[Tensor], labels: list[Tensor], are_probabilities: list[bool]) -> tuple[Any, Any]:
        for position, output in enumerate(outputs):
            if are_probabilities[position] and self.link == "sigmoid":
                output = output.float().clamp(_EPSILON, 1 - _EPSILON).logit()
            elif are_probabilities[position]:
                output = (output / output.sum(-1, keepdim=True)).clamp(_EPSILON, 1 - _EPSILON).log()
            if self.moves_classes and output.dim() > 2:
                if position < len(labels) and labels[position].shape == output.shape:
                    if self.weighting.flags and not self.is_compiled:
                        raise OptionsError("weights for sequences or images of classes need class numbers as labels")
                    labels[position] = labels[position].movedim(-1, 1)
                output = output.movedim(-1, 1)
            outputs[position] = output
        return _unwrap(outputs), _unwrap(labels)


def _add_up(term: Tensor) -> Tensor:
    return term.sum().to(torch.promote_types(term.dtype, torch.float32))


def _weigh_classes(weighting: Weighting, output: Tensor, labels: Tensor, weights: Tensor | None) -> Tensor:
    """The weight of each label's class, as by Keras' `class_weight`, times that of its sample."""
    count = max(2, output.shape[-1])
    table = weighting.explicit_class_weights(count)
    if table is None or len(table) != count:
        raise OptionsError(f"--class-weights: the model has {count} classes: give a weight for each")
    if labels.shape == output.shape and labels.shape[-1] > 1:
        labels = labels.argmax(-1)
    classes = labels.float().round().long().reshape(output.shape[:-1]).clamp(0, count - 1)
    by_class = table.float().to(output.device)[classes]
    if weights is None:
        return by_class
    return by_class * weights.reshape((*weights.shape, *[1] * classes.dim())[: classes.dim()])


def find_ignored_class(loss: Any) -> int | None:
    """The `ignore_class` of a Keras loss, which keeps it among the arguments of its function."""
    ignored: int | None = getattr(loss, "_fn_kwargs", {}).get("ignore_class")
    return ignored


def _has_uneven_loss(model: Any, outputs: Any, weights: Any) -> bool:
    """Whether Keras divides the compiled loss of any output by a count of tokens or a sum of weights."""
    for path, loss, *_ in model._compile_loss._flat_losses or ():
        output = reduce(getitem, path, outputs)
        is_masked = getattr(output, "_keras_mask", None) is not None or find_ignored_class(loss) is not None
        if is_masked or (weights is not None and loss.reduction == "mean_with_sample_weight"):
            return True
    return False


def _count_terms(losses: Any, outputs: Any, labels: Any, weights: Any) -> float | None:
    """What Keras divides the loss of a single output by; None if that follows the number of samples."""
    if len(_flatten(outputs)) != 1:
        return None
    output = _flatten(outputs)[0]
    loss = import_keras().tree.flatten(losses)[0]
    mask = getattr(output, "_keras_mask", None)
    if (ignored := find_ignored_class(loss)) is not None:
        counted = _flatten(labels)[0] != ignored
        mask = counted if mask is None else mask & counted.reshape(mask.shape)
    if getattr(loss, "reduction", "") != "mean_with_sample_weight":
        return None if mask is None else float(mask.sum())
    if mask is None:
        return float(len(output) if weights is None else _flatten(weights)[0].sum())
    terms = mask.reshape(len(output), -1)
    if weights is not None:
        terms = terms * _flatten(weights)[0].reshape(len(output), -1)
    return float(terms.sum())


def _flatten(value: Any) -> list[Tensor]:
    if value is None:
        return []
    return [value] if isinstance(value, Tensor) else list(import_keras().tree.flatten(value))


def _unwrap(tensors: list[Tensor]) -> Any:
    return tensors[0] if len(tensors) == 1 else tensors or None


def _constrained_weights(module: KerasModule) -> dict[str, Tensor]:
    weights = {name: module.get_parameter(name) for name in module.constraints}
    return {name: module.constrain(name, value) + (value - value.detach()) for name, value in weights.items()}


def _find_probabilities(module: KerasModule, x: Any) -> list[bool]:
    """For each output, whether it stays within [0, 1] with any weights.

    The last layer cannot tell: a softmax may be followed by a reshape or a mean, or be a line in a model's `call`.
    """
    generator = torch.Generator().manual_seed(0)
    trials = []
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        for _ in range(_TRIALS):
            weights = {}
            for name, value in module.named_parameters():
                if name.endswith(("bias", "beta")):
                    scale = 3.0
                else:
                    scale = 2 / (value.numel() / value.shape[-1:].numel()) ** 0.5
                weights[name] = scale * torch.randn(value.shape, generator=generator, device="cpu").to(value)
            with module.bound(weights) as model:
                outputs = _flatten(call_model(model, x, training=False))
            trials.append([not ((output < 0) | (output > 1.001)).any() for output in outputs])
    return [all(is_within) for is_within in zip(*trials, strict=True)]
