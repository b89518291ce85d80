"""Finds out what a small count stands for, by which a sum is divided.

`clamp(min=1)` or an epsilon hides that a part has nothing to count. If the sum has no rows either, the part adds
nothing to the term. If it has rows that the count leaves out, as a detector's loss has its negatives, the part does not
show what it adds to the batch's count, and the step is in doubt. All of this may wait for the device.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from torch import Tensor

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form, Term
from nnlo.torch_compat import read_output_shape, saved_argument, saved_integer

#: A count below this is an epsilon.
_EPSILON = 1e-3
_MOST_DEPTH = 12


class Suspicion(IntEnum):
    """What speaks for a count of the batch, and against a constant, in a sum that has rows beyond a small divisor."""

    NONE = 0  # the divisor is above 1, or counts all rows of the sum
    IF_UNEQUAL = 1  # nothing, unless the parts have different divisors
    IF_MEAN = 2  # the divisor is 1 or an epsilon, and no other mean is left that the loss could be
    COUNT = 3  # it is such a number, and is a tensor or has varied


@dataclass(slots=True)
class CountHistory:
    """What the steps so far have shown of the count of one term.

    Attributes:
        has_varied: Whether it has been different whole numbers, other than the samples, and so is no constant.
        has_other_weights: Whether the sum has had weights that it does not add up.
    """

    has_varied: bool = False
    has_other_weights: bool = False
    _first: tuple[float, int] | None = None

    def note(self, term: Term, samples: int) -> None:
        count = term.any_count
        if count is not None:
            first, first_samples = self._first = self._first or (count, samples)
            is_length = (first, count) == (first_samples, samples)
            self.has_varied |= count != first and count.is_integer() and first.is_integer() and not is_length
            self.has_other_weights |= not term.is_count


def inspect_count(form: Form, term: Term, history: CountHistory) -> tuple[bool, Suspicion]:
    """Return whether a term's sum has any rows, and the suspicion against its count."""
    count, samples = term.any_count, form.samples
    if count is None or count > 1:
        return True, Suspicion.NONE
    with_rows = [piece for piece in term.pieces if not is_masked_out(piece.node)]
    if not with_rows:
        return False, Suspicion.NONE
    if all(_counts_all_rows(piece.node, count, samples, history) for piece in with_rows):
        return True, Suspicion.NONE
    is_of_batch = term.is_tensor or history.has_varied
    if count == samples and samples and not is_of_batch:
        return True, Suspicion.IF_UNEQUAL
    if all(_is_zero(form, piece) for piece in with_rows):
        return False, Suspicion.NONE
    is_floor = (count == 1 or abs(count) < _EPSILON) and not (term.path.averagings and samples > 1)
    if is_floor and (is_of_batch or term.is_count) and nodes.reads_samples(term.node, samples):
        return True, Suspicion.COUNT if is_of_batch else Suspicion.IF_MEAN
    return True, Suspicion.IF_UNEQUAL


def is_masked_out(start: Any) -> bool:
    """Whether no gradient flows through a node, since every way from it has an empty tensor or a mask of zeros."""
    pending = [(start, 0, 0)]
    seen = set()
    while pending:
        node, output, depth = pending.pop()
        if (node, output) in seen or 0 in read_output_shape(node, output):
            continue
        seen.add((node, output))
        mask = read_mask(node)
        if mask is not None and not mask.any():
            continue
        name = node.name()
        operands = nodes.list_operands(node)
        if not operands or depth > _MOST_DEPTH or name in nodes.LAYERS or nodes.is_custom(name):
            return False
        pending += [(*operand, depth + 1) for operand in operands]
    return True


def _is_zero(form: Form, piece: Term) -> bool:
    """For a mask that no node shows. Without rows, a sum is 0, and its quotient may be NaN."""
    value = nodes.recompute(piece.node)
    if value is None and len(form.terms) == 1:
        value = form.value
    return value is not None and not value.nan_to_num().any()


def _counts_all_rows(node: Any, count: float, samples: int, history: CountHistory) -> bool:
    """Whether a mask or a selection shows that a sum has no more rows than `count`."""
    rows = nodes.list_reduced_axes(node)[0][:1] if node.name() != nodes.POWER else ()
    if count == 1 and rows == (1,) and samples > 1:
        return True
    for mask in map(read_mask, nodes.list_last_nodes(node)):
        if mask is None or mask.shape[:1] not in (rows, (samples,)) or not mask.dim():
            continue
        if 0 < abs(count) < 1 and mask.is_floating_point() and (mask * (1 - mask)).any():  # a sum of small weights
            return True
        may_be_chance = count == 1 and history.has_other_weights and mask.count_nonzero() > 1
        if abs(count) >= _EPSILON and not may_be_chance and math.isclose(mask.sum().item(), count, rel_tol=_EPSILON):
            return True
        if count == 1 and len(mask) > 1 and mask.reshape(len(mask), -1).any(1).sum() == 1:
            return True
    return False


def read_mask(node: Any) -> Tensor | None:
    """The constant by which a node selects or weights the elements that have a gradient, if it has one."""
    name = node.name()
    has_gradients = [operand is not None for operand, _ in node.next_functions]
    mask = None
    if name == "WhereBackward0" and not all(has_gradients):
        mask = saved_argument(node, "condition")
        mask = mask if mask is None or has_gradients[0] else ~mask
    elif name == "MaskedFillBackward0" and (filled := saved_argument(node, "mask")) is not None:
        mask = ~filled
    elif name in nodes.CROSS_ENTROPIES and (labels := saved_argument(node, "target")) is not None:
        mask = labels != saved_integer(node, "ignore_index")
    elif name in nodes.ELEMENT_LOSSES:
        mask = saved_argument(node, "weight")
    elif name == "MaskedSelectBackward0":
        mask = saved_argument(node, "mask")
    elif name == "IndexBackward0":
        mask = nodes.read_index_mask(node)
    elif (name in nodes.PRODUCTS or name == nodes.DOT_PRODUCT) and sum(has_gradients) == 1:
        mask = saved_argument(node, nodes.name_constant(node))
    return mask if isinstance(mask, Tensor) and not mask.is_complex() else None
