"""Reads the form of a loss from its autograd graph: which terms it adds, and what each of them is divided by.

The walk goes from the loss through sums, stacks, casts, and products and quotients with constants or learned weights.
Each node at which it ends is a term. Below a mean or a sum, the walk goes on for further divisors, as in
`x.mean(0).mean()`. No value is read from a device.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from nnlo.model.global_batch.backflow import is_gather
from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.nodes import list_operands, may_be_of_weights
from nnlo.tensors.placement import sum_dtype
from nnlo.torch_compat import read_output_shape, saved_argument, was_python_number

#: A float, or a tensor without axes on a device.
Number: TypeAlias = Any
#: The factor of a term that nothing multiplies, which is told from a factor that happens to be 1.
_ONE = 1.0
_NUMBERS = ("divisor", "factor", "count")
_MOST_DEPTH = 12
_MOST_BRANCHES = 4
#: A tensor of more elements is no stack of terms or of their weights.
_MOST_TASKS = 64


class Path(NamedTuple):
    """What happens to a term on its way into the loss.

    Attributes:
        divisor: The product of the constants that it is divided by.
        factor: The product of those that it is multiplied by.
        first_divisor: The first of these divisors, which is a bare sum's own; None without one.
        is_tensor: Whether that divisor is a tensor, as `mask.sum()` is and `len(x)` is not.
        averagings: How many of these constants average over the samples, as in `sum(losses) / len(x)`.
        is_listed: Whether it has been stacked, or added to a constant as by Python's `sum`.
    """

    divisor: Number = _ONE
    factor: Number = _ONE
    first_divisor: Number | None = None
    is_tensor: bool = False
    averagings: int = 0
    is_listed: bool = False


@dataclass(slots=True)
class Term:
    """A value that the loss is linear in.

    Attributes:
        node: The autograd node that has computed it.
        output: The number of that node's output.
        divisor: All that its sum is divided by, within it and on its path. With None, it counts by the samples.
        factor: All that its sum is multiplied by.
        is_count: False if it may hide a further mean, so that a divisor which is equal in all parts counts nothing.
        count: For a sum that the user's code divides, that divisor alone; else None.
        masks: The constants by which its elements are multiplied.
        ends: The nodes at which the walk below it has ended.
        dividers: The nodes within it whose backward pass gives NaN if it has no rows.
        columns: The divisors of its columns, if each has its own, as in `x.sum(0) / mask.sum(0)`.
        siblings: The terms that are added to it before any division, as for the chunks of a sequence.
    """

    node: Any
    output: int
    name: str
    path: Path
    divisor: Number | None = None
    factor: Number = 1.0
    is_count: bool = True
    count: Number | None = None
    masks: list[Tensor] = field(default_factory=list)
    ends: list[Any] = field(default_factory=list)
    dividers: list[Any] = field(default_factory=list)
    columns: Tensor | None = None
    siblings: list[Term] = field(default_factory=list)

    @property
    def pieces(self) -> list[Term]:
        """The term and its siblings."""
        return [self, *self.siblings]

    @property
    def is_off(self) -> bool:
        """Whether its factor is known to be 0."""
        return type(self.factor) is float and not self.factor

    @property
    def counts_rows(self) -> bool:
        """Whether its form shows that its divisor counts labels or selected rows, even if these are all samples."""
        if self.count is not None:
            return self.path.is_tensor
        return self.name in nodes.CROSS_ENTROPIES or nodes.has_masked_rows(self.node)


class FormKeys(NamedTuple):
    """What tells one form from another, in plain values.

    Attributes:
        outline: A number for its kinds of terms. It is also equal for two losses that have a term for each sample.
        signature: As `Form.signature`, which may depend on how the model is run, as by `torch.compile`.
        is_hidden: Whether some term hides its operations, as compiled code does.
    """

    outline: int
    signature: int
    is_hidden: bool


@dataclass(slots=True)
class Form:
    """The terms of the loss of a part.

    Attributes:
        terms: The terms, without their siblings.
        weighers: Each node that applies learned weights to terms, with the number of that operand.
        has_factors: Whether any term is multiplied by a number.
        hooks: The hooks that `weigh_terms` has added to the graph.
    """

    samples: int
    terms: list[Term] = field(default_factory=list)
    weighers: list[tuple[Any, int]] = field(default_factory=list)
    has_factors: bool = False
    hooks: list[RemovableHandle] = field(default_factory=list)

    @property
    def pieces(self) -> list[Term]:
        """The terms with their siblings."""
        return [piece for term in self.terms for piece in term.pieces]

    def read_devices(self) -> Form:
        """Bring the divisors and the factors to the host, for which this waits; returns the form itself."""
        places = [(term, name) for term in self.pieces for name in _NUMBERS if isinstance(getattr(term, name), Tensor)]
        if places:  # with one wait for all
            tensors = [getattr(term, name) for term, name in places]
            dtype = sum_dtype(tensors[0].device)
            values = torch.stack([tensor.to(tensors[0].device, dtype) for tensor in tensors]).tolist()
            for (term, name), value in zip(places, values, strict=True):
                setattr(term, name, value)
        return self

    @property
    def counted(self) -> list[Term]:
        """The terms that have a divisor."""
        return [term for term in self.terms if term.divisor is not None]

    @property
    def is_blank(self) -> bool:
        """Whether the loss has no gradient, as when a step returns `output.sum() * 0` for lack of labels."""
        return all(term.is_off or all(map(_is_empty_sum, term.pieces)) for term in self.terms)

    @property
    def layout(self) -> int:
        """A number that is equal for forms whose terms correspond, one by one."""
        return _digest(tuple((term.name, term.divisor is None) for term in self.terms))

    @property
    def keys(self) -> FormKeys:
        outline = _digest_kinds(tuple((term.name, term.divisor is None) for term in self.terms))
        is_hidden = any(nodes.is_custom(term.name) for term in self.terms)
        return FormKeys(outline, self.signature, is_hidden)

    @property
    def signature(self) -> int:
        """A number that changes with the kinds of terms, and with the operations whose results they reduce."""
        # A trial has nodes of its own for a gather.
        ends = [(one, "" if is_gather(one.ends[0]) else str(one.ends[0].name())) for one in self.terms]
        return _digest_kinds(tuple((one.name, one.divisor is None, end) for one, end in ends))


def _is_empty_sum(term: Term) -> bool:
    return term.divisor is None and term.name in nodes.SUMS and 0 in nodes.list_reduced_axes(term.node)[0]


@lru_cache(maxsize=256)
def _digest(kinds: tuple[Any, ...]) -> int:
    return zlib.crc32(repr(kinds).encode())


@lru_cache(maxsize=256)
def _digest_kinds(kinds: tuple[Any, ...]) -> int:
    return _digest(tuple((kind, min(kinds.count(kind), _MOST_BRANCHES)) for kind in sorted(set(kinds))))


def read_form(loss: Tensor, samples: int, may_gather: bool = False) -> Form:
    """Return the form of the `loss` of a part with so many `samples`, before its backward pass.

    With `may_gather`, a term of gathered rows gets no divisor: it is the same in all parts.
    """
    form = Form(samples)
    pending = [(loss.grad_fn, loss.output_nr, Path())] if loss.grad_fn else []
    seen = set()
    while pending:
        node, output, path = pending.pop()
        if node in seen:
            continue
        seen.add(node)
        name = node.name()
        if step := _pass(node, name, path, form):
            operands, path = step
            pending += [(*operand, path) for operand in reversed(operands)]
            continue
        term = _read_term(Term(node, output, name, path, factor=path.factor), samples)
        form.has_factors |= term.factor is not _ONE
        if term.divisor is None and term.is_off and name in nodes.SUMS:  # as `output.sum() * 0` only touches weights
            continue
        is_sibling = form.terms and _are_siblings(form.terms[-1], term)
        (form.terms[-1].siblings if is_sibling else form.terms).append(term)
    for term in form.counted if may_gather else ():
        if not any(nodes.reads_own_rows(piece.node) for piece in term.pieces):
            for piece in term.pieces:
                piece.divisor = piece.count = None
    return form


def _are_siblings(first: Term, second: Term) -> bool:
    has_same_factor = first.factor is second.factor or (
        type(first.factor) is type(second.factor) is float and first.factor == second.factor
    )
    has_same_divisor = first.count is second.count and (
        first.count is not None or first.divisor is second.divisor is None
    )
    return first.name == second.name and has_same_factor and has_same_divisor


def _pass(node: Any, name: str, path: Path, form: Form) -> tuple[list[tuple[Any, int]], Path] | None:
    """Return the operands of a node that only combines terms, and their path; None if the node is a term itself."""
    if name in nodes.LOSSES:
        return None
    operands = list_operands(node)
    if name in nodes.LINEAR:
        is_list = name in nodes.STACKS or (name in nodes.ADDITIONS and len(operands) < len(node.next_functions))
        return operands, path._replace(is_listed=True) if is_list else path
    if name in nodes.SLICES and _holds_terms(*operands[0]):  # whose other terms may have other factors
        return operands, path._replace(factor=_ONE)
    if name in nodes.MEANS or name in nodes.SUMS:
        if not _holds_terms(*operands[0]):
            return None
        return operands, _divide(path, _count_averaged(node), form.samples) if name in nodes.MEANS else path
    is_product = name in nodes.PRODUCTS
    if not (is_product or name in nodes.QUOTIENTS):
        return None
    if len(operands) == 2:
        weights = [edge for edge in operands[not is_product :] if may_be_of_weights(edge[0])]
        if not weights:
            return None
        place = int(weights[-1] is operands[1])
        form.weighers.append((node, place))
        return [operands[1 - place]], path
    if not is_product and node.next_functions[0][0] is None:
        return None
    constant = _read_constant(node)
    if isinstance(constant, Tensor) and constant.numel() == 1 and not is_product:  # as a count with `keepdim`
        constant = _as_number(constant.reshape(()))
    if isinstance(constant, Tensor) and constant.dim():  # the weights of a stack of terms
        return operands, path
    if not is_product:
        divisor = saved_argument(node, "other")
        is_tensor = isinstance(divisor, Tensor) and not was_python_number(divisor)
        return operands, _divide(path, constant, form.samples, is_tensor)
    is_averaging = type(constant) is float and form.samples > 1 and math.isclose(constant * form.samples, 1)
    return operands, path._replace(factor=_times(path.factor, constant), averagings=path.averagings + is_averaging)


def _divide(path: Path, divisor: Number, samples: int, is_tensor: bool = False) -> Path:
    averagings = path.averagings + (type(divisor) is float and divisor == samples)
    return Path(_times(path.divisor, divisor), path.factor, divisor, is_tensor, averagings, path.is_listed)


def _times(first: Number, second: Number) -> Number:
    return second if first is _ONE else first if second is _ONE else first * second


def _read_constant(node: Any) -> Number:
    """The operand without a gradient of a product or a quotient. It stays a tensor if it has axes."""
    return _as_number(saved_argument(node, "self" if node.next_functions[0][0] is None else "other"))


def _as_number(value: Any) -> Number:
    if not isinstance(value, Tensor):
        return float(value.real)
    if value.dim():
        return value
    # Under a dispatch mode, as in `nnlo check`, `item` fails for what was a Python number.
    number: Any = value.tolist() if value.is_cpu else value
    return float(number.real) if value.is_cpu else number.real


def _count_averaged(node: Any) -> float:
    shape, axes = nodes.list_reduced_axes(node)
    return float(math.prod(shape[axis] for axis in axes) if shape else 1)


def _holds_terms(node: Any, output: int) -> bool:
    """Whether a tensor is made of finished means or sums, as a stack of the losses of several heads is."""
    pending = [(node, output)]
    others: list[Any] = []
    has_term = False
    while pending:
        node, output = pending.pop()
        name = node.name()
        shape = read_output_shape(node, output)
        if math.prod(shape) > _MOST_TASKS or name in nodes.LAYERS or len(others) > _MOST_TASKS:
            return False
        if name in nodes.LINEAR or name in nodes.PRODUCTS or name in nodes.QUOTIENTS:
            pending += list_operands(node)
        elif shape:
            others.append(node)
        else:
            has_term |= name in nodes.MEANS or name in nodes.SUMS or name in nodes.LOSSES
    return has_term and all(map(may_be_of_weights, others))


def _read_term(term: Term, samples: int) -> Term:
    """Fill in what the term's sum is divided and multiplied by."""
    name = term.name
    if not (name in nodes.MEANS or name in nodes.SUMS or name in nodes.LOSSES):
        term.ends.append(term.node)
        # A sum that is divided by a tensor may also be written as `x @ mask` or `x.norm() ** 2`.
        count = term.path.first_divisor
        if term.path.is_tensor and name == nodes.DOT_PRODUCT and len(list_operands(term.node)) == 1:
            mask = saved_argument(term.node, "tensor" if term.node.next_functions[0][0] else "self")
            term.masks.append(mask)
            term.is_count = type(count) is not float or _may_select(mask, count)
        elif not (term.path.is_tensor and nodes.is_sum_of_powers(term.node, name)):
            return term
        term.divisor, term.count = term.path.divisor, count
        return term
    divisor, factor = _descend(term.node, term, samples, 0)
    term.factor = _times(term.factor, factor)
    if divisor is not None:
        term.divisor = _times(term.path.divisor, divisor)
    elif term.path.first_divisor is not None:
        term.divisor = term.path.divisor
    if divisor is None or (name in nodes.SUMS and term.masks and term.path.is_tensor):  # as for a masked mean of means
        term.count = term.path.first_divisor
    if term.count is not None and term.is_count and type(term.count) is float:
        term.is_count = all(_may_select(mask, term.count) for mask in term.masks)
    return term


def _descend(node: Any, term: Term, samples: int, depth: int) -> tuple[Number | None, Number]:
    """Return what the elements that `node` adds up have been divided by, if anything, and multiplied by."""
    name = node.name()
    if name in nodes.LOSSES:
        term.ends.append(node)
        if saved_argument(node, "reduction") != nodes.MEAN_REDUCTION:
            return None, _ONE
        if name in nodes.CROSS_ENTROPIES:
            if saved_argument(node, "weight") is not None:
                term.dividers.append(node)
            return _as_number(saved_argument(node, "total_weight")), _ONE
        shape = read_output_shape(*list_operands(node)[0])
        return float(math.prod(shape if name in nodes.ELEMENT_LOSSES else shape[:-1])), _ONE
    operands = list_operands(node)
    divisor, factor = None, _ONE
    is_passed = name in nodes.LINEAR or name in nodes.SUMS
    if name in nodes.MEANS:
        divisor, is_passed = _count_averaged(node), True
    elif len(operands) == 1 and (name in nodes.PRODUCTS or (name in nodes.QUOTIENTS and node.next_functions[0][0])):
        constant = _read_constant(node)
        is_scalar = type(constant) is float or not constant.dim()
        is_passed = is_scalar or name in nodes.PRODUCTS
        if name in nodes.PRODUCTS and is_scalar:
            factor = constant
        elif name in nodes.PRODUCTS:
            term.masks.append(constant)
        elif is_scalar:
            divisor = constant
            term.dividers.append(node)
        else:
            term.columns = constant if _sums_columns(operands[0][0], samples) else None
    stacks_samples = name in nodes.STACKS and len(node.next_functions) == samples
    if is_passed and depth < _MOST_DEPTH and len(operands) <= _MOST_BRANCHES and not stacks_samples:
        below, inner_factor = _descend_all(operands, term, samples, depth + 1)
        if below is not None:
            divisor = below if divisor is None else _times(divisor, below)
        return divisor, _times(factor, inner_factor)
    term.ends.append(node)
    term.is_count &= not (is_passed or name in nodes.CONTRACTIONS or name in nodes.QUOTIENTS or nodes.is_custom(name))
    return divisor, factor


def _descend_all(operands: list[tuple[Any, int]], term: Term, samples: int, depth: int) -> tuple[Number | None, Number]:
    """As `_descend`, for all operands of a node. If they have different divisors, none is that of the term."""
    first, *others = (_descend(operand, term, samples, depth) for operand, _ in operands)
    if not others:
        return first
    if all(type(divisor) is float and divisor == first[0] for divisor, _ in (first, *others)):
        return first[0], _ONE
    term.is_count &= all(divisor is None for divisor, _ in (first, *others))
    return None, _ONE


def _sums_columns(node: Any, samples: int) -> bool:
    """Whether a node has added up the samples in each column."""
    if node.name() not in nodes.SUMS:
        return False
    shape, axes = nodes.list_reduced_axes(node)
    return 0 in axes and shape[:1] == (samples,) and samples not in read_output_shape(node, 0)


def _may_select(mask: Tensor, count: float) -> bool:
    """Whether `mask` only selects or weights the rows that `count` counts. Weights of 1/N would average them."""
    if not mask.is_floating_point():
        return True
    if not mask.is_cpu:
        return False
    total = float(mask.sum())
    return total == mask.count_nonzero() or math.isclose(total, count, rel_tol=1e-4)
