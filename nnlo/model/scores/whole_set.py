"""Makes a metric of a whole data set from a function."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from nnlo.model.labels import Tensors, first_tensor, with_output_first


class WholeSetMetric:
    """Calls `function(output, labels)` once for each validation, with all samples, as tensors on the CPU.

    A function that is not a mean over samples, such as a correlation, needs this class: its mean over batches depends
    on their size. Of several outputs, the function gets the first. The samples must have one shape, and are kept in
    memory.

    Args:
        function: Returns one number.
        higher_is_better: Tells stopping rules, searches and reports the direction; by default the function's attribute.
    """

    def __init__(self, function: Callable[[Tensor, Tensor], Any], higher_is_better: bool | None = None) -> None:
        self.function = function
        if higher_is_better is None:
            higher_is_better = getattr(function, "higher_is_better", None)
        self.higher_is_better = higher_is_better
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
        return with_output_first(self.function)(torch.cat(self._outputs), torch.cat(self._labels))


def depends_on_batches(function: Callable[..., Any], output: Any, labels: Any) -> bool:
    """Whether a small batch shows that a function of (output, labels) is no mean over the samples."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"):  # a function may need whole batches
        halves = zip(output.detach().chunk(2), labels.chunk(2), strict=True)
        mean = sum(float(function(*half)) * len(half[1]) for half in halves) / len(labels)
        return not math.isclose(mean, float(function(output.detach(), labels)), rel_tol=1e-2, abs_tol=1e-6)
    return False
