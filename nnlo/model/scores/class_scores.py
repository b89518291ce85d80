"""AUC, F1 and means over the labels of a whole data set, from the classes' scores in each batch.

Each class is compared with the rest, and the result is the mean over the classes for which it is defined. Shapes: M
labels, C classes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.labels import AccuracyLabels, LabelsError, ProbabilityLabels, is_single_logit


class ClassScore(ABC):
    """Collects the batches of one pass. Of two classes that exclude each other, only the second is scored.

    Args:
        threshold: A single output above it means that the class is present. It is 0 for logits, above 0 for
            probabilities, and below 0 for their logarithms.
        is_multilabel: Whether each of several outputs is a decision of its own.
    """

    def __init__(self, threshold: float, is_multilabel: bool) -> None:
        self._threshold = threshold
        self._is_multilabel = is_multilabel
        self._labels = ProbabilityLabels("a metric for classes") if is_multilabel else AccuracyLabels()
        self._has_probabilities = threshold > 0

    def update(self, output: Tensor, target: Tensor, weights: Tensor | None = None) -> None:
        """Add an output (N, K, *) or (N,), its labels, and weights that broadcast to it. Raises LabelsError."""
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
            scores = scores if self._threshold > 0 else scores.softmax(1)
            self._has_probabilities = True
            first_class = int(len(classes) == 2)
        tensors = (scores, predicted, truth, weights)
        columns = (one.unsqueeze(1) if one.dim() == 1 else one.movedim(1, -1).flatten(0, -2) for one in tensors)
        self._add(*(tensor.cpu()[:, first_class:] for tensor in columns))

    @abstractmethod
    def compute(self) -> Any:
        """The score of all batches; NaN if no class has one."""

    def check(self) -> Any:
        """A trial value after a first small batch. Raises OptionsError if `compute` would fail for any data set."""
        return self.compute()

    @abstractmethod
    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        """Add a batch, as tensors (M, C) on the CPU."""

    def _as_probabilities(self, scores: Tensor) -> Tensor:
        """The probabilities for the scores that `_add` has got."""
        if self._has_probabilities:
            return scores
        return scores.exp() if self._threshold else scores.sigmoid()


class ScoreByLabels:
    """A score for which the labels tell whether classes exclude each other: they do if all rows are one-hot or soft.

    `make_score` is given `is_multilabel`.
    """

    def __init__(self, make_score: Callable[[bool], ClassScore]) -> None:
        self._candidates = [make_score(False), make_score(True)]

    def update(self, output: Tensor, target: Tensor, weights: Tensor | None = None) -> None:
        """Add a batch to each candidate that its labels fit. Raises LabelsError if they fit none."""
        errors = []
        may_be_one_mask = output.dim() == 3 or output.shape[-1:] == (1,)  # whose rows would count as classes
        if is_single_logit(output) or may_be_one_mask:
            del self._candidates[1:]
        for score in list(self._candidates):
            try:
                score.update(output, target, weights)
            except LabelsError as error:
                errors.append(error)
                self._candidates.remove(score)
        if not self._candidates:
            raise errors[0]

    def compute(self) -> Any:
        return self._candidates[0].compute()

    def check(self) -> Any:
        """See `ClassScore.check`; one candidate has to pass."""
        with suppress(OptionsError):
            return self._candidates[-1].check()
        return self._candidates[0].check()


class Auc(ClassScore):
    """The area under the ROC curve. It keeps all scores, since it depends on their order."""

    def __init__(self, threshold: float, is_multilabel: bool) -> None:
        super().__init__(threshold, is_multilabel)
        self._batches: list[tuple[Tensor, Tensor, Tensor]] = []

    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        self._batches.append((scores.clone(), truth, weights))  # a model may reuse the memory of its output

    def compute(self) -> float:
        scores, truth, weights = (torch.cat(parts) for parts in zip(*self._batches, strict=True))
        if scores[weights != 0].isnan().any():
            return math.nan
        areas = [_area(*columns) for columns in zip(scores.T, truth.T, weights.T, strict=True)]
        return torch.stack(areas).nanmean().item()


class F1(ClassScore):
    """The harmonic mean of precision and recall."""

    _hits: Tensor | float = 0.0
    _predicted_and_true: Tensor | float = 0.0

    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        self._hits += (weights * (predicted & truth)).sum(0)
        self._predicted_and_true += (weights * predicted + weights * truth).sum(0)

    def compute(self) -> float:
        return torch.as_tensor(2 * self._hits / self._predicted_and_true, device="cpu").nanmean().item()


class MeanScore:
    """The mean over all labels that count of `score(output, labels)`, which has a value for each label."""

    def __init__(self, score: Callable[[Tensor, Tensor], Tensor]) -> None:
        self._score = score
        self._total = 0.0
        self._count = 0

    def update(self, output: Tensor, target: Tensor, counted: Tensor | None = None) -> None:
        """Add a batch. `counted` is a mask for its labels; None if all count."""
        scores = self._score(output, target).flatten()
        if counted is not None:
            scores = scores[counted.flatten()]
        self._total += float(scores.sum(dtype=torch.float64))
        self._count += len(scores)

    def compute(self) -> float:
        """The mean; NaN if no label has counted."""
        return self._total / self._count if self._count else math.nan

    check = compute


def _area(scores: Tensor, truth: Tensor, weights: Tensor) -> Tensor:
    """The weighted share of pairs in which the positive has a higher score than the negative; a tie counts half."""
    _, ranks = torch.unique(scores.nan_to_num(), return_inverse=True)
    positives = torch.bincount(ranks, weights * truth)
    negatives = torch.bincount(ranks, weights * ~truth)
    return (positives * (negatives.cumsum(0) - negatives / 2)).sum() / (positives.sum() * negatives.sum())
