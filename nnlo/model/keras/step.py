"""The step of a Keras model: its outputs as nnlo's losses take them, its regularisers, and its compiled loss."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.model.batch_step import Step, StepResult
from nnlo.model.inputs import split_labels
from nnlo.model.keras.backend import import_keras
from nnlo.model.keras.module import KerasModule, call_model

#: Keras keeps probabilities this far from 0 and 1.
_EPSILON = 1e-7
#: The sets of random weights with which an output has to stay within [0, 1] to count as probabilities.
_TRIALS = 8

_probability_outputs: WeakKeyDictionary[KerasModule, list[bool]] = WeakKeyDictionary()


@dataclass(frozen=True)
class KerasStep(Step):
    """Runs a `KerasModule` on a batch.

    Attributes:
        link: "softmax" or "sigmoid" if the loss takes the logits of that function; else empty.
        moves_classes: The loss wants the classes on axis 1, while Keras has them last.
        is_compiled: The loss is that of the model's `compile()`.
        is_weighted: The labels have weights, for which they must be used as they are stored.
        label_order: For each output, the position of its labels in a list; empty if that is its own.
        constrains: The forward pass applies the constraints, as no optimizer does; gradients pass through unchanged.
    """

    link: str = ""
    moves_classes: bool = False
    is_compiled: bool = False
    is_weighted: bool = False
    label_order: tuple[int, ...] = ()
    constrains: bool = False

    def __call__(self, module: nn.Module, x: Any, y: Any, validates: bool = False) -> StepResult:
        assert isinstance(module, KerasModule)
        if self.function(validates):
            with module.bound():
                return super().__call__(module, x, y, validates)
        x = self.name_inputs(x)
        if y is None:
            x, y = split_labels(module, x)
        x = module.pack_batch(x)
        module.build_for(x)
        if self.link and module not in _probability_outputs:
            _probability_outputs[module] = _find_probabilities(module, x)
        with module.bound(_constrained_weights(module) if self.constrains else None) as model:
            output = call_model(model, x, module.training)
            y = self._order_labels(model, output, y)
            loss, penalty = self._compute_losses(model, x, y, output)
        if y is None and loss is None:
            raise OptionsError("the batch has no labels to compute the loss from: give some, or a step(model, batch)")
        if self.link:
            output, y = self._as_logits(_flatten(output), _flatten(y), _probability_outputs[module])
        elif self.takes_logits:  # a loss by name, which takes lists
            output, y = _unwrap(_flatten(output)), _unwrap(_flatten(y))
        return StepResult(output, y, loss, penalty=penalty)

    def adapted_to(self, module: nn.Module, result: StepResult, samples: int) -> Step:
        return super().adapted_to(module, result, samples) if self.training else replace(self, names=())

    def _compute_losses(self, model: Any, x: Any, y: Any, output: Any) -> tuple[Tensor | None, Tensor | None]:
        """The whole loss if the model computes it, else the sum of its regularisers and `add_loss` terms."""
        if self.is_compiled:
            if isinstance(y, list) and len(y) == len(_flatten(output)):
                y = import_keras().tree.pack_sequence_as(output, y)
            return model._compute_loss(x, y, output, training=torch.is_grad_enabled()), None
        terms = [term.sum().float() for term in model.losses]
        penalty = torch.stack(terms).sum() if terms else None
        return (penalty, None) if y is None else (None, penalty)

    def _order_labels(self, model: Any, output: Any, y: Any) -> Any:
        """Several labels as a list, in the order of the outputs."""
        if isinstance(y, Mapping):
            names = name_outputs(model, output)
            if set(names) != set(y):
                raise OptionsError(f"the labels are {', '.join(y)}: name them as the outputs, {', '.join(names)}")
            return [y[name] for name in names]
        if isinstance(y, (list, tuple)):
            return [y[position] for position in self.label_order] or list(y)
        return y

    def _as_logits(self, outputs: list[Tensor], labels: list[Tensor], are_probabilities: list[bool]) -> tuple[Any, Any]:
        for position, output in enumerate(outputs):
            if are_probabilities[position] and self.link == "sigmoid":
                output = output.float().clamp(_EPSILON, 1 - _EPSILON).logit()
            elif are_probabilities[position]:
                output = (output / output.sum(-1, keepdim=True)).clamp(_EPSILON, 1 - _EPSILON).log()
            if self.moves_classes and output.dim() > 2:
                if position < len(labels) and labels[position].shape == output.shape:
                    if self.is_weighted:
                        raise OptionsError("weights for sequences or images of classes need class numbers as labels")
                    labels[position] = labels[position].movedim(-1, 1)
                output = output.movedim(-1, 1)
            outputs[position] = output
        return _unwrap(outputs), _unwrap(labels)


def name_outputs(model: Any, output: Any) -> list[str]:
    """The names of the tensors in an output of a model; none for a list from a model that is not functional."""
    return sorted(output) if isinstance(output, Mapping) else list(getattr(model, "output_names", None) or ())


def _flatten(value: Any) -> list[Tensor]:
    if value is None or isinstance(value, Tensor):
        return [] if value is None else [value]
    return list(import_keras().tree.flatten(value))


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
                scale = (
                    3.0 if name.endswith(("bias", "beta")) else 2 / (value.numel() / value.shape[-1:].numel()) ** 0.5
                )
                weights[name] = scale * torch.randn(value.shape, generator=generator).to(value)
            with module.bound(weights) as model:
                outputs = _flatten(call_model(model, x, training=False))
            trials.append([not ((output < 0) | (output > 1.001)).any() for output in outputs])
    return [all(is_within) for is_within in zip(*trials, strict=True)]
