"""Compares the forms of the losses of a batch's parts, and finds the share of each part in each term.

Each part makes a `LossSummary`, a few numbers. All parts draw the same conclusions from all summaries. The divisor
of a cross entropy on a device is missing there: the parts then add up `make_summands` on their devices instead.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import compress, count
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form, Number
from nnlo.model.global_batch.terms.pieces import inspect_pieces
from nnlo.model.global_batch.terms.rows import CountHistory, Suspicion, inspect_count
from nnlo.tensors.rows import Bytes

#: Ratios and witnesses that differ by less than this are equal but for rounding.
_TOLERANCE = 1e-6
_WITNESS_TOLERANCE = 1e-4
_NUMBERS = 7
#: A part that adds nothing has `ANY_DIGEST`, which suits all digests. `UNUSUAL_DIGEST` always forces a comparison.
ANY_DIGEST = -1.0
UNUSUAL_DIGEST = -2.0


class LossSummary(NamedTuple):
    """What a part tells the others about its loss.

    Attributes:
        samples: The number of its samples; 0 if it does not count.
        weight: What it counts by in the mean of the gradients.
        rows: What its metrics count by.
        layout: `Form.layout`, or -1 if the form `is_blank`.
        repeats: If it seems to average a term for each sample, the number of such terms per sample; else 0.
            Below 1, they count by their divisors if the terms of all parts correspond.
        witness: See `nonlinear.py`; NaN without one.
        columns: A number that is equal in all parts if the divisors of columns grow with the samples; NaN without any.
        needs_samples: Whether it has a term without a divisor that is more than a penalty on parameters may be.
        is_finite: False if the host can see that the loss is not finite, as with a mean over no rows.
        follows_samples: Whether all its terms would be right if the parts counted by their samples.
        has_pieces: 1 if `follows_samples` has held in all steps of its worker; 2 if the worker has also seen a piece.
        hides: 1 if a checkpoint holds a factor of the loss, and 2 if a checkpoint holds a divisor.
        needs_device: Whether some of its divisors still lie on a device.
        numbers: The `list_numbers` of its counted terms, one term after the other; NaN for a number on a device.
    """

    samples: float
    weight: float
    rows: float
    layout: float
    repeats: float = 0.0
    witness: float = math.nan
    columns: float = math.nan
    needs_samples: float = 0.0
    is_finite: float = 1.0
    follows_samples: float = 1.0
    has_pieces: float = 0.0
    hides: float = 0.0
    needs_device: float = 0.0
    numbers: Sequence[float] = ()

    def encode(self) -> Bytes:
        return np.array([*self[:-1], *self.numbers], np.float64).view(np.uint8)

    @classmethod
    def decode(cls, message: Bytes) -> LossSummary:
        numbers = message.view(np.float64).tolist()
        start = len(cls._fields) - 1
        return cls._make([*numbers[:start], numbers[start:]])

    @property
    def divisors(self) -> Sequence[float]:
        return self.numbers[::_NUMBERS]

    @property
    def factors(self) -> Sequence[float]:
        return self.numbers[1::_NUMBERS]

    @property
    def may_count_samples(self) -> list[bool]:
        """For each counted term, whether its divisor may follow the samples, and not the rows that it has."""
        return list(map(any, zip(self.numbers[2::_NUMBERS], self.numbers[3::_NUMBERS], strict=True)))

    @property
    def counts(self) -> Sequence[float]:
        return self.numbers[5::_NUMBERS]

    @property
    def suspicions(self) -> Sequence[float]:
        return self.numbers[6::_NUMBERS]

    @property
    def may_be_in_doubt(self) -> bool:
        return self.hides > 1 or any(self.suspicions)

    @property
    def is_blank(self) -> bool:
        return self.layout < 0

    def digest(self) -> float:
        """A number that is equal for parts whose weights give each term its share; see `are_usual`."""
        if self.hides > 1 or max(self.suspicions, default=0) > Suspicion.IF_UNEQUAL:
            return UNUSUAL_DIGEST
        if not self.weight:
            return UNUSUAL_DIGEST if any(self.divisors) or self.needs_samples else ANY_DIGEST
        ratios = [divisor / self.weight for divisor in self.divisors]
        ratios += [self.samples / self.weight] if self.needs_samples or self.repeats else []
        columns = [] if math.isnan(self.columns) else [self.columns]
        values = (*ratios, *self.factors, *columns, *compress(self.counts, self.suspicions))
        return float(hash((self.layout, *(round(value, 12) for value in values))) % 2**52)


def are_usual(digests: Iterable[float]) -> bool:
    """Whether parts with these digests need no comparison."""
    found = set(digests) - {ANY_DIGEST}
    return len(found) < 2 and UNUSUAL_DIGEST not in found


class Summariser:
    """Summarises the losses of a worker. It remembers earlier steps, to tell a pattern from a chance."""

    def __init__(self) -> None:
        self._fixed_layouts: set[int] = set()  # whose number of terms does not follow the samples
        self._histories: defaultdict[tuple[int, int], CountHistory] = defaultdict(CountHistory)  # by layout and term
        self._has_followed_samples = True
        self._has_seen_piece = False

    def __call__(self, form: Form, weight: float, rows: float, witness: float = math.nan) -> LossSummary:
        if form.is_blank or not form.samples:
            return LossSummary(form.samples, weight, rows, -1)
        layout = form.layout
        repeats = 0.0 if layout in self._fixed_layouts else count_repeats(form)
        if not repeats:
            self._fixed_layouts.add(layout)
        columns = [mix_elements(term.columns) / form.samples for term in form.terms if term.columns is not None]
        histories = (self._histories[layout, place] for place in count())
        follows_samples, has_piece = inspect_pieces(form)
        self._has_followed_samples &= follows_samples
        self._has_seen_piece |= has_piece
        lacks_rows = any(type(term.divisor) is float and not term.divisor for term in form.counted)  # worth a wait
        return LossSummary(
            *(form.samples, weight, rows, layout, repeats, witness, sum(columns) if columns else math.nan),
            needs_samples=any(term.divisor is None and term.name not in _PENALTIES for term in form.terms),
            is_finite=not (form.value.is_cpu or lacks_rows) or math.isfinite(form.value.item()),
            follows_samples=follows_samples,
            has_pieces=self._has_followed_samples * (1 + self._has_seen_piece),
            hides=2 if form.hides_divisor or form.checkpointed else form.hides_factor,
            needs_device=any(isinstance(term.divisor, Tensor) for term in form.counted),
            numbers=[math.nan if isinstance(number, Tensor) else number for number in list_numbers(form, histories)],
        )


_PENALTIES = nodes.SUMS | nodes.NORMS


def list_numbers(form: Form, histories: Iterator[CountHistory] | None = None) -> list[Number]:
    """For each counted term: its divisor, its factor, three answers, its count, and the `Suspicion` against that.

    The answers tell whether it is a sum that is divided by the samples, whether it may be a mean over all samples, and
    whether it may hide a further mean. The divisor of a term without rows is 0, whatever `clamp(min=1)` has made of it.
    """
    numbers: list[Number] = []
    for term in form.counted:
        history = next(histories) if histories else CountHistory()
        history.note(term, form.samples)
        is_length = term.count == form.samples and not term.counts_rows
        is_multiple = term.count is None and type(term.divisor) is float and not term.divisor % max(1, form.samples)
        may_span = is_multiple and bool(term.divisor) and not term.counts_rows
        is_count = history.has_varied or all(piece.is_count for piece in term.pieces)
        has_rows, suspicion = inspect_count(form, term, history)
        numbers += [term.divisor if has_rows else 0.0, term.factor, *map(float, (is_length, may_span, not is_count))]
        numbers += [term.any_count or 0.0, float(suspicion)]
    return numbers


def mix_elements(values: Tensor) -> float:
    """A sum that changes if the elements change places."""
    values = values.flatten().cpu().double()
    return float(values @ torch.arange(2, 2 + len(values), dtype=torch.float64, device="cpu").sqrt())


def count_repeats(form: Form) -> float:
    """The terms of one kind per sample that the loss averages, as `sum(losses) / len(x)` does; 0 if there are none."""
    averaged = [
        term
        for term in form.pieces
        # The divisor of a bare sum is its own, and a division by 1 says little.
        if term.path.averagings > (term.count == form.samples) and (form.samples > 1 or term.path.is_listed)
    ]
    if not averaged and len(form.pieces) >= form.samples:
        for term in form.pieces:  # a mean of several terms for each sample, as in `sum(losses) / (2 * len(x))`
            divisor = term.path.divisor
            is_averaged = term.path.is_listed and not divisor % form.samples
            if is_averaged and nodes.is_of_one_sample(term.node, form.samples):
                averaged.append(term)
    if not averaged:
        return 0.0
    # A model may have as many heads as the part has samples. A single part cannot be sure, so this does not return 0.
    are_heads = all(nodes.is_of_all_samples(term.node, form.samples) for term in averaged)
    return (1 if are_heads else max(Counter(term.name for term in averaged).values())) / form.samples


class WeightingPlan(Enum):
    """What the parts of a batch have to do."""

    KEEP = auto()  # nothing: their weights give each term its share
    BY_SAMPLES = auto()  # count by their samples
    BY_DIVISORS = auto()  # give each term its share
    DIFFERENT = auto()  # give up, since their terms do not correspond
    NONLINEAR = auto()  # give up, since the loss is no sum of means
    IN_DOUBT = auto()  # give up, since a part does not show what it adds to a count; see `rows.py`
    HIDDEN = auto()  # give up, since an activation checkpoint holds a divisor or a factor


@dataclass(frozen=True)
class PartLosses:
    """The summaries of all parts that count."""

    parts: Sequence[LossSummary]

    @property
    def filled(self) -> list[LossSummary]:
        """The parts whose loss has a gradient."""
        return [part for part in self.parts if not part.is_blank]

    @property
    def finite_share(self) -> float:
        """The share of the samples whose part has a finite loss; 1 if there are none."""
        finite = sum(part.samples for part in self.parts if part.is_finite)
        return finite / sum(part.samples for part in self.parts) or 1

    def share(self, own: LossSummary, name: str) -> float:
        """The share of a part in the samples, the weight or the rows of all."""
        total: float = sum(getattr(part, name) for part in self.parts)
        return getattr(own, name) / total if total else own.samples / sum(part.samples for part in self.parts)

    @property
    def needs_reading(self) -> bool:
        """Whether the parts have to read their missing numbers and compare again, since the plan depends on them."""
        is_plain = len({part.layout for part in self.parts}) == 1 and all(part.has_pieces < 2 for part in self.parts)
        return not is_plain and any(part.needs_device for part in self.parts)

    def choose_plan(self) -> WeightingPlan:
        plan = self._choose_plan()
        hides = max((part.hides for part in self.parts), default=0) if len(self.parts) > 1 else 0
        is_hidden = (hides > 1 and plan is not WeightingPlan.NONLINEAR) or (hides and plan is WeightingPlan.BY_DIVISORS)
        return WeightingPlan.HIDDEN if is_hidden else plan

    def _choose_plan(self) -> WeightingPlan:
        """Choose by what the summaries show, without regard to activation checkpoints. The first match counts."""
        filled = self.filled
        if not filled or len(self.parts) == 1:
            return WeightingPlan.KEEP
        correspond = all(part.layout == filled[0].layout for part in filled)
        if _average_terms_of_samples(filled, correspond):
            return WeightingPlan.BY_SAMPLES
        if differ([part.witness for part in filled]):
            return WeightingPlan.NONLINEAR
        if self.is_in_doubt(Suspicion.IF_MEAN):
            return WeightingPlan.IN_DOUBT
        if self._are_pieces_of_one_mean(filled):
            return WeightingPlan.BY_SAMPLES
        if not correspond or _differ_only_in_columns(filled):
            return WeightingPlan.DIFFERENT
        return WeightingPlan.KEEP if self._weights_suit_all_terms(filled) else WeightingPlan.BY_DIVISORS

    def _are_pieces_of_one_mean(self, filled: Sequence[LossSummary]) -> bool:
        """Whether every worker's terms have always followed its samples, and some worker has seen a piece of a mean."""
        pieces = [part.has_pieces for part in self.parts]
        return bool(min(pieces)) and max(pieces) > 1 and math.isnan(filled[0].columns)

    def _weights_suit_all_terms(self, filled: Sequence[LossSummary]) -> bool:
        """Whether the parts' weights already give each term its share. The terms of the parts must correspond."""
        first = filled[0]
        if not first.divisors:
            return True
        follows_samples = self._are_proportional([part.samples for part in self.parts])
        has_one_scale = all(part.factors == first.factors for part in filled)
        if not (follows_samples or (has_one_scale and not first.needs_samples)):
            return False
        by_term = ([part.divisors[index] if part.divisors else 0.0 for part in self.parts] for index in self.terms)
        return all(map(self._are_proportional, by_term))

    @property
    def terms(self) -> range:
        """The indices of the counted terms. They have a meaning only if the parts' terms correspond."""
        return range(max((len(part.divisors) for part in self.parts), default=0))

    def is_in_doubt(self, least: Suspicion) -> bool:
        """Whether a suspicious divisor may count something of the batch, so that the shares of its term are unknown.

        A divisor that is equal in all parts raises a doubt only if its suspicion is at least `least`.
        """
        filled = self.filled
        if len({part.layout for part in filled}) > 1:
            return any(suspicion >= least for part in filled for suspicion in part.suspicions)
        for index in self.terms:
            if suspicion := max(part.suspicions[index] for part in filled):
                counts = [part.counts[index] for part in filled]
                are_equal = len(set(counts)) == 1
                ratios = [one / part.samples for one, part in zip(counts, filled, strict=True)]
                if suspicion >= least if are_equal else differ(ratios):
                    return True
        return False

    @property
    def is_ambiguous(self) -> bool:
        """Whether some part has no rows for a term, and the others do not show if its samples count all the same.

        If they have all their rows, `x[rows].mean()` looks like `(x * mask).mean()`. If only one has any, its factor
        may make up for its divisor.
        """
        filled = self.filled
        for index in self.terms:
            with_rows = [part for part in filled if part.divisors[index]]
            if 0 < len(with_rows) < len(self.parts):
                is_alone = len(with_rows) == 1 and with_rows[0].factors[index] != 1 and len(filled) == 1
                if is_alone or all(part.may_count_samples[index] for part in filled):
                    return True
        return False

    def find_shares(self, own: LossSummary) -> Tensor:
        """The share of a part in each counted term, if no summary `needs_device`."""
        blank = [0.0] * (_NUMBERS * len(self.terms))
        parts = [own, *self.filled]
        numbers = torch.tensor([part.numbers or blank for part in parts], dtype=torch.float64, device="cpu")
        summands = _expand(numbers, numbers.new_tensor([[part.samples] for part in parts]))
        return find_shares(summands[0], summands[1:].sum(0), self.share(own, "samples"))

    def _are_proportional(self, values: Sequence[float]) -> bool:
        """Whether the parts' weights follow these values. NaN follows nothing."""
        total = sum(part.weight for part in self.parts)
        scale = sum(values)
        bound = 1e-12 * total * abs(scale)
        pairs = zip(self.parts, values, strict=True)
        are_near = all(abs(part.weight * scale - one * total) <= bound for part, one in pairs)
        return bool(total) == bool(scale) and are_near


def _average_terms_of_samples(filled: Sequence[LossSummary], correspond: bool) -> bool:
    """Whether every part seems to average a term for each sample.

    Terms that `correspond` between the parts, and are fewer than the samples, are rather the heads of a model.
    """
    return all(part.repeats for part in filled) and not (correspond and max(part.repeats for part in filled) < 1)


def _differ_only_in_columns(filled: Sequence[LossSummary]) -> bool:
    """Whether the divisors of the parts' columns differ, while the divisors of their terms show no difference."""
    return differ([part.columns for part in filled]) and all(part.divisors == filled[0].divisors for part in filled)


def differ(values: Sequence[float]) -> bool:
    """Whether the parts' values differ by more than rounding; False if any part has NaN instead of a value."""
    return not any(map(math.isnan, values)) and not math.isclose(min(values), max(values), rel_tol=_WITNESS_TOLERANCE)


def make_summands(form: Form, terms: int, device: torch.device) -> Tensor:
    """What a part adds on its `device` to the sums for `find_shares`, with a row for each of so many counted terms."""
    is_filled = form.samples and not form.is_blank
    numbers = list_numbers(form) if is_filled else [0.0] * (_NUMBERS * terms)
    tensors = [
        one if isinstance(one, Tensor) else torch.full((), one, dtype=torch.float64, device=device) for one in numbers
    ]
    summands = _expand(torch.stack([tensor.to(device, torch.float64) for tensor in tensors]), form.samples)
    return summands if is_filled else summands.zero_()


def _expand(numbers: Tensor, samples: Tensor | int) -> Tensor:
    """Return the summands of `find_shares`. Sums of squares tell whether a number is equal in all parts."""
    divisor, factor, *answers, _, _ = numbers.view(*numbers.shape[:-1], -1, _NUMBERS).unbind(-1)
    ratio = divisor / samples
    has_factor = factor != 0
    scaled = torch.where(has_factor, ratio / factor, 0)
    one = torch.ones_like(divisor)
    return torch.stack([one, divisor, divisor**2, ratio, ratio**2, has_factor, scaled, scaled**2, *answers], -1)


def find_shares(own: Tensor, sums: Tensor, sample_share: float) -> Tensor:
    """Return the share of a part in each counted term, from its summands and the `sums` of all parts' summands.

    A term counts by samples if its divisor counts nothing else:

    - It is the number of samples, or one multiple of it in all parts.
    - It does not grow with the parts, and the term may hide the mean that does.
    - The factor makes up for it, as in `x[mask].mean() * mask.float().mean()`.
    """
    parts, divisors, squares, ratios, ratio_squares, factors, scaled, scaled_squares, *answers = sums.unbind(1)
    lengths, spans, doubts = answers

    def are_equal(number: Tensor, total: Tensor, total_of_squares: Tensor) -> Tensor:
        return (number * total_of_squares - total**2).abs() < (_TOLERANCE * total) ** 2

    has_one_ratio = are_equal(parts, ratios, ratio_squares)
    is_length = (lengths == parts) | ((spans == parts) & has_one_ratio)
    is_constant = (doubts > 0) & are_equal(parts, divisors, squares)
    is_made_up = are_equal(factors, scaled, scaled_squares) & ~has_one_ratio
    counts_samples = is_length | is_constant | is_made_up | ~(divisors.abs() > 0)
    return torch.where(counts_samples, sample_share, own[:, 1] / divisors)
