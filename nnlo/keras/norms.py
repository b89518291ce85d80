"""Keras' `BatchNormalization` over the global batch: the workers pool the moments that each layer has measured."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from nnlo.model.global_batch.step_group import StepGroup
from nnlo.model.sync_norm.statistics import LayerSums, pool_moments


class PooledMoments:
    """Stands for the `_moments` of a layer, and returns the mean and the variance of all workers' samples.

    Args:
        layer: A layer of the model, at any depth.
        group: The workers.
        number: The layer's number among those that are synchronised, from 1.
    """

    def __init__(self, layer: Any, group: StepGroup, number: int) -> None:
        self._layer = layer
        self._measure = layer._moments
        self._group = group
        self._number = number

    def __call__(self, inputs: Tensor, mask: Tensor | None) -> tuple[Tensor, Tensor]:
        mean, variance = self._measure(inputs, mask)
        if not self._group.is_in_step:
            return mean, variance
        count: int | Tensor = inputs.numel() // mean.numel()
        if mask is not None:
            count = mask.bool().unsqueeze(-1).expand_as(inputs).sum(self._layer._reduction_axes)
        sums = LayerSums(self._group, self._number, self._layer.epsilon, inputs)
        pooled_mean, pooled_variance = pool_moments(sums, count, mean.flatten(), variance.flatten())
        return pooled_mean.view_as(mean), pooled_variance.view_as(variance)
