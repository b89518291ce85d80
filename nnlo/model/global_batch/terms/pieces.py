"""Tells whether all terms of a loss count by samples, so that the parts of a batch need not have the same terms.

A *piece* is a mean over some samples that is multiplied by their share, as for the chunks of a batch or for several
heads. A piece counts by samples too.
"""

from __future__ import annotations

import math
from collections import Counter

from torch import Tensor

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form, Term

#: A share may have been computed in float32.
_TOLERANCE = 1e-6


def inspect_pieces(form: Form) -> tuple[bool, bool]:
    """Return whether all divisors that the host has follow the samples, and whether a term is a piece of a mean."""
    samples = form.samples
    reductions = [piece for term in form.counted for piece in term.pieces]
    if len(reductions) == 1 and not reductions[0].path.constants:  # the usual loss, which has to be quick
        return _spans_samples(reductions[0], samples), False
    shapes = [nodes.list_reduced_axes(term.node)[0] if term.name != nodes.POWER else () for term in reductions]
    totals: Counter[str] = Counter()
    for term, shape in zip(reductions, shapes, strict=True):
        totals[term.name] += math.prod(shape[:1])
    follows, has_piece = True, False
    for term, shape in zip(reductions, shapes, strict=True):
        rows = math.prod(shape[:1])
        wholes = {samples} if totals[term.name] % samples or rows == samples else {samples, totals[term.name]}
        if whole := next((whole for whole in wholes if _is_share(term, rows, whole)), 0):
            has_piece |= 0 < rows < whole
            follows &= isinstance(term.divisor, Tensor) or not rows or _is_multiple(term.own_divisor, rows)
        elif _spans_samples(term, samples):
            is_sum_of_chunk = term.count is not None and not (term.is_tensor or term.masks)
            has_piece |= is_sum_of_chunk and rows < (term.divisor or 0) != math.prod(shape)
        else:
            follows = False
    return follows, has_piece


def _is_share(term: Term, rows: int, whole: int) -> bool:
    return term.count is None and any(
        math.isclose(constant * whole, rows, rel_tol=_TOLERANCE) for constant in term.path.constants
    )


def _spans_samples(term: Term, samples: int) -> bool:
    return isinstance(term.divisor, Tensor) or _is_multiple(term.divisor or 0.0, samples)


def _is_multiple(divisor: float, rows: int) -> bool:
    return divisor > 0 and divisor % rows < 1e-3
