"""Has each term of a part's loss count by its own share, although the part's gradient has one weight in the mean.

A hook on a term's node multiplies its gradient. The loss gets a new value to match, so that the mean of the parts'
recorded losses is the loss of the batch. A term without rows gets the factor 0, and leaves no NaN in gradient or loss.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge

from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.backflow import stop_nan
from nnlo.model.global_batch.terms.form import Form, Term
from nnlo.model.global_batch.terms.nodes import CROSS_ENTROPIES, recompute
from nnlo.model.global_batch.terms.shares import LossSummary, PartLosses, Summariser

_Gradients = Sequence[Tensor | None]


def summarise_result(
    result: StepResult, form: Form, summarise: Summariser, witness: float, reads_devices: bool = True
) -> LossSummary:
    """Return the summary of a step's `result`, whose loss has this `form`. With `reads_devices`, it is complete."""
    counted = form.counted
    if result.counted is not None and len(counted) == 1 and counted[0].name in CROSS_ENTROPIES:
        term = counted[0]
        if isinstance(term.divisor, Tensor) or form.checkpointed:  # the step has it already
            term.divisor, term.is_checkpointed = term.path.divisor * float(result.weight or 0), False
    if reads_devices:
        form.read_devices()
    weight = rows = form.samples if result.weight is None else result.weight
    if result.counted is not None:
        rows = result.counted
    elif result.weight is None and isinstance(result.labels, Tensor) and result.labels.dim():
        rows = len(result.labels)
    return summarise(form, weight, rows, witness)


def weigh_result(
    result: StepResult,
    form: Form,
    own: LossSummary,
    comparison: PartLosses,
    shares: Tensor | None,
    summed: Container[str],
) -> StepResult:
    """Return the result of a part that counts by its samples, and whose counted terms have these `shares`, if any.

    A further number counts as the term that it equals, or else as the loss's only term if that counts rows. The
    `summed` numbers are added up as they are.
    """
    loss = result.loss
    assert loss is not None
    sample_share = comparison.share(own, "samples")
    row_share = comparison.share(own, "rows")
    has_labels = result.counted is not None  # by which the numbers count already
    samples = sum(part.samples for part in comparison.parts)
    if result.weight is None:
        result = result._replace(counted=samples * row_share)
    else:
        total = sum(part.weight for part in comparison.parts) or samples
        result = result._replace(weight=total * sample_share, counted=own.rows)
    if shares is None:
        return result
    # A divisor with a fraction is a sum of weights, which further numbers do not have.
    has_fractions = (0.001 < part.divisors[0] % 1 < 0.999 for part in comparison.filled)
    counts_rows = not has_labels and len(shares) == 1 and not any(has_fractions)
    numbers = {name: number for name, number in result.numbers.items() if name not in summed and row_share}
    if numbers:
        means = [None] * len(shares) if form.is_blank else [_recompute_mean(term) for term in form.counted]
        for name, number in numbers.items():
            number = torch.as_tensor(number, dtype=shares.dtype, device=shares.device)
            share = shares[0] if counts_rows else torch.full_like(number, row_share)
            for mean, term_share in zip(means, shares, strict=True):
                if mean is not None:
                    share = torch.where(torch.isclose(mean.to(number), number, equal_nan=True), term_share, share)
            numbers[name] = _times(number, share / row_share)
    loss = loss if form.is_blank else weigh_terms(loss, form, shares / sample_share, comparison)
    return result._replace(loss=loss, numbers={**result.numbers, **numbers})


def _recompute_mean(term: Term) -> Tensor | None:
    value = recompute(term.node)
    return value if value is None or term.count is None else value / term.count


def weigh_terms(loss: Tensor, form: Form, factors: Tensor, comparison: PartLosses) -> Tensor:
    """Return the loss to differentiate and to record, in which each counted term has its factor."""
    factors = factors.to(loss.device)
    scaled = [(piece, factor) for term, factor in zip(form.counted, factors, strict=True) for piece in term.pieces]
    if len(form.terms) == 1 and not form.weighers:
        value, weighed = _times(loss.detach(), factors[0]), loss.clone()
    else:
        value, weighed = _add_terms(loss, form, scaled, comparison.finite_share)
    may_be_empty = not factors.is_cpu or not factors.all()
    for term, factor in scaled:
        form.hooks.append(term.node.register_prehook(partial(_scale_gradients, factor)))
        if may_be_empty:
            form.hooks += [node.register_hook(partial(_drop_gradients, factor)) for node in term.dividers]
    if may_be_empty:  # the gradient of a learned weight is the value of its term
        form.hooks += [node.register_hook(_keep_finite) for node, _ in form.weighers]
    weighed.detach().copy_(value)
    return weighed


def _add_terms(
    loss: Tensor, form: Form, scaled: list[tuple[Term, Tensor]], finite_share: float
) -> tuple[Tensor, Tensor]:
    """Return the new value of a loss of several terms, and a tensor whose gradient suits the learned weights.

    What no term's value explains belongs to the first counted term whose value is unknown, or else counts by
    samples, as a constant does. A loss of NaN has lost that rest, so the `finite_share` of the parts stands in for it.
    """
    values = [recompute(term.node) for term, _ in scaled]
    unknown = [factor for (_, factor), value in zip(scaled, values, strict=True) if value is None]
    if unknown or finite_share < 1 or not loss.is_cpu:
        others = [term for term in form.pieces if term.divisor is None]
        scaled = scaled + [(term, torch.ones_like(scaled[0][1])) for term in others]
        values += [recompute(term.node) for term in others]
    edges = [GradientEdge(term.node, term.output) for term, _ in scaled]
    with ExitStack() as hooks:
        for node, place in form.weighers:  # a learned weight may be a term as well
            hooks.enter_context(node.register_hook(partial(_drop_operand, place)))
        slopes = torch.autograd.grad(
            loss, edges, retain_graph=True, create_graph=bool(form.weighers), allow_unused=True
        )
    parts = [
        ((slope * _finite(value)).sum(), (slope.detach() * value).sum(), factor)
        for (_, factor), value, slope in zip(scaled, values, slopes, strict=True)
        if value is not None and slope is not None
    ]
    has_empty = torch.stack([factor == 0 for _, factor in scaled]).any()
    rest = loss.detach() - sum(part for _, part, _ in parts)
    rest = torch.where(has_empty, _finite(rest), rest)
    value = sum(
        (_times(part, factor) for _, part, factor in parts),
        _times(rest, unknown[0]) if unknown else rest / finite_share,
    )
    correction = sum((part * (factor - 1).to(part.dtype) for part, _, factor in parts), torch.zeros_like(loss))
    if not correction.requires_grad:
        return value, loss.clone()
    stop_nan(correction)
    return value, loss + correction


def _times(value: Tensor, factor: Tensor) -> Tensor:
    """The product, in which the factor 0 wins over a NaN."""
    return torch.where(factor == 0, 0, value * factor).to(value.dtype)


def _finite(value: Tensor) -> Tensor:
    return value.nan_to_num(0.0, 0.0, 0.0)


def _scale_gradients(factor: Tensor, gradients: _Gradients) -> _Gradients:
    return tuple(None if gradient is None else _times(gradient, factor) for gradient in gradients)


def _keep_finite(gradients: _Gradients, _: Any) -> _Gradients:
    return tuple(None if gradient is None else _finite(gradient) for gradient in gradients)


def _drop_operand(place: int, gradients: _Gradients, _: Any) -> _Gradients:
    return tuple(None if number == place else gradient for number, gradient in enumerate(gradients))


def _drop_gradients(factor: Tensor, gradients: _Gradients, _: Any) -> _Gradients:
    return tuple(None if gradient is None else torch.where(factor == 0, 0, gradient) for gradient in gradients)
