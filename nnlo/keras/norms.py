"""Keras' `BatchNormalization` on several workers: its moving statistics, and its moments over the global batch."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from nnlo.adapter import NormLayer, is_keras
from nnlo.keras.module import KerasModule
from nnlo.model.global_batch.step_group import StepGroup
from nnlo.model.sync_norm.statistics import LayerSums, pool_moments

#: The momentum, the mean and the spread of a layer, by the names of its attributes.
_STATISTICS = [("momentum", "moving_mean", "moving_variance")]
#: With `renorm`, the variance is no moving average: Keras derives it from the deviation in every step.
_RENORM_STATISTICS = [("momentum", "moving_mean", "moving_stddev"), ("renorm_momentum", "renorm_mean", "renorm_stddev")]


def list_moving_statistics(module: KerasModule) -> list[NormLayer]:
    """The statistics of the model's `BatchNormalization` layers, at any depth."""
    names = {id(variable): name for name, variable in module.variables_by_name.items()}

    def describe(layer: Any, momentum: str, mean: str, spread: str) -> NormLayer:
        return NormLayer(
            module,
            names[id(getattr(layer, mean))],
            names[id(getattr(layer, spread))],
            read_momentum=lambda: 1 - float(getattr(layer, momentum)),  # Keras' is the share of the old value
            is_frozen=lambda: not layer.trainable,
        )

    return [
        describe(layer, *attributes)
        for layer in module.shared_model._flatten_layers()
        if is_keras(layer, "BatchNormalization") and id(getattr(layer, "moving_mean", None)) in names
        for attributes in (_RENORM_STATISTICS if getattr(layer, "renorm", False) else _STATISTICS)
    ]


class PooledMoments:
    """Stands for the `_moments` of a layer, and returns the mean and the variance of all workers' samples."""

    def __init__(self, layer: Any, group: StepGroup, number: int) -> None:
        self._layer = layer
        self._measure = layer._moments
        self._group = group
        self._number = number  # the layer's number among the synchronised layers, from 1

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
