"""Keras' `BatchNormalization` over the global batch: the workers pool the moments that each layer has measured."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from nnlo.keras.module import KerasModule
from nnlo.model.step_group import StepGroup
from nnlo.model.sync_norm.statistics import LayerSums, pool_moments


class PooledMoments:
    """Stands for the `_moments` of a layer, and returns the mean and the variance of all workers' samples.

    Args:
        module: The model.
        layer: One of its layers, at any depth.
        group: The workers.
        number: The layer's number among those that are synchronised, from 1.
    """

    def __init__(self, module: KerasModule, layer: Any, group: StepGroup, number: int) -> None:
        self._layer = layer
        self._measure = layer._moments
        self._group = _ReleasingGroup(module, group)
        self._number = number

    def __call__(self, inputs: Tensor, mask: Tensor | None) -> tuple[Tensor, Tensor]:
        mean, variance = self._measure(inputs, mask)
        if not self._group.is_in_step:
            return mean, variance
        count: int | Tensor = inputs.numel() // mean.numel()
        if mask is not None:
            count = mask.bool().unsqueeze(-1).expand_as(inputs).sum(self._layer._reduction_axes)
        sums = LayerSums(self._group, self._number, self._layer.epsilon)
        pooled_mean, pooled_variance = pool_moments(sums, count, mean.flatten(), variance.flatten())
        return pooled_mean.view_as(mean), pooled_variance.view_as(variance)


class _ReleasingGroup:
    """A `StepGroup` that lets go of the Keras model while it waits: rank 0 may then need it for its other role."""

    def __init__(self, module: KerasModule, group: StepGroup) -> None:
        self._module = module
        self._group = group

    @property
    def is_in_step(self) -> bool:
        return self._group.is_in_step

    @property
    def is_counted(self) -> bool:
        return self._group.is_counted

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        with self._module.released():
            return self._group.add_up(layer, vector)

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        with self._module.released():
            return self._group.add_up_gradients(layer, vector)
