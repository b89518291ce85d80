"""With split batches, weights each term of the loss in `run.backward` by its own divisor.

The divisor of a term is what the term is a mean over, such as the tokens that are not masked. A loss that is a single
mean needs no extra message: its divisor is the weight of its gradient, and travels with the gradient. For any other
loss with divisors, the workers compare their terms before the backward pass (`model/global_batch/terms/`).

nnlo cannot compute a batch whole in a custom loop. So it refuses a loss if the workers' parts do not add up to the
gradient of the whole batch.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial

import numpy as np
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import LossBatches
from nnlo.loop.roles.averaging import GradientMean
from nnlo.loop.roles.step_rendezvous import RECORD, Call, StepRendezvous
from nnlo.loop.stepping.part_weights import PartWeights, WeightWatch
from nnlo.model.global_batch.divisors import HIDDEN, IN_DOUBT, is_single_mean
from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form
from nnlo.model.global_batch.terms.nonlinear import read_witness
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.shares import (
    LossSummary,
    PartLosses,
    Summariser,
    WeightingPlan,
    find_shares,
    make_summands,
)
from nnlo.model.global_batch.terms.weighing import weigh_terms
from nnlo.tensors.rows import Bytes

_NONLINEAR = (
    "run.backward(): the loss is not linear in a mean or a sum over samples, as RMSE and Dice are not, so the workers' "
    "parts do not give the gradient of the batch: compute it from output, labels = nnlo.gather((output, labels))"
)
_DIFFERENT = (
    "run.backward(): the workers' losses have different terms, or divide each column by itself, so nnlo cannot count "
    "them by their divisors: compute each mean on every worker, also for no rows, or compute the loss from "
    "output, labels = nnlo.gather((output, labels))"
)
_ZIPPED = (
    "run.backward(): the batches of two loaders are divided unequally among the workers, and nnlo cannot tell which of "
    "them a term of the loss belongs to: give each loss its own run.backward(loss, batch=batch)"
)
_NEGATIVE = (
    "run.backward(): the loss is a mean whose weights add up to less than 0 on some worker: compute it from "
    "output, labels = nnlo.gather((output, labels))"
)
_REFUSALS = {
    WeightingPlan.NONLINEAR: _NONLINEAR,
    WeightingPlan.IN_DOUBT: (
        f"run.backward(): the workers' parts may not give the gradient of the batch, since {IN_DOUBT}"
    ),
    WeightingPlan.HIDDEN: f"run.backward(): the workers' parts cannot be weighted, since {HIDDEN}, or pass samples=",
}


class LoopTerms:
    """Weights the terms of one worker's losses. Call `count` before each backward pass, and `end` after averaging."""

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._summarise = Summariser()
        self._steps: Counter[int] = Counter()  # the number of steps with each `Form.signature`
        self._watch = WeightWatch()
        self._batch_size = 0
        self._form: Form | None = None
        self._refusal = ""

    def count(
        self, loss: Tensor, batches: LossBatches, rendezvous: StepRendezvous, mean: GradientMean, scale: Tensor | None
    ) -> tuple[Tensor, float | None]:
        """Decide how this worker's loss counts, by comparing it with the other workers' losses if necessary.

        Args:
            scale: The scale of the script's GradScaler, if it has one.

        Returns:
            The loss to differentiate, and `LossBatches.divisor`.
        """
        has_gathered = self._collectives.state.has_gathered
        workers = self._collectives.driver.worker.world_size
        form = self._form = read_form(loss, batches.samples if batches.weight else 0, has_gathered, scale)
        is_zipped = batches.is_zipped and not self._collectives.state.has_gathered_outputs
        for term in form.pieces if is_zipped else ():  # another loader's parts may be equal where these are not
            term.is_count = True
        if not (mean.adds_on_device and not loss.is_cpu):
            form.read_devices()
        looks = self._is_look_due(form)
        if form.checkpointed and workers > 1:
            form.run_checkpoint(times=2 if self._steps[form.signature] == 1 else 1)
        own = self._summarise(form, batches.weight, form.samples, read_witness(form) if looks else math.nan)
        weights = (
            self._watch.read(form, looks, self._find_batch_size(batches, workers), workers)
            if workers > 1
            else PartWeights()
        )
        is_unclear = is_zipped and _is_unclear(form, batches)
        compare = partial(self._compare, rendezvous, mean, loss, own, weights, is_unclear)
        if _is_simple(form, own) and not (is_zipped or weights.needs_comparison) and math.isnan(own.witness):
            rendezvous.join_terms = partial(compare, is_late=True)
            by_samples = None if has_gathered else math.nan  # which saves a collective; see `GradientMean.foresee`
            return loss, 0.0 if own.is_blank else next(iter(own.divisors), by_samples)
        weigh, divisor = self._collectives.driver.ask(partial(rendezvous.attempt, compare)) or (None, None)
        if self._refusal and own.hides > 1:  # whose checkpoint may be used up
            return loss.detach().requires_grad_(), divisor
        return weigh(loss, form) if weigh and not own.is_blank else loss, divisor

    def end(self, rendezvous: StepRendezvous) -> None:
        """Take the hooks off a graph that the script may have kept. Raises any refusal, on all workers."""
        rendezvous.join_terms = None
        for hook in self._form.hooks if self._form else ():
            hook.remove()
        self._form = None
        refusal, self._refusal = self._refusal, ""
        if refusal:
            raise OptionsError(refusal)

    def _is_look_due(self, form: Form) -> bool:
        """Nonlinear operations and weights are looked for in the steps 1, 2, 4, 8 and so on of each form."""
        signature = form.signature
        self._steps[signature] += 1
        return bool(form.samples) and self._steps[signature].bit_count() == 1

    def _find_batch_size(self, batches: LossBatches, workers: int) -> int:
        """Return the size of a full global batch; 0 if this part has an equal share of its batch."""
        batch = next(iter(batches.new.values()), None)
        samples = round(batch.samples * workers / batch.share) if batch and batch.share else 0
        self._batch_size = max(self._batch_size, samples, self._collectives.state.iterators.drawn_size)
        return 0 if batches.samples * workers == (samples or self._batch_size) else self._batch_size

    async def _compare(
        self,
        rendezvous: StepRendezvous,
        mean: GradientMean,
        loss: Tensor,
        own: LossSummary,
        weights: PartWeights,
        is_unclear: bool,
        is_late: bool = False,
    ) -> tuple[Callable[[Tensor, Form], Tensor] | None, float | None]:
        """All-gather the summaries of the workers' losses, and decide how the terms of this worker's loss count.

        If the losses cannot be weighted, every worker notes the same refusal, which `end` raises.

        Args:
            own: The summary of this worker's `loss`.
            is_unclear: Whether the loss has a term that may belong to either of two unequally divided loaders.
            is_late: Whether this worker's loss has needed no comparison, so that it only joins the other workers'
                call. Such a worker keeps the divisor that it has chosen.

        Returns:
            The function that gives the terms of the loss their factors, or None if they need none; and
            `LossBatches.divisor`.
        """
        while True:  # at most twice
            message = [np.array(weights, np.float64).view(np.uint8), own.encode()]
            rows = await rendezvous.meet(Call.TERMS, record=[is_late, is_unclear], message=message)
            if rendezvous.is_aborted:
                return None, None
            parts = list(map(_decode, await rendezvous.receive()))
            summaries = [summary for summary, _ in parts]
            comparison = PartLosses([part for part in summaries if part.samples])
            if not comparison.needs_reading:
                break
            assert self._form is not None
            own = self._summarise(self._form.read_devices(), own.weight, own.rows, own.witness)
        are_late, are_unclear = rows[:, RECORD : RECORD + 2].T.tolist()
        plan = comparison.choose_plan()
        self._note_refusal(comparison, plan, parts, has_late=any(are_late), has_unclear=any(are_unclear))
        by_samples = math.nan if any(are_late) else None
        if plan is not WeightingPlan.BY_DIVISORS or self._refusal:
            return None, by_samples

        sample_share = comparison.share(own, "samples")
        if any(part.needs_device for part in comparison.parts):
            assert self._form is not None
            summands = make_summands(self._form, len(comparison.terms), loss.device)
            sums = summands.clone()
            await mean.add_up(sums.view(-1))
            shares = find_shares(summands, sums, sample_share)
        elif decided := _list_decided(summaries, are_late):
            return None, _match_divisor(comparison, own, decided)
        else:
            shares = comparison.find_shares(own)
        return partial(weigh_terms, factors=shares / sample_share, comparison=comparison), by_samples

    def _note_refusal(
        self,
        comparison: PartLosses,
        plan: WeightingPlan,
        parts: list[tuple[LossSummary, PartWeights]],
        has_late: bool,
        has_unclear: bool,
    ) -> None:
        """Keep the message for `end` to raise, if the workers' `parts` cannot give the gradient of the whole batch.

        `has_late` and `has_unclear` say whether any worker has called `_compare` with `is_late` or `is_unclear`.
        """
        if has_unclear:
            self._refusal = _ZIPPED
        elif plan in _REFUSALS:
            self._refusal = _REFUSALS[plan]
        elif has_late and any(divisor < 0 for part in comparison.parts for divisor in part.divisors):
            self._refusal = _NEGATIVE
        elif plan is WeightingPlan.DIFFERENT and not all(map(_follows_samples, comparison.filled)):
            self._refusal = _DIFFERENT
        elif plan in (WeightingPlan.KEEP, WeightingPlan.BY_DIVISORS) and len(comparison.filled) > 1:
            self._refusal = self._watch.find_fault([part for part in parts if not part[0].is_blank])


def _decode(message: Bytes) -> tuple[LossSummary, PartWeights]:
    start = 8 * len(PartWeights._fields)
    return LossSummary.decode(message[start:]), PartWeights._make(message[:start].view(np.float64).tolist())


def _is_simple(form: Form, own: LossSummary) -> bool:
    """Whether a worker can tell how its loss counts without comparing it with the other workers' losses.

    If a worker has samples but its loss has no gradient, only the other workers can tell whether these samples count.
    """
    if form.is_blank:
        return not form.samples
    if own.may_be_in_doubt:
        return False
    if not form.counted or not form.samples:  # a masked sum may stand in for the masked mean of other parts
        return not (form.samples and any(term.masks and term.name in nodes.SUMS for term in form.terms))
    return is_single_mean(form) and not own.needs_device and _can_weigh(own)


def _can_weigh(own: LossSummary) -> bool:
    """Whether the divisor of a single mean can be the weight of its gradient."""
    return own.divisors[0] > 0 or (own.divisors[0] == 0 and not own.may_count_samples[0])


def _list_decided(summaries: list[LossSummary], are_late: list[float]) -> list[LossSummary]:
    """The summaries of the late workers' losses, which have a gradient and already count by their own divisors."""
    return [part for late, part in zip(are_late, summaries, strict=True) if late and not part.is_blank]


def _match_divisor(comparison: PartLosses, own: LossSummary, decided: list[LossSummary]) -> float:
    """Return the divisor that gives this worker's single mean its right share in the gradient.

    `decided` are the parts of the workers that already count by their own divisors, and so fix the scale.
    """
    largest = max(decided, key=lambda part: part.divisors[0])
    if not largest.divisors[0]:
        return next(iter(own.divisors), 0.0)
    return largest.divisors[0] * float(comparison.find_shares(own)[0] / comparison.find_shares(largest)[0])


def _follows_samples(part: LossSummary) -> bool:
    """False if some divisor of a part is evidently no multiple of its samples."""
    return math.isnan(part.columns) and bool(part.follows_samples)


def _is_unclear(form: Form, batches: LossBatches) -> bool:
    """Whether a loss over several loaders has samples that would count by the part of another loader's batch."""
    first, *others = batches.new.values()
    if all(math.isclose(other.share, first.share, abs_tol=1e-9) for other in others):
        return False
    has_padding = not all(batch.samples for batch in batches.new.values())
    unread = (term for term in form.pieces if term.divisor is None)
    return has_padding or any(nodes.reads_samples(term.node, first.samples) for term in unread)
