"""Matches labels with a model's output: the shapes that are accepted, conversions, and the error for all others.

Shapes: N samples, K classes, `*` any further dimensions, such as pixels or time steps.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.logs import warn_once

#: One tensor, or a list of tensors for several inputs or outputs.
Tensors = Tensor | Sequence[Tensor]

LABELS_ADVICE = "change the model's last layer, the labels (--labels-name) or --loss"
#: How far the sum of probabilities may be from 1, after smoothing, clipping or rounding.
_SUM_TOLERANCE = 0.25


class LabelsError(OptionsError):
    """Labels that a loss or metric cannot use; the message is `fault`, the reason, followed by `fix`."""

    fix = LABELS_ADVICE

    def __init__(self, fault: str) -> None:
        super().__init__(fault)
        self.fault = fault

    def __str__(self) -> str:
        return f"{self.fault}; {self.fix}"


class LabelValueError(LabelsError):
    """Labels with values that a loss or metric cannot use, which may turn up in any batch."""

    def __str__(self) -> str:
        return f"{super().__str__()}; --check-data names the files"


class LabelRule(Protocol):
    """What a loss or a metric expects of the labels."""

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        """The labels in the form that the loss or metric needs, copied only if they have to be converted.

        Raises OptionsError if their shape does not fit the output's, or for values that would train nonsense. On a GPU,
        values are not read, which would wait for the device: the step calls this with the host's labels as well.
        """

    def check_values(self, output: Tensor, target: Tensor) -> None:
        """Check the values of labels that `prepare` accepts; meant for a first batch, not for every one.

        Raises OptionsError for invalid values.
        """


def first_tensor(tensors: Tensors) -> Tensor:
    """The tensor itself, or the first of several."""
    return tensors if isinstance(tensors, Tensor) else tensors[0]


def pair_outputs(output: Tensors, target: Tensors) -> list[tuple[Tensor, Tensor]]:
    """Each output with its labels. Raises OptionsError if there are more of one than of the other."""
    outputs = [output] if isinstance(output, Tensor) else list(output)
    targets = [target] if isinstance(target, Tensor) else list(target)
    if len(outputs) != len(targets):
        raise LabelsError(f"the model has {len(outputs)} output(s), the data {len(targets)} label array(s)")
    return list(zip(outputs, targets, strict=True))


def with_output_first(function: Callable[..., Any]) -> Callable[..., Any]:
    """A metric as a function of (output, labels), also if it begins with `y_true`, as in scikit-learn and Keras."""
    with suppress(TypeError, ValueError):  # built-in functions have no signature
        if list(inspect.signature(function).parameters)[:1] == ["y_true"]:
            return partial(_call_with_labels_first, function)
    return function


def _call_with_labels_first(function: Callable[..., Any], output: Any, labels: Any) -> Any:
    return function(labels, output)


def format_shapes(tensors: Tensors) -> str:
    """The shape or shapes, for a message: "(2, 10)"."""
    if isinstance(tensors, Tensor):
        return str(tuple(tensors.shape))
    if not isinstance(tensors, (list, tuple)):
        return type(tensors).__name__
    return ", ".join(format_shapes(tensor) for tensor in tensors)


def _shape_error(output: Tensors, target: Tensors, expected: str) -> LabelsError:
    """The error for an output and labels whose shapes do not match; `expected` says what would."""
    return LabelsError(f"model output {format_shapes(output)} does not fit labels {format_shapes(target)}: {expected}")


def is_single_logit(output: Tensor) -> bool:
    """Whether the output has one value per sample, (N,) or (N, 1, *), and so distinguishes two classes at most."""
    return output.dim() < 2 or output.shape[1] == 1


class ClassLabels:
    """Several classes, output (N, K, *): class numbers (N, *) or (N, *, 1) of any dtype, or one-hot labels (N, K, *).

    `as_indices=True` converts one-hot labels to class numbers; otherwise they are kept, and may be soft labels. With
    `soft=True` too, soft labels stand for their most likely class.
    """

    def __init__(self, as_indices: bool = False, soft: bool = False) -> None:
        self.as_indices = as_indices
        self.soft = soft

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        if is_single_logit(output):
            expected = "expected one output for each class (for a single output, use binary_crossentropy or mse)"
            raise _shape_error(output, target, expected)
        if target.shape == output.shape:
            if self.as_indices and target.is_cpu and int(target.count_nonzero()) != target.numel() // target.shape[1]:
                self.check_values(output, target)  # not one label for each sample
            onehot = target.to(output.dtype)
            return onehot.argmax(1) if self.as_indices else onehot
        index_shape = (output.shape[0], *output.shape[2:])
        if target.shape == (*index_shape, 1):
            target = target.squeeze(-1)
        if target.shape != index_shape:
            raise _shape_error(
                output, target, f"expected one-hot labels {tuple(output.shape)} or class numbers {index_shape}"
            )
        indices = target.long()
        if target.is_floating_point() and target.is_cpu and not torch.equal(indices.to(target.dtype), target):
            self.check_values(output, target)
        return indices

    def check_values(self, output: Tensor, target: Tensor) -> None:
        classes = output.shape[1]
        if target.shape == output.shape:
            if self.as_indices and not bool(((target != 0).sum(1) == 1).all()):
                sums = target.cpu().double().sum(1)
                if self.soft and bool((target >= 0).all()) and torch.allclose(sums, torch.ones_like(sums), atol=0.01):
                    return
                several = "for several, binary_crossentropy and binary_acc"
                raise LabelsError(
                    f"labels {format_shapes(target)} are not one-hot: expected one class per sample ({several})"
                )
            return
        indices = target if target.is_floating_point() else target.long()  # uint8 cannot be compared with 256
        invalid = (indices < 0) | (indices >= classes)
        if target.is_floating_point():
            invalid |= target != target.floor()
        if bool(invalid.any()):
            value = target[invalid][0].item()
            raise LabelValueError(f"labels hold {value:g}, the model has the classes 0 to {classes - 1}")


class DefaultLossLabels(ClassLabels):
    """Labels for the cross entropy that nobody asked for, which would train nonsense on the targets of other tasks.

    Of labels of the output's shape, a row is refused if it is negative, or if its two largest values cannot both be
    probabilities. Other rows pass, such as a teacher's top k. So does a single row with several classes in a later
    batch, which is not worth the end of a training.
    """

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        prepared = super().prepare(output, target)
        if target.shape == output.shape and target.is_cpu:
            self._check_rows(target, tolerated=1)
        return prepared

    def check_values(self, output: Tensor, target: Tensor) -> None:
        super().check_values(output, target)
        if target.shape == output.shape:
            self._check_rows(target, tolerated=0)

    def _check_rows(self, target: Tensor, tolerated: int) -> None:
        rows = target.detach().float()
        is_negative = bool((rows < -0.01).any())
        axes = (1, -1)  # `check_class_axis` reports classes on the last axis
        if not is_negative and any(_adds_up(rows, axis) for axis in axes):
            return
        if is_negative or _count_multilabel_rows(rows) > tolerated:
            raise OptionsError(
                f"labels {format_shapes(target)} are neither classes nor probabilities that add up to 1, as the "
                "default loss needs: give --loss mse for a regression, binary_crossentropy for several labels per "
                "sample, or categorical_crossentropy if that is meant"
            )


class UnknownLossLabels(ClassLabels):
    """Labels for scoring a model whose loss is not known. Only classes show that the cross entropy is meant."""

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        if target.shape == output.shape and not is_single_logit(output):
            is_binary = bool(((target == 0) | (target == 1)).all())
            # `check_class_axis` reports classes on the last axis.
            if not (is_binary and any(_adds_up(target.float(), axis) for axis in (1, -1))):
                raise OptionsError(
                    f"labels {format_shapes(target)} are no classes, and nnlo does not know the loss that the model "
                    "was trained with: give --loss, such as mse, binary_crossentropy or categorical_crossentropy"
                )
        return super().prepare(output, target)


def _adds_up(rows: Tensor, axis: int) -> bool:
    """Whether all sums over several labels on an axis are 0, or about 1."""
    sums = rows.sum(axis).nan_to_num()
    return rows.shape[axis] > 1 and bool(((sums == 0) | ((sums - 1).abs() <= _SUM_TOLERANCE)).all())


def _count_multilabel_rows(rows: Tensor) -> int:
    """The number of rows of labels (N, K, *) with two values too large for classes that exclude each other."""
    return int((rows.float().topk(2, dim=1).values.sum(1) > 1 + _SUM_TOLERANCE).sum())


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
            raise _shape_error(output, target, "expected an output with several numbers per sample")
        if target.shape != output.shape:
            if squeezed_shape(target) != squeezed_shape(output):
                raise _shape_error(output, target, f"expected labels {tuple(output.shape)}")
            target = target.reshape(output.shape)
        return target.to(self.dtype or output.dtype)

    def check_values(self, output: Tensor, target: Tensor) -> None:
        """Every value is valid."""


class ProbabilityLabels(ElementLabels):
    """Labels of the output's shape from 0 to 1, for the loss that is called `name`."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        target = super().prepare(output, target)
        if target.is_cpu:
            self.check_values(output, target)
        return target

    def check_values(self, output: Tensor, target: Tensor) -> None:
        invalid = (target < 0) | (target > 1)
        if bool(invalid.any()):
            raise LabelValueError(f"labels hold {target[invalid][0].item():g}, {self.name} needs values from 0 to 1")


class TopKLabels(ClassLabels):
    """Class numbers for a top-k metric; the model must have more than k classes."""

    def __init__(self, k: int) -> None:
        super().__init__(as_indices=True, soft=True)
        self.k = k

    def check_values(self, output: Tensor, target: Tensor) -> None:
        super().check_values(output, target)
        if output.shape[1] <= self.k:
            raise LabelsError(f"of {output.shape[1]} classes, the right class is always among the best {self.k}")


class AccuracyLabels:
    """Labels for accuracy: class numbers, one-hot or soft labels; for a single logit, 0 and 1 (or -1 and 1).

    The mask of a segmentation may have an axis for its one channel, (N, 1, *), or not.
    """

    _multiclass = ClassLabels(as_indices=True, soft=True)
    _binary = ElementLabels()

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        is_single = is_single_logit(output)
        if output.dim() > 2 and target.dim() > 1 and target.squeeze(1).shape == output[:, 0].shape:
            target = target.reshape(output.shape) if is_single else target.squeeze(1)
        rule = self._binary if is_single else self._multiclass
        return rule.prepare(output, target)

    def check_values(self, output: Tensor, target: Tensor) -> None:
        if not is_single_logit(output):
            self._multiclass.check_values(output, target)
        elif not bool(((target == 0) | (target.float().abs() == 1)).all()):
            raise LabelsError(f"labels {format_shapes(target)} of a single output are not 0 or 1, as two classes are")


class LenientAccuracyLabels(AccuracyLabels):
    """Labels for the default accuracy, which nobody asked for: during training, a row stands for its largest class."""

    def __init__(self, is_multilabel: bool) -> None:
        self._is_multilabel = is_multilabel

    def prepare(self, output: Tensor, target: Tensor) -> Tensor:
        if target.shape == output.shape and not is_single_logit(output):
            if self._is_multilabel and target.is_cpu and _count_multilabel_rows(target):
                warn_once("samples have several labels, of which acc counts only the first: give --metrics binary_acc")
            return target.to(output.dtype).argmax(1)
        return super().prepare(output, target)

    def check_values(self, output: Tensor, target: Tensor) -> None:
        """Every value is valid that the loss accepts."""


def check_class_axis(subject: str, output: Tensor, target: Tensor, axis: int, is_known: bool) -> None:
    """Raises OptionsError if the classes of an output (N, A, ..., B) may not be on the `axis` of a loss, 1 or -1.

    `is_known` says that the loss's name settles the axis, as those of torch's classes do, unless the labels contradict.
    """
    if output.dim() < 3 or 1 in (output.shape[1], output.shape[-1]):
        return
    if target.shape == output.shape:
        own = target.cpu().double().sum(axis)
        other = target.cpu().double().sum(-axis)
        is_doubtful = _is_near(other, 1) and not (_is_near(own, 1) and (is_known or axis == -1))
        is_doubtful |= _is_near(other, 0, 1) and not _is_near(own, 0, 1)  # with rows of zeros for padding
    else:
        is_doubtful = not is_known and output.shape[1:-1] == output.shape[2:]
    if is_doubtful:
        raise OptionsError(
            f"{subject} cannot tell which axis of output {format_shapes(output)} and labels {format_shapes(target)} "
            "has the classes: have them on axis 1 in both and give --loss CrossEntropyLoss, or give a function as loss"
        )


def _is_near(sums: Tensor, *values: int) -> bool:
    return bool(torch.stack([(sums - value).abs() < 0.01 for value in values]).any(0).all())


def squeezed_shape(tensor: Tensor) -> tuple[int, ...]:
    """The shape without trailing dimensions of size 1; the samples' axis is always kept."""
    shape = tuple(tensor.shape)
    while len(shape) > 1 and shape[-1] == 1:
        shape = shape[:-1]
    return shape
