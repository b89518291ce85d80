"""Finds the divisor by which a batch or a micro-batch counts, if several are computed one after another.

Their gradients are added up before all divisors are known, so their terms cannot count apart as in `terms/`. Each
counts by the divisor of its loss's cross entropies, or else by the divisor of the loss's only term. Where there is no
graph to read, as in validation and in compiled code, a `DivisorRecorder` computes the divisor from the arguments of the
cross entropies.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.rows import CountHistory, Suspicion, inspect_count
from nnlo.torch_compat import is_in_func_transform, read_nll_divisor

#: Why the pieces of a batch cannot be weighted, and the cure.
IN_DOUBT = (
    "a sum is divided by a count of at most 1, as by max(1, positives), and has rows that this count leaves out: "
    "compute the loss from output, labels = nnlo.gather((output, labels))"
)
HIDDEN = (
    "an activation checkpoint holds a divisor or a factor of the loss: return a sum from the checkpoint, as with "
    'reduction="sum", and divide and multiply it outside'
)


class Divisor(NamedTuple):
    """What a loss is the mean over: the sum of the class weights of the labels that count, and their number.

    If it has a `doubt`, that says why the batches or micro-batches may not give the gradient of their whole.
    """

    weight: float
    labels: float
    doubt: str = ""


def read_divisor(loss: Tensor, reads_any_mean: bool = False) -> Divisor | None:
    """Return the divisor of `loss`, before its backward pass. If there is one, this waits for the device.

    It is None if the loss has no cross entropy of this rank's rows, unless `reads_any_mean` and `is_mean_of_rows`.
    """
    form = read_form(loss, 0, may_gather=True)
    cross_entropies = list_cross_entropies(form)
    if len(form.checkpointed) > 1:  # as in `Form.run_checkpoint`, a single one runs again
        return Divisor(1.0, 1.0, HIDDEN)
    if cross_entropies:
        return _add_up(list(map(read_nll_divisor, cross_entropies)))
    if not (reads_any_mean and is_mean_of_rows(form)):
        return Divisor(1.0, 1.0, HIDDEN) if reads_any_mean and form.hides_divisor else None
    term = form.terms[0]
    has_rows, suspicion = inspect_count(form, term, CountHistory())
    divisor = float(term.divisor or 0.0) * has_rows
    return (
        Divisor(divisor, divisor, IN_DOUBT if suspicion is Suspicion.COUNT else "") if 0 <= divisor < math.inf else None
    )


def list_cross_entropies(form: Form) -> list[Any]:
    """The autograd nodes of the loss's mean cross entropies."""
    return [term.node for term in form.counted if term.name in nodes.CROSS_ENTROPIES and term.count is None]


def is_single_mean(form: Form) -> bool:
    """Whether the loss is one term whose divisor counts its rows, with no factor that could make up for that."""
    if not len(form.terms) == len(form.counted) == 1 or form.has_factors:
        return False
    is_list_of_one = form.samples == 1 and form.terms[0].path.is_listed  # in which other parts have more terms
    return form.terms[0].is_count and not is_list_of_one


def is_mean_of_rows(form: Form) -> bool:
    """Whether the loss is a single mean whose form shows that it is not over all samples."""
    return is_single_mean(form) and form.terms[0].counts_rows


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

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is F.cross_entropy or func is F.nll_loss:
            may_be_loss = result.requires_grad if self._trains else not is_in_func_transform(result)
            if may_be_loss:
                self._record(*args, **(kwargs or {}))
        return result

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
