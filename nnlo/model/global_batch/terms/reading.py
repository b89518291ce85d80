"""Reads the form of a loss from its autograd graph: which terms it adds, and what each of them is divided by.

The walk goes from the loss through sums, stacks, casts, and products and quotients with constants or learned weights.
Each node at which it ends is a term. Below a mean or a sum, the walk goes on for further divisors, as in
`x.mean(0).mean()`.

The user's divisors and factors are read from the device, so that it gives the same conclusions as a CPU. Only the
divisor of a cross entropy stays there. Nothing is read that an activation checkpoint would have to compute again.
"""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import ONE, Form, Number, PathToLoss, Term
from nnlo.model.global_batch.terms.nodes import list_operands, may_be_of_weights
from nnlo.torch_compat import (
    has_nll_weights,
    is_checkpointed,
    read_output_shape,
    saved_argument,
    saved_integer,
    was_python_number,
)

_MOST_DEPTH = 12
_MOST_BRANCHES = 4
#: A tensor of more elements is no stack of terms or of their weights.
_MOST_TASKS = 64
#: What a tensor is made of: of no terms, of terms and weights, or of something else too. The highest holds.
_NO_TERMS, _TERMS, _OTHER = range(3)


def read_form(loss: Tensor, samples: int, may_gather: bool = False, scale: Tensor | None = None) -> Form:
    """Return the form of the `loss` of a part with so many `samples`, before its backward pass.

    With `may_gather`, a term of gathered rows gets no divisor: it is the same in all parts. So is the `scale` of a
    GradScaler, which is not read.
    """
    form = _FormReader(Form(samples, loss.detach()), scale).read(loss)
    for term in form.counted if may_gather else ():
        if not any(nodes.reads_own_rows(piece.node) for piece in term.pieces):
            for piece in term.pieces:
                piece.divisor = piece.count = piece.inner_count = None
    return form


class _FormReader:
    """Fills in one form. It visits each node once above the terms, and once below each term."""

    def __init__(self, form: Form, scale: Tensor | None) -> None:
        self._form = form
        self._scale = scale
        self._contents: dict[tuple[Any, int], int] = {}
        self._descents: dict[Any, tuple[Number | None, float]] = {}

    def read(self, loss: Tensor) -> Form:
        form = self._form
        pending = [(loss.grad_fn, loss.output_nr, PathToLoss())] if loss.grad_fn else []
        seen = set()
        while pending:
            node, output, path = pending.pop()
            if node in seen:
                continue
            seen.add(node)
            name = node.name()
            if step := self._pass(node, name, path):
                operands, path = step
                pending += [(*operand, path) for operand in reversed(operands)]
                continue
            term = self._read_term(Term(node, output, name, path, factor=path.factor))
            form.has_factors |= term.factor is not ONE
            if term.divisor is None and term.is_off:  # as `output.sum() * 0` only touches weights
                continue
            is_sibling = form.terms and _are_siblings(form.terms[-1], term)
            (form.terms[-1].siblings if is_sibling else form.terms).append(term)
        return form

    # Above the terms.

    def _pass(self, node: Any, name: str, path: PathToLoss) -> tuple[list[tuple[Any, int]], PathToLoss] | None:
        """Return the operands of a node that only combines terms, and their path; None if it is a term itself."""
        if name in nodes.LOSSES:
            return None
        operands = list_operands(node)
        if name in nodes.LINEAR:
            is_list = name in nodes.STACKS or (name in nodes.ADDITIONS and len(operands) < len(node.next_functions))
            return operands, path._replace(is_listed=True) if is_list else path
        if name in nodes.SLICES and self._holds_terms(operands[0]):  # whose other terms may have other factors
            return operands, path._replace(factor=ONE, constants=())
        if name in nodes.MEANS or name in nodes.SUMS:
            if not self._holds_terms(operands[0]):
                return None
            return operands, self._divide(path, _count_averaged(node)) if name in nodes.MEANS else path
        is_product = name in nodes.PRODUCTS
        if not (is_product or name in nodes.QUOTIENTS):
            return None
        if len(operands) == 2:
            weights = [edge for edge in operands[not is_product :] if may_be_of_weights(edge[0])]
            if not weights:
                return None
            place = int(weights[-1] is operands[1])
            self._form.weighers.append((node, place))
            self._form.hides_factor |= is_checkpointed(node, "other")
            return [operands[1 - place]], path
        if not is_product and node.next_functions[0][0] is None:
            return None
        return operands, self._apply_constant(node, is_product, path)

    def _apply_constant(self, node: Any, is_product: bool, path: PathToLoss) -> PathToLoss:
        saved = saved_argument(node, nodes.name_constant(node))
        if saved is None:
            self._form.hides_factor |= is_product
            self._form.hides_divisor |= not is_product
            return path
        if saved is self._scale:
            return path
        is_count = isinstance(saved, Tensor) and saved.numel() == 1 and not is_product  # which `keepdim` may have kept
        constant = _read_number(saved.reshape(()) if is_count and saved.dim() else saved)
        if constant is None:  # the weights of a stack of terms
            return path
        if not is_product:
            return self._divide(path, constant, saved if _is_tensor(saved) else None)
        samples = self._form.samples
        averagings = path.averagings + (samples > 1 and math.isclose(constant * samples, 1))
        constants = (*path.constants[-_MOST_BRANCHES:], constant)
        return path._replace(factor=_times(path.factor, constant), averagings=averagings, constants=constants)

    def _divide(self, path: PathToLoss, divisor: float, tensor: Tensor | None = None) -> PathToLoss:
        averagings = path.averagings + (divisor == self._form.samples)
        total = _times(path.divisor, divisor)
        return PathToLoss(total, path.factor, divisor, tensor, averagings, path.is_listed, path.constants)

    def _holds_terms(self, start: tuple[Any, int]) -> bool:
        """Whether a tensor is made of finished means or sums, as a stack of the losses of several heads is."""
        contents = self._contents
        trail = [start]  # each of these is made of the next
        while trail:
            node, output = edge = trail[-1]
            name = node.name()
            shape = read_output_shape(node, output)
            if math.prod(shape) > _MOST_TASKS or name in nodes.LAYERS:
                contents[edge] = _OTHER
            elif name in nodes.LINEAR or name in nodes.PRODUCTS or name in nodes.QUOTIENTS:
                operands = list_operands(node)
                known = max(contents.get(operand, _NO_TERMS) for operand in operands)
                if known != _OTHER and (unknown := next((one for one in operands if one not in contents), None)):
                    trail.append(unknown)
                    continue
                contents[edge] = known
            elif shape:
                contents[edge] = _NO_TERMS if may_be_of_weights(node) else _OTHER
            else:
                is_term = name in nodes.MEANS or name in nodes.SUMS or name in nodes.LOSSES
                contents[edge] = _TERMS if is_term else _NO_TERMS
            trail.pop()
        return contents[start] == _TERMS

    # Below a term.

    def _read_term(self, term: Term) -> Term:
        """Fill in what the term's sum is divided and multiplied by."""
        name, path = term.name, term.path
        has_tensor = path.tensor is not None
        # A sum that is divided by a tensor may also be written as `x @ mask` or `x.norm() ** 2`.
        is_sum = name in nodes.SUMS or (has_tensor and name == nodes.DOT_PRODUCT and len(list_operands(term.node)) == 1)
        if not (is_sum or name in nodes.MEANS or name in nodes.LOSSES):
            term.ends.append(term.node)
            if has_tensor and nodes.is_sum_of_powers(term.node, name):
                term.divisor, term.count, term.is_tensor = path.divisor, path.first_divisor, True
            return term
        self._descents = {}
        divisor, factor = self._descend(term.node, term, 0)
        term.factor = _times(term.factor, factor)
        if divisor is not None:
            term.divisor = _times(path.divisor, divisor)
        elif path.first_divisor is not None:
            term.divisor = path.divisor
        if divisor is None or (is_sum and term.masks and has_tensor):  # as for a masked mean of means
            term.count, term.is_tensor = path.first_divisor, has_tensor
        if term.count is not None or not is_sum or divisor != term.inner_count or path.averagings:
            term.inner_count = None
        if term.count is not None and term.is_count and (has_tensor or term.count != self._form.samples):
            term.is_count = all(_may_select(mask, term.count) for mask in term.masks)
        return term

    def _descend(self, node: Any, term: Term, depth: int) -> tuple[Number | None, float]:
        """Return what the elements that `node` adds up have been divided by, if anything, and multiplied by."""
        name = node.name()
        if name in nodes.LOSSES:
            term.ends.append(node)
            return _read_loss_divisor(node, name, term), ONE
        operands = list_operands(node)
        divisor, factor = None, ONE
        is_passed = name in nodes.LINEAR or name in nodes.SUMS
        is_product = name in nodes.PRODUCTS or (name == nodes.DOT_PRODUCT and not depth)
        if name in nodes.MEANS:
            divisor, is_passed = _count_averaged(node), True
        elif len(operands) == 1 and is_product:
            factor, is_passed = _read_factor(node, term), True
        elif len(operands) == 1 and name in nodes.QUOTIENTS and node.next_functions[0][0]:
            divisor = self._read_inner_divisor(node, term)
            is_passed = divisor is not None
        stacks_samples = name in nodes.STACKS and len(node.next_functions) == self._form.samples
        if is_passed and depth < _MOST_DEPTH and len(operands) <= _MOST_BRANCHES and not stacks_samples:
            below, inner_factor = self._descend_all(operands, term, depth + 1)
            if below is not None:
                divisor = below if divisor is None else _times(divisor, below)
            return divisor, _times(factor, inner_factor)
        term.ends.append(node)
        may_hide_mean = is_passed or name in nodes.CONTRACTIONS or name in nodes.QUOTIENTS or nodes.is_custom(name)
        term.is_count &= not may_hide_mean
        return divisor, factor

    def _descend_all(self, operands: list[tuple[Any, int]], term: Term, depth: int) -> tuple[Number | None, float]:
        """As `_descend`, for all operands of a node. If they have different divisors, the term takes none of them."""
        for operand, _ in operands:
            if operand not in self._descents:
                self._descents[operand] = self._descend(operand, term, depth)
        found = [self._descents[operand] for operand, _ in operands]
        if len(found) == 1:
            return found[0]
        divisors = [None if divisor is None else float(divisor) for divisor, _ in found]
        if None not in divisors and len(set(divisors)) == 1:
            return divisors[0], ONE
        term.is_count &= all(divisor is None for divisor in divisors)
        return None, ONE

    def _read_inner_divisor(self, node: Any, term: Term) -> float | None:
        saved = saved_argument(node, "other")
        if saved is None:
            self._form.hides_divisor = True
            return None
        divisor = _read_number(saved)
        if divisor is None:
            term.columns = saved if _sums_columns(list_operands(node)[0][0], self._form.samples) else None
        else:
            term.dividers.append(node)
            term.inner_count, term.is_tensor = divisor, _is_tensor(saved)
        return divisor


def _are_siblings(first: Term, second: Term) -> bool:
    """Equal divisors may be chance, so they have to come from one division, or from one tensor."""
    if first.name != second.name or first.factor != second.factor:
        return False
    if first.count is None or second.count is None:
        return first.divisor is second.divisor is None
    has_same_tensor = first.path.tensor is not None and first.path.tensor is second.path.tensor
    return first.count is second.count or (has_same_tensor and first.divisor == second.divisor)


def _read_loss_divisor(node: Any, name: str, term: Term) -> Number | None:
    if saved_integer(node, "reduction") != nodes.MEAN_REDUCTION:
        return None
    if name not in nodes.CROSS_ENTROPIES:
        shape = read_output_shape(*list_operands(node)[0])
        return float(math.prod(shape if name in nodes.ELEMENT_LOSSES else shape[:-1]))
    if has_nll_weights(node):
        term.dividers.append(node)
    total = saved_argument(node, "total_weight")
    term.is_checkpointed |= total is None
    return 1.0 if total is None else _read_number(total) if total.is_cpu else total


def _read_factor(node: Any, term: Term) -> float:
    """Return the number by which a product multiplies all elements, or note its mask."""
    saved = saved_argument(node, nodes.name_constant(node))
    factor = None if saved is None else _read_number(saved)
    if factor is None:
        term.masks.append(saved)
    return ONE if factor is None else factor


def _times(first: Number, second: Number) -> Number:
    return second if first is ONE else first if second is ONE else first * second


def _is_tensor(saved: Any) -> bool:
    return isinstance(saved, Tensor) and not was_python_number(saved)


def _read_number(saved: Any) -> float | None:
    """None for a tensor with axes."""
    if not isinstance(saved, Tensor):
        return float(saved.real)
    # Under a dispatch mode, as in `nnlo check`, `item` fails for what was a Python number.
    number: Any = None if saved.dim() else saved.tolist()
    return None if number is None else float(number.real)


def _count_averaged(node: Any) -> float:
    shape, axes = nodes.list_reduced_axes(node)
    return float(math.prod(shape[axis] for axis in axes) if shape else 1)


def _sums_columns(node: Any, samples: int) -> bool:
    """Whether a node has added up the samples in each column."""
    if node.name() not in nodes.SUMS:
        return False
    shape, axes = nodes.list_reduced_axes(node)
    return 0 in axes and shape[:1] == (samples,) and samples not in read_output_shape(node, 0)


def _may_select(mask: Tensor | None, count: float) -> bool:
    """Whether `mask` only selects or weights the rows that `count` counts. Weights of 1/N would average them."""
    if mask is None or not mask.is_floating_point():
        return mask is not None
    total = float(mask.sum())
    return total == mask.count_nonzero() or math.isclose(total, count, rel_tol=1e-4)
