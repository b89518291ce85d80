"""Finds out whether a loss function of torch or Keras takes the mean or the sum over the samples of a batch."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import StrEnum
from functools import partial
from typing import Any

import torch.nn.functional as F
from torch import nn


class LossReduction(StrEnum):
    """How a loss function reduces the losses of a batch's samples to one number."""

    MEAN = "mean"
    SUM = "sum"
    SEVERAL_MEANS = "several means"  # added up, and not all over samples, so that no one weight suits a part of a batch
    UNKNOWN = "unknown"


#: torch's losses whose mean has the same number of terms for each sample. Cross entropy depends on the labels.
_TORCH_MEANS = (
    nn.BCELoss, nn.BCEWithLogitsLoss, nn.HingeEmbeddingLoss, nn.HuberLoss, nn.KLDivLoss, nn.L1Loss, nn.MSELoss,
    nn.MultiLabelMarginLoss, nn.MultiLabelSoftMarginLoss, nn.MultiMarginLoss, nn.PoissonNLLLoss, nn.SmoothL1Loss,
    nn.SoftMarginLoss,
    F.binary_cross_entropy, F.binary_cross_entropy_with_logits, F.hinge_embedding_loss, F.huber_loss, F.kl_div,
    F.l1_loss, F.mse_loss, F.multi_margin_loss, F.multilabel_margin_loss, F.multilabel_soft_margin_loss,
    F.poisson_nll_loss, F.smooth_l1_loss, F.soft_margin_loss,
)  # fmt: skip
_MEANS = ("mean", "batchmean", "sum_over_batch_size", "mean_with_sample_weight")
#: The losses of Keras that relate the samples of a batch to each other.
_KERAS_BATCH_LOSSES = ("circle", "dice", "tversky")


def find_reduction(function: Callable[..., Any]) -> LossReduction:
    """Return how a torch or Keras loss reduces over samples: MEAN, SUM or UNKNOWN. A custom loss is never MEAN."""
    keywords: dict[str, Any] = {}
    if isinstance(function, partial):
        keywords = function.keywords
        function = function.func
    reduction = keywords.get("reduction", getattr(function, "reduction", "mean"))
    if reduction == "sum":
        return LossReduction.SUM
    if keywords.keys() - {"reduction", "beta", "delta", "pos_weight"}:
        return LossReduction.UNKNOWN
    is_mean = any(function is known or type(function) is known for known in _TORCH_MEANS) or _is_keras_mean(function)
    return LossReduction.MEAN if is_mean and reduction in _MEANS else LossReduction.UNKNOWN


def combine_reductions(reductions: Iterable[LossReduction]) -> LossReduction:
    """Return the reduction of several losses added up: SUM if any is, else UNKNOWN if any is, else MEAN."""
    found = set(reductions)
    return next((kind for kind in (LossReduction.SUM, LossReduction.UNKNOWN) if kind in found), LossReduction.MEAN)


def _is_keras_mean(function: Any) -> bool:
    name = getattr(function, "__name__", type(function).__name__)
    is_built_in = str(getattr(function, "__module__", "")).startswith("keras.")
    if is_built_in and name == "LossFunctionWrapper":
        return _is_keras_mean(function.fn)
    return is_built_in and name.lower() not in _KERAS_BATCH_LOSSES
