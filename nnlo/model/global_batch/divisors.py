"""Finds the divisor of a loss that is torch's mean cross entropy: the number of its labels, or their class weights.

The parts of a batch give its gradient if each counts by that divisor. torch keeps it for the backward pass, so
`read_divisor` takes it from the graph of the loss. Where there is no graph to read, as in validation and in compiled
code, a `DivisorRecorder` computes it from the arguments of the cross entropy.

The loss may be scaled, and have further terms. Several cross entropies count by the sum of their divisors. That is
exact if the divisors keep their ratio from part to part, and for the mean of one equally long term for each sample.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from nnlo.model.global_batch.backflow import is_gather, walk_graph
from nnlo.torch_compat import has_nll_weights, is_in_func_transform, is_mean_nll, read_nll_divisor, saved_argument

#: The autograd nodes of a cross entropy with class numbers, and those by which programs add up the terms of a loss.
_CROSS_ENTROPIES = ("NllLossBackward", "NllLoss2DBackward")
_ARITHMETIC = ("Add", "Sub", "Mul", "Div", "Sum", "Mean", "NanToNum", "Where")
_COPIES = ("Stack", "Cat", "ToCopy", "Clone", "View", "Squeeze", "Unsqueeze")
_LOSS_NODES = (*_CROSS_ENTROPIES, *(f"{name}Backward" for name in (*_ARITHMETIC, *_COPIES)))


class Divisor(NamedTuple):
    """What a cross entropy is the mean over.

    Attributes:
        weight: The sum of the class weights of the labels that are not ignored.
        labels: The number of these labels.
        is_common: False for cross entropies that count all their labels, and have unequally many. Such a loss has a
            term for each sample, or a term over other rows than the batch's, and is a mean over samples if anything.
    """

    weight: float
    labels: float
    is_common: bool = True

    @property
    def part_weight(self) -> float:
        """What a worker of a custom loop tells the others: `weight`, or NaN if all have to count by their samples."""
        return self.weight if self.is_common else math.nan


def read_divisor(loss: Tensor) -> Divisor | None:
    """Return the divisor of `loss`, before its backward pass; None if it has no cross entropy of this rank's rows.

    If there is one, this waits for the device.
    """
    nodes = _list_cross_entropies(loss)
    divisor = _add_up([read_nll_divisor(node) for node in nodes])
    if divisor is None or len(nodes) == 1 or any(map(has_nll_weights, nodes)):
        return divisor
    sizes = [saved_argument(node, "target").numel() for node in nodes]
    return divisor._replace(is_common=len(set(sizes)) == 1 or sum(sizes) != divisor.labels)


def has_divisor(loss: Tensor) -> bool:
    """Whether `read_divisor` finds a cross entropy in `loss`."""
    return bool(_list_cross_entropies(loss))


def has_class_weights(loss: Tensor) -> bool:
    """Whether such a cross entropy has class weights."""
    return any(map(has_nll_weights, _list_cross_entropies(loss)))


def _list_cross_entropies(loss: Tensor) -> list[Any]:
    nodes = walk_graph([loss.grad_fn], lambda node: not node.name().startswith(_LOSS_NODES))
    means = (node for node in nodes if node.name().startswith(_CROSS_ENTROPIES) and is_mean_nll(node))
    return list(filter(_reads_own_rows, means))


def _reads_own_rows(node: Any) -> bool:
    """False for the cross entropy of gathered outputs, which is the same on all workers."""
    return any(hasattr(earlier, "variable") for earlier in walk_graph([node], is_gather))


def _add_up(terms: Sequence[tuple[Tensor, Tensor]]) -> Divisor | None:
    if not terms:
        return None
    first = terms[0][0]
    numbers = [number for term in terms for number in term]
    if not first.is_cpu:  # one wait for all
        numbers = list(torch.stack([number.to(first.device) for number in numbers]).cpu())
    values = [number.item() for number in numbers]
    divisor = Divisor(sum(values[::2]), sum(values[1::2]))
    return divisor if 0 <= divisor.weight < math.inf else None


class DivisorRecorder(TorchFunctionMode):
    """Finds the divisor of the cross entropies that are computed within this context. `torch.compile` can trace it."""

    def __init__(self) -> None:
        super().__init__()
        self._terms: list[tuple[Tensor, Tensor]] = []
        self._trains = torch.is_grad_enabled()

    def read(self) -> Divisor | None:
        """As `read_divisor`."""
        return _add_up(self._terms)

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if (func is F.cross_entropy or func is F.nll_loss) and self._may_be_loss(result):
            self._record(*args, **(kwargs or {}))
        return result

    def _may_be_loss(self, result: Tensor) -> bool:
        return result.requires_grad if self._trains else not is_in_func_transform(result)

    def _record(
        self,
        input: Tensor,
        target: Tensor,
        weight: Tensor | None = None,
        size_average: bool | None = None,
        ignore_index: int = -100,
        reduce: bool | None = None,
        reduction: str = "mean",
        label_smoothing: float = 0.0,
    ) -> None:
        """Takes the arguments of `F.cross_entropy`."""
        if reduction != "mean" or size_average is False or reduce is False or target.is_floating_point():
            return
        is_counted = target != ignore_index
        labels = is_counted.sum()
        total = labels if weight is None else (weight[(target * is_counted).long()] * is_counted).sum()
        self._terms.append((total, labels))
