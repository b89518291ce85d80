"""Gives the value of a user's metric function for a whole data set, and keeps the outputs only if that is needed.

A mean adds up to the same total however the samples are grouped. So each batch is scored twice: as it is, and in two
parts, one of which is joined with a few samples of the first batch. If the totals agree for every batch of a pass, the
result is the mean over the batches. Otherwise the function is called once, with all samples. Each pass decides anew.

Totals may agree by chance, and always do while a function gives one value, as a Dice score does before a rare class
appears. So a mean needs `_LEAST_EVIDENCE` agreements between unequal values. Any batch may be the first to show that
the function is no mean, so outputs are kept until there is that evidence, and `_TRIAL_BYTES` of them have agreed.
Outputs that are still kept at the end must also agree in batches that mix samples from all over the pass. A function
that turns out to be no mean after the outputs were dropped is refused.

Samples of unequal size are joined only with a padding that changes no batch's value. If there is none, a function that
has got each sample alone, such as the PSNR of an image, is averaged over the samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.errors import OptionsError, describe_with_location
from nnlo.model.inspect.kernel_asserts import catch_kernel_asserts
from nnlo.model.inspect.walker import SCALARS
from nnlo.model.labels import Tensors, first_tensor
from nnlo.model.scores.whole_set import join_padded
from nnlo.tensors.placement import HOST
from nnlo.tensors.structure import is_array, list_arrays, list_children, map_leaves

#: The bytes of outputs and labels that are kept of a function that looks like a mean, and of any other function.
_TRIAL_BYTES = 32 << 20
_MOST_BYTES = 1 << 30
#: The share of the largest value by which rounding may change a mean; ten times this once the outputs are dropped.
_TOLERANCE = 1e-5
_LEAST_EVIDENCE = 6
#: The shares at which a batch is cut; once there is enough evidence, only at the first.
_CUTS = (1 / 2, 1 / 5, 2 / 3)
#: Those mixed batches have about this many samples, if the batches of the pass have fewer.
_LEAST_MIXED = 8
_WRITE_OBJECT = "give an object with update(output, labels), compute() and reset() that keeps sums, as in torchmetrics"
_KEEP_ALL = f"{_WRITE_OBJECT}; or, to keep all outputs in memory, nnlo.model.WholeSetMetric(function)"


class FunctionScore:
    """The value of `function(output, labels)` for all batches of one pass.

    A mean may be over the samples, over the labels that are not ignored, or over such labels after a sample's first,
    as for a language model. Arrays in this class have an entry for each of these three kinds.

    Args:
        device: Where the function computes.
        ignored_label: The label that the loss ignores.
        counts_tokens: Whether the loss is a mean over tokens. That decides if the function fits several kinds of mean.
    """

    def __init__(
        self, name: str, function: Callable[..., Any], device: torch.device, ignored_label: int, counts_tokens: bool
    ) -> None:
        self._name = name
        self._function = function
        self._device = device
        self._ignored_label = ignored_label
        self._preference = [1, 2, 0] if counts_tokens else [0, 1, 2]
        self._reference: _BatchRows | None = None
        self._kept: list[_BatchRows] | None = []
        self._bytes = 0
        self._is_mean = np.ones(3, dtype=bool)
        self._totals = np.zeros(3)
        self._weights = np.zeros(3)
        self._largest = 0.0
        self._evidence = 0
        self._failure = ""

    def update(self, output: Any, labels: Tensors) -> None:
        """Add a batch. Raises OptionsError if the function needs all outputs, and they are too large to keep."""
        batch = _BatchRows.of(output, labels, self._reference)
        if not len(batch):
            return
        has_other_axes = self._reference and self._reference.axes != batch.axes
        if list_arrays(batch.form) or has_other_axes or self._needs_dropped_parts(batch, output, labels):
            raise self._make_error("gets outputs or labels that are not tensors with an axis of samples", _WRITE_OBJECT)
        if self._reference is None:
            few = batch.take(slice(max(1, len(batch) // 4)))
            # Twice, since the median of two samples, for one, is also their mean.
            self._reference = join_rows([few, few]) if len(few) == 1 else few.copy_to(self._device)
        if self._is_mean.any():
            self._add_to_means(batch, self._reference)
        fault = self._failure or "is no mean over samples"
        self._bytes += sum(tensor.nbytes for tensor in batch.tensors)
        if self._list_kinds() and self._bytes > (_TRIAL_BYTES if self._has_evidence else _MOST_BYTES):
            self._kept = None
        elif self._kept is None:
            raise self._make_error(f"{fault}, which only a late batch has shown", _KEEP_ALL)
        elif self._bytes > _MOST_BYTES:
            raise self._make_error(f"{fault}, and all outputs take over {_MOST_BYTES >> 20} MiB", _KEEP_ALL)
        else:
            self._kept.append(batch.copy_to(HOST))

    def compute(self) -> Any:
        """The value for all batches. Raises OptionsError if they have to be joined, and cannot be."""
        kinds = self._list_kinds()
        means = [float(self._totals[kind] / self._weights[kind]) for kind in kinds]
        is_mean = means and self._has_evidence and all(math.isclose(mean, means[0]) for mean in means)
        whole = self._join(self._kept) if self._kept else None
        if whole and not (is_mean and self._agrees_when_mixed(whole, kinds[0])):
            self._kept = None  # which makes room for the function's own tensors
            try:
                return self._function(*whole.copy_to(self._device).as_arguments())
            except Exception as error:
                fault = f"fails on the outputs of all batches ({describe_with_location(error)})"
                if any(leaf is None for leaf in whole.leaves):
                    fault += ", with None for each tensor that has no axis of samples"
                raise self._make_error(fault, f"correct it, or {_WRITE_OBJECT}") from None
        if self._kept and not means:
            if all(len(batch) == 1 for batch in self._kept):
                return np.mean(list(map(self._try_function, self._kept)))
            fix = f"let it skip the label {self._ignored_label}, give --val-batch 1 to average it, or {_WRITE_OBJECT}"
            raise self._make_error("is no mean over samples, and would count the padding of shorter batches", fix)
        return means[0] if means else math.nan

    def _needs_dropped_parts(self, batch: _BatchRows, output: Any, labels: Tensors) -> bool:
        """Whether the function works on a first batch only with what cannot be regrouped, such as a `Distribution`."""
        has_dropped_parts = any(leaf is None for leaf in batch.leaves)
        if self._reference or not has_dropped_parts or not math.isnan(self._try_function(batch)):
            return False
        with suppress(Exception), catch_kernel_asserts(self._device):  # it may need more samples
            return not math.isnan(float(self._function(output, labels)))
        return False

    def _list_kinds(self) -> list[int]:
        """The kinds of mean that the function may still be, the likeliest first."""
        return [kind for kind in self._preference if self._is_mean[kind] and self._weights[kind]]

    @property
    def _has_evidence(self) -> bool:
        return self._evidence >= _LEAST_EVIDENCE

    def _add_to_means(self, batch: _BatchRows, reference: _BatchRows) -> None:
        """Add the batch's value, and strike out each kind of mean whose total changes if the samples are regrouped."""
        value = self._try_function(batch)
        self._totals += self._compute_total(batch, value)
        self._weights += self._weigh(batch)
        if math.isnan(value) and any(tensor.isnan().any() for tensor in batch.tensors):
            return  # a model that has diverged says nothing about the function
        if batch.shapes != reference.shapes:
            batch, reference = batch.crop_to(reference), reference.crop_to(batch)
            value = self._try_function(batch)
        reference_value = self._try_function(reference)
        total = self._compute_total(batch, value) + self._compute_total(reference, reference_value)
        tolerance = _TOLERANCE * (10 if self._kept is None else 1) * (self._weigh(batch) + self._weigh(reference))
        for cut in {math.ceil(share * len(batch)) for share in (_CUTS[:1] if self._has_evidence else _CUTS)}:
            groups = [join_rows([reference, batch.take(slice(cut))]), batch.take(slice(cut, None))]
            values = [self._try_function(group) for group in groups if len(group)]
            regrouped = sum(map(self._compute_total, groups, values))
            seen = set(filter(math.isfinite, [value, reference_value, *values]))
            self._largest = max([self._largest, *map(abs, seen)])
            self._is_mean &= abs(total - regrouped) <= tolerance * self._largest
            self._evidence += max(seen, default=0) - min(seen, default=0) > _TOLERANCE * self._largest

    def _agrees_when_mixed(self, whole: _BatchRows, kind: int) -> bool:
        """Whether batches that take every n-th sample of the pass add up to the same total."""
        assert self._kept
        count = math.ceil(len(whole) / max(len(self._kept[0]), _LEAST_MIXED))
        groups = (whole.take(slice(first, None, count)) for first in range(count))
        total = sum(self._compute_total(group, self._try_function(group))[kind] for group in groups)
        return bool(abs(total - self._totals[kind]) <= _TOLERANCE * self._largest * self._weights[kind])

    def _compute_total(self, rows: _BatchRows, value: float) -> NDArray[np.float64]:
        """A value times the weight of its samples. Without weight, the value does not count, even if it is NaN."""
        weights = self._weigh(rows)
        return np.where(weights > 0, weights * (value if math.isfinite(value) else math.nan), 0.0)

    def _weigh(self, rows: _BatchRows) -> NDArray[np.float64]:
        labels = rows.labels
        counted = (labels if labels.is_signed() else labels.long()).reshape(len(rows), -1) != self._ignored_label
        count = int(counted.count_nonzero())
        later = count - int(counted[:, 0].count_nonzero()) if counted.shape[1] > 1 else count
        return np.array([len(rows), count, later], dtype=np.float64)

    def _try_function(self, rows: _BatchRows) -> float:
        """The value for some samples; NaN if there is none, as for an AUC of one class."""
        try:
            with catch_kernel_asserts(self._device):
                return float(self._function(*rows.copy_to(self._device).as_arguments()))
        except torch.OutOfMemoryError:  # the pass may be repeated in smaller batches
            raise
        except Exception as error:
            self._failure = f"fails on some samples ({describe_with_location(error)})"
            return math.nan

    def _join(self, batches: list[_BatchRows]) -> _BatchRows | None:
        """All samples; None if they differ in length, and padding changes the value of a batch."""
        if all(batch.shapes == batches[0].shapes for batch in batches):
            return join_rows(batches)
        values = list(map(self._try_function, batches))
        ends = np.cumsum(list(map(len, batches))).tolist()
        paddings: list[float] = [self._ignored_label, 0, -1]
        if all(labels.is_floating_point() for labels in list_arrays(batches[0].as_arguments()[1])):
            paddings.append(math.nan)
        for padding in paddings:
            whole = join_rows(batches, padding)
            padded = [self._try_function(whole.take(rows)) for rows in map(slice, [0, *ends], ends)]
            if np.allclose(padded, values, rtol=_TOLERANCE, atol=0, equal_nan=True):
                return whole
        return None

    def _make_error(self, fault: str, fix: str) -> OptionsError:
        return OptionsError(f"metric '{self._name}' {fault}: {fix}")


@dataclass(frozen=True)
class _BatchRows:
    """The outputs and labels of some samples, in a form in which they can be regrouped into other batches.

    Attributes:
        form: The pair of output and labels, with a number in place of each leaf.
        leaves: Tensors with the samples on axis 0, lists with an item for each sample, and single numbers as tensors.
            None stands for any other tensor or object, since it would be wrong for other samples.
        axes: For each leaf, the axis on which the model has the samples; None if there is no such axis.
        first_label: The position in `leaves` at which the labels begin.
    """

    form: Any
    leaves: list[Any]
    axes: list[int | None]
    first_label: int

    @classmethod
    def of(cls, output: Any, labels: Tensors, earlier: _BatchRows | None = None) -> _BatchRows:
        """Views of a batch. An `earlier` batch tells the axes, since another axis may happen to be as long."""
        samples = len(first_tensor(labels))
        found: list[Any] = []

        def is_leaf(part: Any) -> bool:
            is_plain_list = type(part) in (list, tuple) and len(part) == samples and not list_arrays(part)
            return is_plain_list or isinstance(part, Tensor) or _is_opaque(part)

        def number(leaf: Any) -> _Place:
            found.append(None if _is_opaque(leaf) else leaf)
            return _Place(len(found) - 1)

        if isinstance(output, Tensor) and not output.dim() and samples == 1:  # a model may squeeze a batch of one
            output = output[None]
        output_form = map_leaves(output, is_leaf, number)
        first_label = len(found)
        form = output_form, map_leaves(labels, is_leaf, number)
        is_alike = earlier is not None and len(earlier.axes) == len(found)
        axes = earlier.axes if earlier and is_alike else [_find_axis(leaf, samples) for leaf in found]
        return cls(form, [_as_rows(*pair, samples) for pair in zip(found, axes, strict=True)], axes, first_label)

    def __len__(self) -> int:
        return len(self.labels)

    @property
    def labels(self) -> Tensor:
        """The first tensor of labels."""
        return first_tensor(self.leaves[self.first_label :])

    @property
    def tensors(self) -> list[Tensor]:
        return [leaf for leaf in self.leaves if isinstance(leaf, Tensor)]

    @property
    def shapes(self) -> list[torch.Size]:
        """The shape of a sample in each tensor."""
        return [tensor.shape[1:] for tensor in self.tensors]

    def take(self, rows: slice) -> _BatchRows:
        """Views of some samples."""
        pairs = zip(self.leaves, self.axes, strict=True)
        return replace(self, leaves=[leaf if leaf is None or axis is None else leaf[rows] for leaf, axis in pairs])

    def copy_to(self, device: torch.device) -> _BatchRows:
        """A copy, since a model may reuse the memory of its output, and a function may write to its arguments."""
        leaves = [leaf.to(device, copy=True) if isinstance(leaf, Tensor) else leaf for leaf in self.leaves]
        return replace(self, leaves=leaves)

    def crop_to(self, other: _BatchRows) -> _BatchRows:
        """Views in which no sample is longer than the samples of `other`."""
        leaves = [
            leaf[(slice(None), *map(slice, limit.shape[1:]))] if _has_rows(leaf) and _has_rows(limit) else leaf
            for leaf, limit in zip(self.leaves, other.leaves, strict=True)
        ]
        return replace(self, leaves=leaves)

    def as_arguments(self) -> tuple[Any, Any]:
        """The output and the labels, in the form that the model and the data give them."""

        def fill(place: _Place) -> Any:
            leaf = self.leaves[place]
            axis = self.axes[place]
            return leaf.movedim(0, axis).contiguous() if axis is not None and isinstance(leaf, Tensor) else leaf

        output, labels = map_leaves(self.form, lambda part: isinstance(part, _Place), fill)
        return output, labels


class _Place(int):
    """The position of a leaf."""


def join_rows(batches: Sequence[_BatchRows], label_padding: float = 0) -> _BatchRows:
    """A copy of the samples of all batches. Shorter outputs are padded with 0, and single numbers are averaged."""
    first = batches[0]
    samples = list(map(len, batches))
    leaves: list[Any] = []
    for place, parts in enumerate(zip(*(batch.leaves for batch in batches), strict=True)):
        if any(part is None for part in parts):
            leaves.append(None)
        elif first.axes[place] is None:
            leaves.append(sum(part * (count / sum(samples)) for part, count in zip(parts, samples, strict=True)))
        elif isinstance(parts[0], Tensor):
            leaves.append(join_padded(list(parts), label_padding if place >= first.first_label else 0))
        else:
            leaves.append(list(chain.from_iterable(parts)))
    return replace(first, leaves=leaves)


def _is_opaque(part: Any) -> bool:
    """Whether `part` is an object that may hide the values of its batch."""
    return not (isinstance(part, SCALARS) or is_array(part)) and list_children(part) is None


def _has_rows(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.dim() > 0


def _find_axis(leaf: Any, samples: int) -> int | None:
    if not isinstance(leaf, Tensor):
        return None if leaf is None else 0
    return leaf.shape.index(samples) if samples in leaf.shape else None


def _as_rows(leaf: Any, axis: int | None, samples: int) -> Any:
    if not isinstance(leaf, Tensor):
        return leaf
    if axis is None:
        return leaf.detach() if leaf.numel() == 1 else None
    return leaf.detach().movedim(axis, 0) if leaf.shape[axis : axis + 1] == (samples,) else None
