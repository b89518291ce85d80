"""The form of a loss: which terms it adds, and what each of them is divided by. `reading.py` finds it."""

from __future__ import annotations

import math
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from nnlo.model.global_batch.backflow import is_gather
from nnlo.model.global_batch.terms import nodes
from nnlo.tensors.placement import sum_dtype
from nnlo.torch_compat import (
    read_nll_divisor,
)

#: A float, or the divisor of a cross entropy: a tensor, if it lies on a device.
Number: TypeAlias = Any
#: The factor of a term that nothing multiplies. Its identity tells it from a factor that happens to be 1.
ONE = 1.0
#: A signature counts the terms of one kind only up to this number.
_MOST_ALIKE = 4


class PathToLoss(NamedTuple):
    """What happens to a term on its way into the loss.

    Attributes:
        divisor: The product of the constants that the term is divided by.
        factor: The product of the constants that the term is multiplied by.
        first_divisor: The first constant that divides it, which turns a bare sum into a mean; None if there is none.
        tensor: The first divisor if it is a tensor, as `mask.sum()` is and `len(x)` is not.
        averagings: How many of the constants average over the samples, as in `sum(losses) / len(x)`.
        is_listed: Whether it has been stacked, or added to a constant as by Python's `sum`.
        constants: The last few factors, one by one.
    """

    divisor: float = ONE
    factor: float = ONE
    first_divisor: float | None = None
    tensor: Tensor | None = None
    averagings: int = 0
    is_listed: bool = False
    constants: tuple[float, ...] = ()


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
        inner_count: For a sum whose elements the user's code divides, that divisor; else None.
        is_tensor: Whether the `count` or the `inner_count` is a tensor in the user's code.
        is_checkpointed: Whether its `divisor` lacks the cross entropy's divisor, which lies within a checkpoint.
        masks: The constants by which its elements are multiplied; None for a constant within a checkpoint.
        ends: The nodes at which the walk below it has ended.
        dividers: The nodes within it whose backward pass gives NaN if it has no rows.
        columns: The divisors of its columns, if each has its own, as in `x.sum(0) / mask.sum(0)`.
        siblings: The terms that are added to it before any division, as for the chunks of a sequence.
    """

    node: Any
    output: int
    name: str
    path: PathToLoss
    divisor: Number | None = None
    factor: float = 1.0
    is_count: bool = True
    count: float | None = None
    inner_count: float | None = None
    is_tensor: bool = False
    is_checkpointed: bool = False
    masks: list[Tensor | None] = field(default_factory=list)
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
        """Whether its factor is 0."""
        return not self.factor

    @property
    def any_count(self) -> float | None:
        """Its `count` or its `inner_count`."""
        return self.inner_count if self.count is None else self.count

    @property
    def own_divisor(self) -> float:
        """The term's divisor, without the constants that divide it on its path."""
        return float(self.divisor or 0.0) / (self.path.divisor or math.inf)

    @property
    def counts_rows(self) -> bool:
        """Whether its form shows that its divisor counts labels or selected rows, even if these are all samples."""
        if self.count is not None:
            return self.is_tensor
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
        value: The loss, without its graph.
        terms: The terms, without their siblings.
        weighers: Each node that applies learned weights to terms, with the number of that operand.
        has_factors: Whether any term is multiplied by a number.
        hides_divisor: Whether a checkpoint holds a divisor that does not belong to a cross entropy.
        hides_factor: Whether a checkpoint holds a factor, so that the shares cannot be found without running it.
        hooks: The hooks that `weigh_terms` has added to the graph.
    """

    samples: int
    value: Tensor
    terms: list[Term] = field(default_factory=list)
    weighers: list[tuple[Any, int]] = field(default_factory=list)
    has_factors: bool = False
    hides_divisor: bool = False
    hides_factor: bool = False
    hooks: list[RemovableHandle] = field(default_factory=list)

    @property
    def pieces(self) -> list[Term]:
        """The terms with their siblings."""
        return [piece for term in self.terms for piece in term.pieces]

    def read_devices(self) -> Form:
        """Bring the divisors to the host, for which this waits; returns the form itself."""
        if terms := [term for term in self.pieces if isinstance(term.divisor, Tensor)]:  # with one wait for all
            tensors: list[Any] = [term.divisor for term in terms]
            dtype = sum_dtype(tensors[0].device)
            values = torch.stack([tensor.to(tensors[0].device, dtype) for tensor in tensors]).tolist()
            for term, value in zip(terms, values, strict=True):
                term.divisor = value
        return self

    @property
    def checkpointed(self) -> list[Term]:
        """The terms that lack their divisor, since it belongs to a cross entropy within a checkpoint."""
        return [term for term in self.pieces if term.is_checkpointed and term.divisor is not None]

    def run_checkpoint(self, times: int) -> None:
        """Read the divisor of the only `checkpointed` term. That takes the memory of one output, and spares a refusal.

        A selective checkpoint runs only once, so it fails with two `times`. The loss then has no backward pass.
        """
        if len(terms := self.checkpointed) == 1 and terms[0].name in nodes.CROSS_ENTROPIES:
            with suppress(RuntimeError):
                divisors = [float(read_nll_divisor(terms[0].node)[0]) for _ in range(times)]
                terms[0].divisor, terms[0].is_checkpointed = terms[0].path.divisor * divisors[0], False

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
        outline = _digest_kinds(tuple((term.name, term.divisor is None, term.is_off) for term in self.terms))
        is_hidden = any(nodes.is_custom(term.name) for term in self.terms)
        return FormKeys(outline, self.signature, is_hidden)

    @property
    def signature(self) -> int:
        """A number that changes with the kinds of terms, the operations whose results they reduce, and `is_off`."""
        # A trial has nodes of its own for a gather.
        ends = [(one, "" if is_gather(one.ends[0]) else str(one.ends[0].name())) for one in self.terms]
        return _digest_kinds(tuple((one.name, one.divisor is None, one.is_off, end) for one, end in ends))


def _is_empty_sum(term: Term) -> bool:
    return term.divisor is None and term.name in nodes.SUMS and 0 in nodes.list_reduced_axes(term.node)[0]


@lru_cache(maxsize=256)
def _digest(kinds: tuple[Any, ...]) -> int:
    return zlib.crc32(repr(kinds).encode())


@lru_cache(maxsize=256)
def _digest_kinds(kinds: tuple[Any, ...]) -> int:
    return _digest(tuple((kind, min(kinds.count(kind), _MOST_ALIKE)) for kind in sorted(set(kinds))))
