"""The weight of each label: the product of its sample's weight and its class's, or 0 if it is ignored.

Shapes: N samples, K classes, `*` any further dimensions. The weights of one output have as many dimensions as that
output, with size 1 along an axis that a label spans: (N, 1, *) for class labels.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.labels import ClassLabels, ElementLabels, ProbabilityLabels, Tensors
from nnlo.model.losses import Loss
from nnlo.options import split_words, to_plain_value

BALANCED = "balanced"


@dataclass(frozen=True)
class Weighting:
    """The weights that a job asks for.

    Attributes:
        has_sample_weights: whether the labels are a list that ends with the weights of the samples, shape (N,).
        class_weights: a weight for each class, a dict of the weights of some classes, "balanced", or None.
        ignore_label: the value of labels that do not count, or None.
    """

    has_sample_weights: bool = False
    class_weights: tuple[float, ...] | dict[int, float] | str | None = None
    ignore_label: int | None = None

    @classmethod
    def of(cls, has_sample_weights: bool, class_weights: Any, ignore_label: Any) -> Weighting:
        """The weighting for values as users give them. Raises OptionsError if they are invalid."""
        if ignore_label is not None:
            if isinstance(ignore_label, bool) or not hasattr(ignore_label, "__index__"):
                raise OptionsError(f"--ignore-label must be a whole number, not {ignore_label!r}")
            ignore_label = operator.index(ignore_label)
        return cls(has_sample_weights, _parse_class_weights(class_weights), ignore_label)

    @property
    def flags(self) -> str:
        """The flags that are in use, for a message; empty without any."""
        used = {
            "--sample-weights-name": self.has_sample_weights,
            "--class-weights": self.class_weights is not None,
            "--ignore-label": self.ignore_label is not None,
        }
        return " and ".join(flag for flag, is_used in used.items() if is_used)

    def recorded(self) -> dict[str, Any]:
        """The class weights and the label to ignore as plain values, for the history; only those that are given."""
        weights: Any = self.class_weights
        if isinstance(weights, dict):
            weights = spell_class_weights(weights)
        values = {"class_weights": to_plain_value(weights), "ignore_label": self.ignore_label}
        return {name: value for name, value in values.items() if value is not None}

    def explicit_class_weights(self, classes: int) -> Tensor | None:
        """The weights of so many classes if they are given as numbers, float64 (K,); 1 where a dict has none."""
        weights = self.class_weights
        if isinstance(weights, dict):
            weights = tuple(weights.get(number, 1.0) for number in range(classes))
        return torch.tensor(weights, dtype=torch.float64, device="cpu") if isinstance(weights, tuple) else None

    def split(self, y: Tensors) -> tuple[list[Tensor], Tensor | None]:
        """The label arrays of a batch, and the weights of its samples if it has any."""
        arrays = [y] if isinstance(y, Tensor) else list(y)
        return (arrays[:-1], arrays[-1]) if self.has_sample_weights else (arrays, None)


def spell_class_weights(value: Any) -> list[str]:
    """Class weights in any form as the words of --class-weights. Raises OptionsError if they are invalid."""
    weights = _parse_class_weights(value)
    if isinstance(weights, dict):
        return [f"{number}={weight}" for number, weight in weights.items()]
    if isinstance(weights, tuple):
        return [str(weight) for weight in weights]
    return [weights] if weights else []


def _parse_class_weights(value: Any) -> tuple[float, ...] | dict[int, float] | str | None:
    if value is None:
        return None
    error = OptionsError(
        f"--class-weights must be {BALANCED} or a number for each class, at least 0 and not all 0, such as 1,2.5, or "
        f"for some classes, such as 1=2.5; not {value!r}"
    )
    if isinstance(value, set):
        raise error
    try:
        if isinstance(value, Mapping):
            words: list[Any] = [f"{int(str(number))}={float(weight)}" for number, weight in value.items()]
        else:
            words = list(split_words(value) if isinstance(value, str) else value)
        if [str(word).lower() for word in words] == [BALANCED]:
            return BALANCED
        pairs = [word.split("=") for word in words if isinstance(word, str) and "=" in word]
        by_class = {int(number): float(weight) for number, weight in pairs}
        weights = tuple(by_class.values() if by_class else map(float, words))
    except (TypeError, ValueError):
        raise error from None
    if len(weights) != len(words) or not (by_class or any(weights)) or min(by_class, default=0) < 0:
        raise error
    if not all(0 <= weight < math.inf for weight in weights):
        raise error
    return by_class or weights


class LabelKind(Enum):
    """What one label of an output is."""

    NUMBER = auto()  # the number of a class
    ONE_HOT = auto()  # the shares of the classes along axis 1
    BINARY = auto()  # an element that is the share of the second of two classes
    VALUE = auto()  # an element without a class
    VECTOR = auto()  # a row along the last axis, without a class


@dataclass(frozen=True)
class LabelForm:
    """How the labels of one output are read. Labels without a class count as one class.

    Attributes:
        dims: the number of dimensions of the output.
        ignore_label: the value of labels that do not count, or None.
    """

    kind: LabelKind
    classes: int
    dims: int
    ignore_label: int | None
    has_class_weights: bool

    @classmethod
    def of(cls, loss: Loss, weighting: Weighting, output: Tensor, target: Tensor) -> LabelForm:
        """The form of the labels of `output`, for a named loss. Raises OptionsError if `weighting` does not apply."""
        rule = loss.labels
        if isinstance(rule, ClassLabels) and output.dim() > 1:
            kind = LabelKind.ONE_HOT if target.shape[1:] == output.shape[1:] else LabelKind.NUMBER
        elif isinstance(rule, ElementLabels) and (rule.rows or rule.dtype is not None):
            kind = LabelKind.ONE_HOT if loss.classifies and output.dim() == 2 else LabelKind.VECTOR
        else:
            kind = LabelKind.BINARY if loss.classifies or isinstance(rule, ProbabilityLabels) else LabelKind.VALUE
        classes = output.shape[1] if kind in (LabelKind.NUMBER, LabelKind.ONE_HOT) else 1 + (kind is LabelKind.BINARY)
        weights, ignored = weighting.class_weights, weighting.ignore_label
        form = cls(kind, classes, output.dim(), ignored, weights is not None)
        if classes <= 1 and kind is LabelKind.NUMBER:  # the loss itself reports a single output
            return form
        if weights is not None and kind in (LabelKind.VALUE, LabelKind.VECTOR):
            raise OptionsError(
                f"--class-weights: the labels of --loss {loss.name} are not classes: choose a loss for classification, "
                "or weight the samples with --sample-weights-name"
            )
        if isinstance(weights, tuple) and len(weights) != classes:
            raise OptionsError(
                f"--class-weights has {len(weights)} numbers, and the model has {classes} classes for --loss "
                f"{loss.name}: give one weight for each class, or {BALANCED}"
            )
        if isinstance(weights, dict) and max(weights) >= classes:
            raise OptionsError(
                f"--class-weights names the class {max(weights)}, and the model has 0 to {classes - 1} for --loss "
                f"{loss.name}: name only these"
            )
        if ignored is not None and kind is LabelKind.VECTOR:
            raise OptionsError(
                f"--ignore-label: each label of --loss {loss.name} is a vector: give such samples the weight 0 with "
                "--sample-weights-name"
            )
        if ignored is not None and kind is LabelKind.ONE_HOT and not 0 <= ignored < classes:
            raise OptionsError(
                f"--ignore-label {ignored}: the labels are one-hot, with the classes 0 to {classes - 1}: name one of "
                "these, or store the labels as class numbers"
            )
        return form

    def valid_labels(self, target: Tensor) -> Tensor:
        """The labels with 0 in place of those that are ignored; one-hot labels are valid as they are."""
        if self.ignore_label is None or self.kind is LabelKind.ONE_HOT:
            return target
        target = _widen(target)
        return target.masked_fill(target == self.ignore_label, 0)

    def weights(
        self, target: Tensor, samples: Tensor | None, class_weights: Tensor | None, dtype: torch.dtype
    ) -> Tensor:
        """The weight of each label as it is stored, from those of the `samples`, shape (N,), and the classes, (K,)."""
        labels = self._aligned(target)
        class_weights = None if class_weights is None else class_weights.to(target.device, dtype)
        if self.kind is LabelKind.ONE_HOT and class_weights is None and self.ignore_label is None:
            weights = torch.ones_like(labels[:, :1], dtype=dtype)
        elif self.kind is LabelKind.ONE_HOT:
            shares = _class_shares(labels.to(dtype))
            by_class = self._without_ignored(shares.new_ones(self.classes) if class_weights is None else class_weights)
            weights = (shares * by_class.reshape(-1, *[1] * (self.dims - 2))).sum(1, keepdim=True)
        elif self.kind is LabelKind.VECTOR:
            weights = torch.ones_like(labels[..., :1], dtype=dtype)
        else:
            if class_weights is None:
                weights = torch.ones_like(labels, dtype=dtype)
            elif self.kind is LabelKind.NUMBER:
                weights = class_weights[self._numbers(labels)]
            else:
                second = labels.to(dtype).clamp(0, 1)
                weights = class_weights[0] * (1 - second) + class_weights[1] * second
            if self.ignore_label is not None:
                weights = weights.masked_fill(labels == self.ignore_label, 0)
        return weights if samples is None else weights * samples.to(dtype).reshape(-1, *[1] * (self.dims - 1))

    def class_totals(self, target: Tensor, samples: Tensor | None) -> Tensor:
        """The number of labels of each class that count, or their total weight by `samples`; float64, shape (K,).

        Where classes make no difference to the weights, all labels may be counted as class 0.
        """
        target = _widen(target).nan_to_num(0.0, 0.0, 0.0)  # such labels are reported where they are trained on
        labels = self._aligned(target)
        if self.kind is LabelKind.ONE_HOT and (self.has_class_weights or self.ignore_label is not None):
            shares = _class_shares(labels.double()).reshape(len(labels), self.classes, -1).sum(2)
            totals = shares.sum(0) if samples is None else samples.double() @ shares
            return self._without_ignored(totals)
        weights = self.weights(target, samples, None, torch.float64)
        if self.kind is LabelKind.NUMBER:
            return torch.bincount(self._numbers(labels).flatten(), weights.flatten(), self.classes)
        if self.kind is LabelKind.BINARY:
            second = labels.double().clamp(0, 1)
            return torch.stack([(weights * (1 - second)).sum(), (weights * second).sum()])
        return F.pad(weights.sum().reshape(1), (0, self.classes - 1))

    def _aligned(self, target: Tensor) -> Tensor:
        """The labels with the dimensions of the output; they may be stored with other trailing ones of size 1."""
        labels = _widen(target.unsqueeze(1) if self.kind is LabelKind.NUMBER else target)
        return labels.reshape((*labels.shape, *[1] * self.dims)[: self.dims])

    def _numbers(self, labels: Tensor) -> Tensor:
        """Class numbers to index by; the loss reports those that are out of range."""
        return labels.long().clamp(0, self.classes - 1)

    def _without_ignored(self, by_class: Tensor) -> Tensor:
        if self.ignore_label is None:
            return by_class
        return by_class * (torch.arange(self.classes, device=by_class.device) != self.ignore_label)


def _class_shares(labels: Tensor) -> Tensor:
    """Labels (N, K, *) scaled to add up to 1 over the classes; a label of only zeros has no class and stays 0."""
    totals = labels.sum(1, keepdim=True)
    return labels / totals.masked_fill(totals == 0, 1)


def _widen(target: Tensor) -> Tensor:
    """Labels that compare correctly with any number: in uint8, 255 equals -1."""
    return target if target.is_floating_point() else target.long()


def balanced_class_weights(counts: Tensor) -> Tensor:
    """Weights that give each class the same total of its `counts`, with a mean of 1 over the labels; 1 if absent."""
    present = counts > 0
    return torch.where(present, counts.sum() / (present.sum() * counts), 1.0)
