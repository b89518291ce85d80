"""AUC and F1 of a whole data set, from the classes' scores in each batch.

Each class is compared with the rest, and the result is the mean over the classes for which it is defined. Shapes: M
labels, C classes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod

import torch
from torch import Tensor

from nnlo.model.labels import AccuracyLabels, ElementLabels, is_single_logit


class ClassScore(ABC):
    """Collects the batches of one pass. Of two classes that exclude each other, only the second is scored.

    Args:
        threshold: A single output above it means that the class is present; 0 if the outputs are logits.
        is_multilabel: Whether each of several outputs is a decision of its own.
    """

    def __init__(self, threshold: float, is_multilabel: bool) -> None:
        self._threshold = threshold
        self._is_multilabel = is_multilabel
        self._labels = ElementLabels() if is_multilabel else AccuracyLabels()

    def update(self, output: Tensor, target: Tensor, weights: Tensor | None = None) -> None:
        """Add a batch: an output (N, K, *) or (N,), its labels, and weights that broadcast to the output.

        Raises:
            LabelsError: If the labels do not fit.
        """
        labels = self._labels.prepare(output, target)
        self._labels.check_values(output, target)
        scores = output.double()
        weights = scores.new_ones(()) if weights is None else weights.double()
        weights = weights.expand_as(scores)
        first_class = 0
        if self._is_multilabel or is_single_logit(output):
            truth = labels > 0.5
            predicted = scores > (self._threshold if (labels >= 0).all() else 0.0)
        else:
            classes = torch.arange(output.shape[1], device=output.device).reshape(-1, *[1] * (output.dim() - 2))
            truth = labels.unsqueeze(1) == classes
            predicted = scores.argmax(1, keepdim=True) == classes
            scores = scores if self._threshold else scores.softmax(1)
            first_class = int(len(classes) == 2)
        self._add(*(_as_columns(tensor)[:, first_class:] for tensor in (scores, predicted, truth, weights)))

    def compute(self) -> float:
        """The score of all batches; NaN if no class has one."""
        return self._by_class().nanmean().item()

    @abstractmethod
    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        """Add a batch, as tensors (M, C) on the CPU."""

    @abstractmethod
    def _by_class(self) -> Tensor:
        """The score of each class, or NaN."""


class Auc(ClassScore):
    """The area under the ROC curve. It keeps all scores, since it depends on their order."""

    def __init__(self, threshold: float, is_multilabel: bool) -> None:
        super().__init__(threshold, is_multilabel)
        self._batches: list[tuple[Tensor, Tensor, Tensor]] = []

    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        self._batches.append((scores.clone(), truth, weights))  # a model may reuse the memory of its output

    def _by_class(self) -> Tensor:
        scores, truth, weights = (torch.cat(parts) for parts in zip(*self._batches, strict=True))
        if scores[weights != 0].isnan().any():
            return torch.tensor([math.nan])
        return torch.stack([_area(*columns) for columns in zip(scores.T, truth.T, weights.T, strict=True)])


class F1(ClassScore):
    """The harmonic mean of precision and recall."""

    _hits: Tensor | float = 0.0
    _predicted_and_true: Tensor | float = 0.0

    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        self._hits += (weights * (predicted & truth)).sum(0)
        self._predicted_and_true += (weights * predicted + weights * truth).sum(0)

    def _by_class(self) -> Tensor:
        return torch.as_tensor(2 * self._hits / self._predicted_and_true)


def _as_columns(tensor: Tensor) -> Tensor:
    """A tensor (N, K, *) as (M, K), or (N,) as (N, 1), on the CPU."""
    if tensor.dim() == 1:
        return tensor.unsqueeze(1).cpu()
    return tensor.movedim(1, -1).flatten(0, -2).cpu()


def _area(scores: Tensor, truth: Tensor, weights: Tensor) -> Tensor:
    """The weighted share of pairs in which the positive has a higher score than the negative; a tie counts half."""
    _, ranks = torch.unique(scores.nan_to_num(), return_inverse=True)
    positives = torch.bincount(ranks, weights * truth)
    negatives = torch.bincount(ranks, weights * ~truth)
    return (positives * (negatives.cumsum(0) - negatives / 2)).sum() / (positives.sum() * negatives.sum())
