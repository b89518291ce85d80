"""Compares the outcome of a batch with the mean over its parts, and tells a true difference from rounding and noise.

No fixed tolerance suits all models: in float32, the right parts of an untrained ResNet-50 may be 1 % off. So a
difference counts only if it recurs, element by element, after a slight change of the weights and with other noise.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.manager.setup.division.replay import GatheredTensor
from nnlo.model.global_batch.terms.form import FormKeys
from nnlo.model.global_batch.terms.rows import Suspicion
from nnlo.model.global_batch.terms.shares import LossSummary, PartLosses

_MOST_ELEMENTS = 1024
_MOST_BUFFER_ELEMENTS = 1 << 14
#: The relative error that is put down to rounding at once: at least so much, and so many times the type's precision.
_LEAST_TOLERANCE = 1e-5
_EPSILONS = 32
#: A gradient that is 0 in theory, as that of an attention key's bias, has this share of the others' rounding errors.
_SPILL = 0.01
#: A difference recurs if it is so many times its own change. With noise, or few elements, chance calls for more.
_FACTOR = 4
_FACTOR_AGAINST_CHANCE = 30
_FEW_ELEMENTS = 16
#: The most by which a step's number may miss the sum of its parts' numbers, as in 16 bits.
_MOST_NUMBER_TOLERANCE = 0.02


class TermFacts(NamedTuple):
    """The `summary` and the `keys` of the form of a loss, and the factor on the path of each of its terms."""

    summary: LossSummary
    keys: FormKeys
    factors: Sequence[float]


class Outcome(NamedTuple):
    """What a forward and backward pass has given. Of each tensor, it has only some elements."""

    loss: float
    weight: float  # of the samples in means
    share: float  # of the whole batch's samples
    gradients: Mapping[str, Tensor]
    changes: Mapping[str, tuple[Tensor, Tensor]]  # each changing buffer before and after the pass
    epsilon: float  # the precision of the narrowest type that the pass has computed in
    draws: object  # equal for passes that have drawn the same random numbers; None if that is unknown
    variables: Mapping[str, Tensor] = {}  # after the pass, the variables that a later loss depends on
    numbers: Mapping[str, float] = {}  # the further numbers of the step
    terms: TermFacts | None = None  # what the form of the loss has shown, if it was read


class Quantity(Enum):
    """What is compared."""

    BUFFER = auto()
    VARIABLE = auto()
    GATHERED = auto()
    GRADIENT = auto()


class Compared(NamedTuple):
    """A tensor that is compared."""

    kind: Quantity
    name: str


class _Gap(NamedTuple):
    """The parts' values minus the whole batch's values, and the length that rounding explains."""

    values: Tensor
    bound: float

    @property
    def is_wide(self) -> bool:
        return not _length(self.values) <= self.bound  # also for a NaN


def sample_elements(tensor: Tensor) -> Tensor:
    """Return evenly spread elements of a tensor, on the host and in double precision."""
    return _widen(_thin_out(tensor, _MOST_ELEMENTS))


def sample_buffer(buffer: Tensor) -> Tensor:
    """Return evenly spread elements of a buffer, on the host: enough to meet the few rows that a queue has taken."""
    return _thin_out(buffer, _MOST_BUFFER_ELEMENTS)


def _thin_out(tensor: Tensor, most: int) -> Tensor:
    values = tensor.detach().to_dense().flatten()
    return values[:: 1 + len(values) // most].to("cpu", copy=True)


def _widen(values: Tensor) -> Tensor:
    return values.to(torch.promote_types(values.dtype, torch.float64))  # complex numbers stay complex


class Deviations:
    """How the mean over the `parts` of a batch deviates from the `whole`, also in the tensors that are `gathered`."""

    def __init__(self, whole: Outcome, parts: Sequence[Outcome], gathered: Sequence[GatheredTensor]) -> None:
        self.whole = whole
        self._parts = parts
        self._tolerance = max(_LEAST_TOLERANCE, _EPSILONS * whole.epsilon)
        self._gaps: dict[Compared, _Gap] = {}
        self._compare_buffers()
        self._compare_variables()
        self._compare_gathered(gathered)
        self._compare_gradients()

    @property
    def forms(self) -> list[tuple[int, int]]:
        """The outline and the signature of the loss of the batch, and of each part."""
        return [one.terms.keys[:2] for one in (self.whole, *self._parts) if one.terms]

    @property
    def is_close(self) -> bool:
        """Whether all differences are too small to need a second comparison."""
        return not any(gap.is_wide for gap in self._gaps.values())

    @property
    def is_noisy(self) -> bool:
        """Whether the samples may have got other random numbers in their parts than in the whole batch."""
        return self.whole.draws is None or any(part.draws != self.whole.draws for part in self._parts)

    @property
    def has_mean_loss(self) -> bool:
        """Whether the loss of the batch is the mean of the parts' losses, as far as rounding shows."""
        return not abs(self._average_losses() - self.whole.loss) > self._tolerance * abs(self.whole.loss)

    @property
    def may_be_sum(self) -> bool:
        """Whether the loss of the batch is much nearer to the sum of the parts' losses than to their mean."""
        total = sum(part.loss for part in self._parts)
        return _FACTOR * abs(total - self.whole.loss) < abs(self._average_losses() - self.whole.loss)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the parts divide by a count that only happens to be 1, so that their losses may look like sums."""
        return PartLosses([part.terms.summary for part in self._parts if part.terms]).is_in_doubt(Suspicion.COUNT)

    def list_summed_numbers(self) -> list[str]:
        """Return the step's numbers that are the sum of the parts' numbers, and evidently not their mean."""
        names = []
        for name, whole in self.whole.numbers.items():
            parts = [part.numbers.get(name, math.nan) for part in self._parts]
            # A masked mean is 0 in a part without labels, and then equals the sum too. Only a count is clear then.
            is_telling = all(parts) or (whole > 1 and whole.is_integer())
            if is_telling and math.isclose(sum(parts), whole, rel_tol=min(self._tolerance, _MOST_NUMBER_TOLERANCE)):
                names.append(name)
        return names

    def find_recurring(self, again: Deviations) -> Compared | None:
        """Return the first tensor that has the same difference in this comparison and `again`, if there is one."""
        pairs = {place: (gap, again._gaps[place]) for place, gap in self._gaps.items() if place in again._gaps}
        pairs = {place: pair for place, pair in pairs.items() if pair[0].values.shape == pair[1].values.shape}
        wide = [place for place, pair in pairs.items() if all(gap.is_wide for gap in pair)]
        if not (self.is_noisy and wide):
            return next((place for place in wide if _recurs(pairs[place][0].values, pairs[place][1].values)), None)
        # Among many noisy tensors, some would recur by chance.
        first, second = (torch.cat([pairs[place][turn].values for place in wide]) for turn in range(2))
        return wide[0] if _recurs(first, second, is_noisy=True) else None

    def _average_losses(self) -> float:
        counted = [part for part in self._parts if part.weight]
        return sum(part.loss * part.weight for part in counted) / (sum(part.weight for part in counted) or math.nan)

    def _compare_buffers(self) -> None:
        for name, (before, after) in self.whole.changes.items():
            of_parts = [part.changes[name][1] for part in self._parts if name in part.changes]
            # A buffer whose shape follows the batch is a cache, such as one of positions.
            if len(of_parts) < len(self._parts) or any(one.shape != after.shape for one in of_parts):
                continue
            expected = _widen(after)
            if after.is_floating_point() or after.is_complex():
                terms = [_widen(one) * part.share for one, part in zip(of_parts, self._parts, strict=True)]
                deviation = sum(terms, -expected)
                change = expected - before.nan_to_num(0.0, 0.0, 0.0) if before.shape == after.shape else expected
                bound = self._tolerance * _length(change) + 4 * torch.finfo(after.dtype).eps * _length(expected)
            else:  # integers are not averaged
                deviation = sum((one != after for one in of_parts), torch.zeros_like(expected))
                bound = 0.0
            self._note(Compared(Quantity.BUFFER, name), expected, deviation, bound)

    def _compare_variables(self) -> None:
        """Workers do not average variables, so each part has to leave the values of the whole batch."""
        for name, expected in self.whole.variables.items():
            of_parts = [part.variables.get(name) for part in self._parts]
            if gaps := [one - expected for one in of_parts if one is not None and one.shape == expected.shape]:
                bound = self._tolerance * _length(expected)
                self._note(Compared(Quantity.VARIABLE, name), expected, torch.cat(gaps), bound)

    def _compare_gathered(self, gathered: Sequence[GatheredTensor]) -> None:
        for number, tensor in enumerate(gathered):
            pairs = [(tensor.rows, tensor.rows_of_parts), (tensor.gradient, tensor.gradient_of_parts)]
            for side, (of_whole, of_parts) in enumerate(pairs):
                if of_whole is not None and of_parts is not None:
                    # A subclass, such as MONAI's MetaTensor, may refuse a slice of its flattened elements.
                    expected, found = (sample_elements(rows.as_subclass(Tensor)) for rows in (of_whole, of_parts))
                    place = Compared(Quantity.GATHERED, f"{number}.{side}")
                    bound = self._tolerance * _length(expected)
                    self._note(place, expected, found - expected, bound)

    def _compare_gradients(self) -> None:
        """Each parameter is judged by itself, since a small term of the loss may be all that trains it."""
        deviations = {}
        sizes = {}
        for name, expected in self.whole.gradients.items():
            terms = [part.gradients[name] * part.share for part in self._parts if name in part.gradients]
            deviations[name] = sum(terms, -expected)
            sizes[name] = sum(map(_length, terms))  # rounding errors do not cancel where the terms do
        spill = _SPILL * math.hypot(*sizes.values())
        for name, expected in self.whole.gradients.items():
            bound = self._tolerance * (sizes[name] + spill)
            self._note(Compared(Quantity.GRADIENT, name), expected, deviations[name], bound)

    def _note(self, place: Compared, expected: Tensor, deviation: Tensor, bound: float) -> None:
        if math.isfinite(_length(expected)):
            self._gaps[place] = _Gap(deviation, bound)


def _recurs(first: Tensor, second: Tensor, is_noisy: bool = False) -> bool:
    lengths = [_length(first), _length(second)]
    if not any(map(math.isfinite, lengths)):  # as with a mean over no labels
        return not is_noisy
    factor = _FACTOR_AGAINST_CHANCE if is_noisy or len(first) < _FEW_ELEMENTS else _FACTOR
    return min(lengths) > factor * _length(first - second)


def _length(values: Tensor) -> float:
    return float(torch.linalg.vector_norm(values))
