"""Refuses a loss of `Run.accumulate` whose terms need different weights, since a micro-batch has only one."""

from __future__ import annotations

import math

from nnlo.errors import OptionsError
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form, Term
from nnlo.model.global_batch.terms.pieces import inspect_pieces
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.shares import count_repeats, differ

_OWN_DIVISOR = (
    "run.accumulate(): a term of the loss has a divisor of its own, as a mean over some rows has, and a micro-batch "
    "has one weight for all terms: compute the loss from output, labels = nnlo.gather((output, labels)), or return "
    '"samples" with it to state that weight'
)


class MicroTerms:
    """Compares the divisors in each micro-batch, relative to its weight, with those of the first of that form."""

    def __init__(self) -> None:
        self._ratios: dict[tuple[int, int], float] = {}  # by layout and term
        self._uneven: set[int] = set()  # the layouts with a divisor that has not followed the samples

    def check(self, result: StepResult, samples: int) -> None:
        """Raise OptionsError if the micro-batches do not give the batch's gradient. Call this before `backward`."""
        assert result.loss is not None
        form = read_form(result.loss, samples)
        has_only_its_weight = result.terms is not None and len(form.terms) == 1
        if has_only_its_weight or form.is_blank or form.checkpointed or count_repeats(form):
            return
        weight = samples if result.terms is None else result.terms
        terms = {place: term for place, term in enumerate(form.read_devices().terms) if _has_samples(term, samples)}
        follows_samples, _ = inspect_pieces(Form(samples, form.value, list(terms.values())))
        if not follows_samples:
            self._uneven.add(form.layout)
        for place, term in terms.items():
            ratio = _divide(term, weight)
            first = ratio if math.isnan(ratio) else self._ratios.setdefault((form.layout, place), ratio)
            # While all divisors follow the samples, their ratios may change with the length of a batch's sequences.
            if form.layout in self._uneven and differ([first, ratio]):
                raise OptionsError(_OWN_DIVISOR)


def _has_samples(term: Term, samples: int) -> bool:
    """Whether a term has to count by something. One of the parameters alone is right with any weight."""
    return term.divisor is not None and term.is_count and not term.is_off and nodes.reads_samples(term.node, samples)


def _divide(term: Term, weight: float) -> float:
    """The term's divisor for each unit of the weight; NaN if both are 0."""
    divisor = float(term.divisor or 0.0)
    return divisor / weight if weight else math.inf if divisor > 1 else math.nan
