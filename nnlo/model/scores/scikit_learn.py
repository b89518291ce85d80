"""Calls the functions of `sklearn.metrics`: with the labels first, and with values, classes or probabilities."""

from __future__ import annotations

import inspect
import math
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.labels import ElementLabels, Tensors, first_tensor
from nnlo.model.scores.class_scores import ClassScore

Function = Callable[..., Any]

#: With more classes, a metric is not tried before training, which takes memory for the square of their number.
_MAX_TRIED_CLASSES = 1000


def is_from_sklearn(function: object) -> bool:
    """Whether this is a function of `sklearn.metrics`, or a `partial` of one."""
    plain = _unwrap(function)
    return inspect.isfunction(plain) and str(plain.__module__).startswith("sklearn.metrics.")


def refuse_scorer(target: object) -> None:
    """Raises OptionsError for a result of `make_scorer` or `get_scorer`, which needs an estimator."""
    if type(target).__module__.startswith("sklearn.metrics."):
        name = getattr(getattr(target, "_score_func", None), "__name__", "function")
        raise OptionsError(
            f"{target!r} needs an estimator of scikit-learn: give metrics=[{name}], with any settings as "
            f"functools.partial({name}, ...)"
        )


def is_for_regression(function: Function) -> bool:
    """Whether a function of scikit-learn compares values, not classes."""
    return str(_unwrap(function).__module__).endswith("regression")


def read_mode(function: Function) -> str | None:
    """Which is better, "min" or "max", by scikit-learn's documented convention for the names of its functions."""
    ending = _unwrap(function).__name__.rpartition("_")[2]
    return {"score": "max", "corrcoef": "max", "error": "min", "loss": "min", "deviance": "min"}.get(ending)


def compare_values(function: Function, output: Tensors, target: Tensors) -> Any:
    """Call a metric for regression with a row for each sample; NaN if an output is not finite."""
    values = first_tensor(output).cpu().double()
    labels = ElementLabels().prepare(values, first_tensor(target).cpu())
    if not values.isfinite().all():
        return math.nan
    return function(labels.reshape(len(labels), -1).numpy(), values.reshape(len(labels), -1).numpy())


class SklearnScore(ClassScore):
    """A metric for classification, which gets the predicted classes or the probabilities, as its signature asks.

    Raises OptionsError if `function` takes neither.
    """

    def __init__(self, function: Function, threshold: float, is_multilabel: bool) -> None:
        super().__init__(threshold, is_multilabel)
        self._function = function
        self._batches: list[tuple[Tensor, Tensor]] = []
        self._columns = 0
        plain = _unwrap(function)
        parameters = inspect.signature(plain).parameters.keys()
        is_log_loss = "log_loss" in plain.__name__  # whose probabilities older versions call y_pred
        self._takes_probabilities = is_log_loss or bool(parameters & {"y_score", "y_proba", "y_prob"})
        if not (self._takes_probabilities or parameters & {"y_pred", "labels_pred", "y2"}):
            raise OptionsError(
                f"metric '{plain.__name__}' takes neither classes nor probabilities: call it in a function of "
                "(output, labels)"
            )

    def _add(self, scores: Tensor, predicted: Tensor, truth: Tensor, weights: Tensor) -> None:
        counted = (weights != 0).any(1)
        prediction = self._as_probabilities(scores) if self._takes_probabilities else predicted
        self._batches.append((self._convert(truth[counted]), self._convert(prediction[counted])))
        self._columns = truth.shape[1]

    def compute(self) -> Any:
        return self._call(*(torch.cat(parts) for parts in zip(*self._batches, strict=True)))

    def check(self) -> Any:
        """The value for a right prediction of each class, since the samples so far may lack most classes."""
        if self._columns > _MAX_TRIED_CLASSES:
            return math.nan
        truth = torch.eye(max(2, self._columns), self._columns, dtype=torch.bool, device="cpu")
        prediction = truth.double() if self._takes_probabilities else truth
        try:
            with warnings.catch_warnings(action="ignore"):
                return self._call(self._convert(truth), self._convert(prediction))
        except (TypeError, ValueError) as error:
            name = _unwrap(self._function).__name__
            raise OptionsError(
                f"metric '{name}' fails with {len(truth)} classes ({' '.join(str(error).split())}): give its "
                f"settings as functools.partial({name}, ...)"
            ) from error

    def _call(self, truth: Tensor, prediction: Tensor) -> Any:
        if not len(truth) or not prediction.isfinite().all():
            return math.nan
        return self._function(truth.numpy(), prediction.numpy())

    def _convert(self, columns: Tensor) -> Tensor:
        """A single column as a vector, and decisions for classes that exclude each other as class numbers."""
        if columns.is_floating_point():
            return columns.squeeze(1)
        if self._is_multilabel or columns.shape[1] == 1:
            return columns.squeeze(1).long()
        return columns.byte().argmax(1)


def _unwrap(function: Any) -> Any:
    return function.func if isinstance(function, partial) else function
