"""Makes a metric of a whole data set from a function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from nnlo.model.batch_step import IGNORED_LABEL
from nnlo.model.labels import Tensors, first_tensor, with_output_first


class WholeSetMetric:
    """Calls `function(output, labels)` once for each validation, with all samples, as tensors on the CPU.

    Unlike a plain function in `metrics=`, the function is never called with a batch, not in training either, and
    all samples are kept in memory, however large they are. Of several outputs, the function gets the first.

    Batches of unequal length are padded at the end: the outputs with 0, and the labels with the ignored label, which
    the function has to leave out.

    Args:
        function: Returns one number.
        higher_is_better: Tells stopping rules, searches and reports the direction; by default the function's attribute.
        ignore_label: The padding of the labels; by default the `ignore_index` of the loss's cross entropy, or -100.
    """

    #: Set here too, since a subclass may not call `__init__`.
    _padding_label: int | None = None

    def __init__(
        self,
        function: Callable[[Tensor, Tensor], Any],
        higher_is_better: bool | None = None,
        ignore_label: int | None = None,
    ) -> None:
        self.function = function
        if higher_is_better is None:
            higher_is_better = getattr(function, "higher_is_better", None)
        self.higher_is_better = higher_is_better
        self._padding_label = ignore_label
        self.reset()

    def reset(self) -> None:
        """Forget all batches."""
        self._outputs: list[Tensor] = []
        self._labels: list[Tensor] = []

    def update(self, output: Tensors, labels: Tensors) -> None:
        """Keep a copy of a batch, since a model may reuse the memory of its output."""
        values = first_tensor(output).detach().to("cpu", copy=True)
        self._outputs.append(values if values.dim() else values[None])  # a model may squeeze a batch of one
        self._labels.append(first_tensor(labels).to("cpu", copy=True))

    def compute(self) -> Any:
        """The function's value for all batches since `reset`."""
        padding = IGNORED_LABEL if self._padding_label is None else self._padding_label
        return with_output_first(self.function)(join_padded(self._outputs, 0), join_padded(self._labels, padding))


def set_default_padding(metric: WholeSetMetric, label: int) -> None:
    """Let the metric pad its labels with `label`, unless it was given an `ignore_label`."""
    if metric._padding_label is None:
        metric._padding_label = label


class UnpaddedMetric(WholeSetMetric):
    """For a function that would count the padding, as those of scikit-learn for regression do."""

    def compute(self) -> Any:
        return self.function(torch.cat(self._outputs), torch.cat(self._labels))


def join_padded(batches: list[Tensor], padding: float) -> Tensor:
    """The batches as one tensor, in which each further axis has its largest size."""
    shapes = {batch.shape[1:] for batch in batches}
    if len(shapes) < 2 or len(set(map(len, shapes))) > 1:
        return torch.cat(batches)
    dtype = batches[0].dtype if batches[0].is_signed() or not padding else torch.int64
    sizes = map(max, zip(*shapes, strict=True))
    joined = torch.full((sum(map(len, batches)), *sizes), padding, dtype=dtype, device=batches[0].device)
    for rows, batch in zip(torch.split(joined, list(map(len, batches))), batches, strict=True):
        rows[tuple(map(slice, batch.shape))] = batch
    return joined
