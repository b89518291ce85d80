"""Matches labels with a model's output: the shapes that are accepted, conversions, and the error for all others.

Shapes: N samples, K classes, `*` any further dimensions, such as pixels or time steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from nnlo.errors import OptionsError

Tensors = Tensor | Sequence[Tensor]
"""One tensor, or a list of tensors for several inputs or outputs."""

FIX = "change the model's last layer, the labels (--labels-name) or --loss"


class LabelsError(OptionsError):
    """Labels that a loss or metric cannot use; `fault` says why, and the message adds `fix`, how to go on."""

    fix = FIX

    def __init__(self, fault: str) -> None:
        super().__init__(fault)
        self.fault = fault

    def __str__(self) -> str:
        return f"{self.fault}; {self.fix}"


class ValuesError(LabelsError):
    """Labels with values that a loss or metric cannot use, which may turn up in any batch."""

    def __str__(self) -> str:
        return f"{super().__str__()}; --check-data names the files"


class LabelRule(Protocol):
    """What a loss or a metric expects of the labels."""

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        """The labels in the form that the loss or metric needs, copied only if they have to be converted.

        Raises OptionsError if their shape does not fit the output's, or for values that would train nonsense. On a GPU,
        which looking at values would wait for, that is left to `inspect`.
        """
        ...

    def inspect(self, output: Tensor, target: Tensor) -> None:
        """Check the values of labels that `prepare` accepts; meant for a first batch, not for every one.

        Raises OptionsError for invalid values.
        """
        ...


def first(tensors: Tensors) -> Tensor:
    """The tensor itself, or the first of several."""
    return tensors if isinstance(tensors, Tensor) else tensors[0]


def pairs(output: Tensors, target: Tensors) -> list[tuple[Tensor, Tensor]]:
    """Each output with its labels. Raises OptionsError if there are more of one than of the other."""
    outputs = [output] if isinstance(output, Tensor) else list(output)
    targets = [target] if isinstance(target, Tensor) else list(target)
    if len(outputs) != len(targets):
        raise LabelsError(f"the model has {len(outputs)} output(s), the data {len(targets)} label array(s)")
    return list(zip(outputs, targets, strict=True))


def shapes(tensors: Tensors) -> str:
    """The shape or shapes, for a message: "(2, 10)"."""
    if isinstance(tensors, Tensor):
        return str(tuple(tensors.shape))
    return ", ".join(shapes(tensor) for tensor in tensors)


def misfit(output: Tensors, target: Tensors, wanted: str) -> LabelsError:
    """The error for an output and labels whose shapes do not match; `wanted` says what would."""
    return LabelsError(f"model output {shapes(output)} does not fit labels {shapes(target)}: {wanted}")


def at_hand(target: Tensor) -> bool:
    """Whether values can be looked at without waiting for a device."""
    return target.is_cpu


def single_logit(output: Tensor) -> bool:
    """Whether the output has one value per sample, (N,) or (N, 1, *), and so distinguishes two classes at most."""
    return output.dim() < 2 or output.shape[1] == 1


class ClassLabels:
    """Several classes, output (N, K, *): class numbers (N, *) or (N, *, 1) of any dtype, or one-hot labels (N, K, *).

    `numbers=True` converts one-hot labels to class numbers; otherwise they are kept, and may be soft labels. With
    `soft=True` too, soft labels stand for their most likely class.
    """

    def __init__(self, numbers: bool = False, soft: bool = False) -> None:
        self.numbers, self.soft = numbers, soft

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        if single_logit(output):
            raise misfit(output, target, "several outputs, one a class, are wanted (for one, binary_crossentropy)")
        if target.shape == output.shape:
            if self.numbers and at_hand(target) and int(target.count_nonzero()) != target.numel() // target.shape[1]:
                self.inspect(output, target)  # not one label for each sample
            onehot = target.to(output.dtype)
            return onehot.argmax(1) if self.numbers else onehot
        flat = (output.shape[0], *output.shape[2:])
        if target.shape == (*flat, 1):
            target = target.squeeze(-1)
        if target.shape != flat:
            raise misfit(output, target, f"one-hot labels {tuple(output.shape)} or class numbers {flat} are wanted")
        numbers = target.long()
        if target.is_floating_point() and at_hand(target) and not torch.equal(numbers.to(target.dtype), target):
            self.inspect(output, target)
        return numbers

    def inspect(self, output: Tensor, target: Tensor) -> None:
        classes = output.shape[1]
        if target.shape == output.shape:
            if self.numbers and not (bool(((target != 0).sum(1) == 1).all()) or (self.soft and shares(target))):
                several = "for several, binary_crossentropy and binary_acc"
                raise LabelsError(f"labels {shapes(target)} are not one-hot: one class a sample is wanted ({several})")
            return
        numbers = target if target.is_floating_point() else target.long()  # uint8 cannot be compared with 256
        wrong = (numbers < 0) | (numbers >= classes)
        if target.is_floating_point():
            wrong |= target != target.floor()
        if bool(wrong.any()):
            value = target[wrong][0].item()
            raise ValuesError(f"labels hold {value:g}, the model has the classes 0 to {classes - 1}")


class ElementLabels:
    """Labels of the output's shape, apart from trailing dimensions of size 1: (N, 1) fits (N,). Never broadcast.

    With `rows=True` the last axis is a distribution or a vector, so its size must be above 1. `dtype` is the dtype that
    the labels are converted to, None for the output's.
    """

    def __init__(self, rows: bool = False, dtype: torch.dtype | None = None) -> None:
        self.rows = rows
        self.dtype = dtype

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        if self.rows and (output.dim() < 2 or output.shape[-1] == 1):
            raise misfit(output, target, "an output of several numbers a sample is wanted")
        if target.shape != output.shape:
            if trimmed(target) != trimmed(output):
                raise misfit(output, target, f"labels {tuple(output.shape)} are wanted")
            target = target.reshape(output.shape)
        return target.to(self.dtype or output.dtype)

    def inspect(self, output: Tensor, target: Tensor) -> None:
        """Every value is valid."""


class ShareLabels(ElementLabels):
    """Labels of the output's shape from 0 to 1, for the loss that is called `name`."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        target = super().prepare(output, target)
        if at_hand(target):
            self.inspect(output, target)
        return target

    def inspect(self, output: Tensor, target: Tensor) -> None:
        wrong = (target < 0) | (target > 1)
        if bool(wrong.any()):
            raise ValuesError(f"labels hold {target[wrong][0].item():g}, {self.name} wants 0 to 1")


class BestLabels(ClassLabels):
    """Class numbers for a top-k metric with k = `best`; the model must have more than k classes."""

    def __init__(self, best: int) -> None:
        super().__init__(numbers=True, soft=True)
        self.best = best

    def inspect(self, output: Tensor, target: Tensor) -> None:
        super().inspect(output, target)
        if output.shape[1] <= self.best:
            raise LabelsError(f"of {output.shape[1]} classes, the right one is always among the best {self.best}")


class AnyClassLabels:
    """Labels for accuracy: class numbers, one-hot or soft labels; for a single logit, 0 and 1 (or -1 and 1)."""

    several = ClassLabels(numbers=True, soft=True)
    single = ElementLabels()

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        return (self.single if single_logit(output) else self.several).prepare(output, target)

    def inspect(self, output: Tensor, target: Tensor) -> None:
        if not single_logit(output):
            self.several.inspect(output, target)
        elif not bool(((target == 0) | (target.to(output.dtype).abs() == 1)).all()):
            raise LabelsError(f"labels {shapes(target)} of a single output are not 0 or 1, as two classes are")


def shares(target: Tensor) -> bool:
    """Whether labels (N, K, *) are soft: shares of K classes that add up to 1, but for rounding."""
    sums = target.double().sum(1)
    return bool((target >= 0).all()) and torch.allclose(sums, torch.ones_like(sums), atol=0.01)


def trimmed(tensor: Tensor) -> tuple[int, ...]:
    """The shape without trailing dimensions of size 1; the samples' axis is always kept."""
    shape = tuple(tensor.shape)
    while len(shape) > 1 and shape[-1] == 1:
        shape = shape[:-1]
    return shape
