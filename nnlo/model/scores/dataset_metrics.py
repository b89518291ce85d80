"""Computes the metrics that only a whole data set has, in one pass over its batches."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.model.labels import LabelsError, Tensors, first_tensor
from nnlo.model.losses import Loss
from nnlo.model.metrics import DatasetMetric, Metric, ObjectMetric
from nnlo.model.user_code import user_code
from nnlo.model.weighted_loss import WeightedLoss
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import Staging
from nnlo.tensors.structure import list_arrays, list_held_tensors, map_tensors

#: So many bytes of outputs and labels stay on a device before the host waits for them.
_MAX_PENDING_BYTES = 64 << 20


class MetricAccumulators:
    """The state of each `DatasetMetric` among `metrics` during one pass; `loss` gives the weights of the labels."""

    def __init__(self, metrics: Sequence[Metric], loss: Loss) -> None:
        self._metrics = [metric for metric in metrics if isinstance(metric, DatasetMetric)]
        self._loss = loss
        self._accumulators: dict[str, Any] = {}
        self._pending: list[tuple[DatasetMetric, tuple[Any, ...]]] = []
        self._pending_bytes = 0

    def update(self, output: Tensors, target: Tensors) -> None:
        """Add a batch. Raises OptionsError if a metric cannot take it."""
        for metric in self._metrics:
            with user_code(f"metric '{metric.name}'"):
                if metric.name not in self._accumulators:
                    device = next((tensor.device for tensor in list_held_tensors(output)), HOST)
                    self._accumulators[metric.name] = metric.make_accumulator(device, self._loss)
                self._update(metric, output, target)
        if self._pending_bytes > _MAX_PENDING_BYTES:
            self._add_pending()

    def _update(self, metric: DatasetMetric, output: Tensors, target: Tensors) -> None:
        accumulator = self._accumulators[metric.name]
        arguments: tuple[Any, ...]
        with _add_advice(metric, output):
            if isinstance(metric, ObjectMetric):
                accumulator.update(output, target)
                return
            if isinstance(self._loss, WeightedLoss) and not metric.tokens:
                arguments = (first_tensor(output), *self._loss.weighted_labels(output, target))
            else:
                arguments = tuple(metric.align(output, target))
            if arguments[0].is_cpu:
                accumulator.update(*arguments)
                return
        # A model may reuse the memory of its output.
        copies = map_tensors(arguments, lambda tensor: tensor.detach().clone(memory_format=torch.contiguous_format))
        self._pending.append((metric, copies))
        self._pending_bytes += sum(array.nbytes for array in list_arrays(arguments))

    def _add_pending(self) -> None:
        """Bring the batches that are kept on a device to the host, with one wait, and add them there."""
        if not self._pending:
            return
        staging = Staging(self._pending[0][1][0].device)

        def start_download(tensor: Tensor) -> Tensor:
            host = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
            staging.start_download(host, tensor)
            return host

        arrived = [(metric, map_tensors(arguments, start_download)) for metric, arguments in self._pending]
        staging.finish_downloads()
        self._pending = []
        self._pending_bytes = 0
        for metric, arguments in arrived:
            with user_code(f"metric '{metric.name}'"), _add_advice(metric, arguments[0]):
                self._accumulators[metric.name].update(*arguments)

    def compute(self) -> dict[str, float]:
        """The values by name. Raises OptionsError if a metric fails, or does not give one number."""
        self._add_pending()
        values = {}
        for name, accumulator in self._accumulators.items():
            with user_code(f"metric '{name}'"):
                values[name] = _as_number(name, accumulator.compute())
        return values

    def check(self, output: Tensors, target: Tensors) -> None:
        """Try the metrics on a small batch. Raises OptionsError if one cannot take it, or does not give one number."""
        self.update(output, target)
        self._add_pending()
        for metric in self._metrics:
            accumulator = self._accumulators[metric.name]
            value = 0.0
            if isinstance(metric, ObjectMetric):
                with suppress(Exception), warnings.catch_warnings(action="ignore"):  # the samples may be too few
                    value = accumulator.compute()
            else:
                value = accumulator.check()
            _as_number(metric.name, value)


@contextmanager
def _add_advice(metric: DatasetMetric, output: Tensors) -> Iterator[None]:
    try:
        yield
    except LabelsError as error:
        error.fix = f"{metric.advise(output)} (metric '{metric.name}')"
        raise


def _as_number(name: str, value: Any) -> float:
    if isinstance(value, (int, float)):
        return float(value)
    is_array = isinstance(value, (Tensor, np.ndarray, np.generic))
    if is_array and len(value.reshape(-1)) == 1:
        return float(value.item())
    description = f"the shape {tuple(value.shape)}" if is_array else f"a {type(value).__name__}"
    raise OptionsError(f"metric '{name}': compute() gives {description}, not one number: give a metric for each number")
