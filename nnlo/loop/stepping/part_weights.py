"""Finds numbers in a loop's loss that suit only a whole batch: statistics of a part, and the configured batch size.

`fit` has a trial for them. A loop has only the graph, so each worker reads its `PartWeights`, and all compare them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.model.global_batch.terms import nodes
from nnlo.model.global_batch.terms.form import Form, Term
from nnlo.model.global_batch.terms.rows import read_mask
from nnlo.model.global_batch.terms.shares import LossSummary, differ, mix_elements
from nnlo.torch_compat import read_output_shape, saved_argument

_GATHER = "output, labels = nnlo.gather((output, labels))"
_NORMALISED = (
    "run.backward(): the loss has weights or a mask with the mean or the sum 1 in each worker's part, as after "
    "mask / mask.mean(), and not in the batch: write (losses * mask).sum() / mask.sum(), or first gather the mask too, "
    f"as in {_GATHER}"
)
_COUNTED = (
    "run.backward(): the loss's class weights or pos_weight differ between the workers, which have counted them in "
    f"their own samples: count them in the dataset, or in the labels of {_GATHER}"
)
_CONFIGURED = (
    "run.backward(): the loss is a sum over a worker's part, divided by the size of the whole batch: divide by len(x), "
    'or pass reduction="sum"'
)
#: Weights may have been scaled in float32.
_TOLERANCE = 1e-5


class PartWeights(NamedTuple):
    """What a worker has seen in its loss. A number is NaN if it has not looked, or has found nothing.

    Attributes:
        largest: The largest of its weights for each sample that have the mean or the sum 1; 0 if its weights have not.
        varies: Whether the means of these weights differ between its samples.
        classes: A number that changes with the class weights.
        constant: The number of a counted term whose sum is divided by a multiple of the global batch's size.
    """

    largest: float = math.nan
    varies: float = 0.0
    classes: float = math.nan
    constant: float = math.nan

    @property
    def needs_comparison(self) -> bool:
        return self.largest > 0 or not (math.isnan(self.classes) and math.isnan(self.constant))


class WeightWatch:
    """Reads the `PartWeights` of one worker. It remembers the layouts that have been shown to be free of a fault."""

    def __init__(self) -> None:
        self._unscaled: set[float] = set()
        self._counted: set[float] = set()

    def read(self, form: Form, looks: bool, batch_size: int, workers: int) -> PartWeights:
        """Return what this worker's loss shows. `batch_size` is the full global batch, or 0 if the parts are equal.

        The weights in the loss are read only with `looks`, since reading them waits for the device.
        """
        weights = PartWeights()
        if batch_size and form.layout not in self._counted:
            places = (place for place, term in enumerate(form.counted) if _may_be_size(term, form, batch_size, workers))
            weights = weights._replace(constant=next(places, math.nan))
        if not (looks and form.samples):
            return weights
        if classes := [mix_elements(one) for one in _list_class_weights(form)]:
            weights = weights._replace(classes=sum(classes))
        masks = list(_list_sample_weights(form))
        scaled = next(filter(_is_scaled, masks), None)
        if scaled is not None and form.layout not in self._unscaled:
            return weights._replace(largest=float(scaled.max()), varies=_varies(scaled, form.samples))
        if any(mask.any() for mask in masks):  # a part without rows shows nothing
            self._unscaled.add(form.layout)
            return weights._replace(largest=0.0)
        return weights

    def find_fault(self, parts: Sequence[tuple[LossSummary, PartWeights]]) -> str:
        """Return the line of a refusal, or "", for the parts whose terms correspond."""
        summaries, weights = zip(*parts, strict=True)
        # Fixed weights may have the mean 1 by chance, but then have not been scaled differently.
        largest = [one.largest for one in weights if not math.isnan(one.largest)]
        if largest and min(largest) > 0 and differ(largest) and any(one.varies for one in weights):
            return _NORMALISED
        if differ([one.classes for one in weights]):
            return _COUNTED
        for place in {int(one.constant) for one in weights if not math.isnan(one.constant)}:
            if len({summary.divisors[place] for summary in summaries}) > 1:
                self._counted.add(summaries[0].layout)
            elif len({summary.samples for summary in summaries}) > 1:
                return _CONFIGURED
        return ""


def _may_be_size(term: Term, form: Form, batch_size: int, workers: int) -> bool:
    """A factor of the number of workers makes up for a global divisor, as in a script for DDP."""
    count = term.any_count
    if not count or count % batch_size or term.path.averagings:
        return False
    if any(factor % workers == 0 for factor in term.path.constants):
        return False
    return term.is_count and nodes.reads_samples(term.node, form.samples)


def _list_sample_weights(form: Form) -> Iterator[Tensor]:
    for term in form.pieces:
        masks = () if term.is_off else (*term.masks, *map(read_mask, nodes.list_last_nodes(term.node)))
        for mask in masks:
            if mask is not None and mask.is_floating_point() and mask.shape[:1] == (form.samples,):
                yield mask


def _list_class_weights(form: Form) -> Iterator[Tensor]:
    for end in (end for term in form.pieces if not term.is_off for end in term.ends if end.name() in nodes.LOSSES):
        weights = saved_argument(end, "pos_weight" if end.name() in nodes.ELEMENT_LOSSES else "weight")
        if weights is None:
            continue
        shape = read_output_shape(*nodes.list_operands(end)[0])
        is_for_elements = end.name() in nodes.ELEMENT_LOSSES and weights.dim() == len(shape) > 0
        if not (is_for_elements and len(weights) == shape[0]):
            yield weights


def _is_scaled(weights: Tensor) -> bool:
    total = float(weights.sum(dtype=torch.promote_types(weights.dtype, torch.float32)))
    return any(math.isclose(total, one, rel_tol=_TOLERANCE) for one in (1, weights.numel()))


def _varies(weights: Tensor, samples: int) -> bool:
    """Whether the means of the samples' weights differ, along each axis that may be that of the samples."""
    axes = (axis for axis, size in enumerate(weights.shape) if size == samples)
    return all(differ(weights.movedim(axis, 0).reshape(samples, -1).float().mean(1).tolist()) for axis in axes)
