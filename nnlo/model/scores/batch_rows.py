"""The outputs and labels of a batch in a form whose samples can be regrouped."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from nnlo.model.labels import Tensors, first_tensor
from nnlo.model.scores.whole_set import join_padded
from nnlo.tensors.structure import list_arrays, map_leaves


@dataclass(frozen=True)
class BatchRows:
    """Some samples of a validation.

    Attributes:
        form: The pair of output and labels, with a number in place of each leaf.
        leaves: Tensors with the samples on axis 0, lists with an item for each sample, and single numbers as tensors.
            None stands for any other tensor, since it would be wrong for other samples.
        axes: For each leaf, the axis on which the model has the samples; None if there is no such axis.
        first_label: The position in `leaves` at which the labels begin.
    """

    form: Any
    leaves: list[Any]
    axes: list[int | None]
    first_label: int

    @classmethod
    def of(cls, output: Any, labels: Tensors, earlier: BatchRows | None = None) -> BatchRows:
        """Views of a batch. An `earlier` batch tells the axes, since another axis may happen to be as long."""
        samples = len(first_tensor(labels))
        found: list[Any] = []

        def is_leaf(part: Any) -> bool:
            is_plain_list = type(part) in (list, tuple) and len(part) == samples and not list_arrays(part)
            return is_plain_list or isinstance(part, Tensor)

        def number(leaf: Any) -> _Place:
            found.append(leaf)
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

    def take(self, rows: slice) -> BatchRows:
        """Views of some samples."""
        pairs = zip(self.leaves, self.axes, strict=True)
        return replace(self, leaves=[leaf if leaf is None or axis is None else leaf[rows] for leaf, axis in pairs])

    def copy_to(self, device: torch.device) -> BatchRows:
        """A copy, since a model may reuse the memory of its output, and a function may write to its arguments."""
        leaves = [leaf.to(device, copy=True) if isinstance(leaf, Tensor) else leaf for leaf in self.leaves]
        return replace(self, leaves=leaves)

    def crop_to(self, other: BatchRows) -> BatchRows:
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


def join_rows(batches: Sequence[BatchRows], label_padding: int = 0) -> BatchRows:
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


def _has_rows(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.dim() > 0


def _find_axis(leaf: Any, samples: int) -> int | None:
    shape = tuple(leaf.shape) if isinstance(leaf, Tensor) else (samples,)
    return shape.index(samples) if samples in shape else None


def _as_rows(leaf: Any, axis: int | None, samples: int) -> Any:
    if not isinstance(leaf, Tensor):
        return leaf
    if axis is None:
        return leaf.detach() if leaf.numel() == 1 else None
    return leaf.detach().movedim(axis, 0) if leaf.shape[axis : axis + 1] == (samples,) else None
