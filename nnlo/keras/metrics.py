"""Reads the metric objects of a Keras model, which its own `compute_loss` and `compute_metrics` update."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from nnlo.adapter import is_keras
from nnlo.keras.backend import import_keras, swap_values
from nnlo.keras.module import KerasModule, name_outputs
from nnlo.model.batch_step import MetricTracker
from nnlo.model.metrics import METRICS

#: Keras' names of metrics whose second name in the history is not among the aliases of `METRICS`.
_SHORT_NAMES = {"categorical_accuracy": "acc", "sparse_categorical_accuracy": "acc", "f1_score": "f1"}
_MODES = {"up": "max", "down": "min"}


class KerasMetrics(MetricTracker):
    """The metrics of a model. `accuracy` is a further one for its first output, which is dropped if it has its own."""

    def __init__(self, module: KerasModule, accuracy: Any) -> None:
        self.accuracy = accuracy
        self._module = module
        self._metrics: dict[str, Any] = {}
        self._additive: dict[str, Any] = {}
        self._variables: list[Any] = []

    def find_metrics(self, validate_batch: Callable[[], object], excluded: Collection[str]) -> None:
        """Find the metrics, and those whose variables double if `validate_batch` is called a second time."""
        self.reset()
        validate_batch()
        own = self._list_own_metrics()
        self._metrics = {name: metric for name, metric in self._add_short_names(own).items() if name not in excluded}
        self.accuracy = self.accuracy if self._metrics.get("acc") is self.accuracy else None
        outputs = name_outputs(self._module.shared_model)
        if self.accuracy is not None:
            shown_name = f"{outputs[0]}_acc" if len(outputs) > 1 else "acc"
            own.setdefault(shown_name, self.accuracy)
            self._metrics.setdefault(shown_name, self.accuracy)
        once = {name: [v.value.clone() for v in metric.variables] for name, metric in self._metrics.items()}
        validate_batch()
        for name, metric in self._metrics.items():
            pairs = zip(metric.variables, once[name], strict=True)
            if once[name] and all(torch.allclose(v.value, 2 * old, equal_nan=True) for v, old in pairs):
                self._additive[name] = metric
        self._variables = list({id(v): v for metric in self._additive.values() for v in metric.variables}.values())
        self.size = sum(variable.value.numel() for variable in self._variables)
        self.is_additive = self._additive.keys() == self._metrics.keys()
        self.names = tuple(_read_results(self._additive))
        self.validation_names = tuple(_read_results(self._metrics))
        repeated = {name: m for name, m in self._metrics.items() if name not in own}
        own_results = _read_results(own)
        self.aliases = tuple(name for name in _read_results(repeated) if name not in own_results)
        self.modes = {name: _MODES.get(getattr(metric, "_direction", "")) for name, metric in self._metrics.items()}
        self.modes |= {name: "min" for name in self._metrics if name.endswith("loss")}
        self.modes |= {name: "max" for name, metric in self._metrics.items() if metric is self.accuracy}
        self.reset()

    def _list_own_metrics(self) -> dict[str, Any]:
        """The objects by Keras' names."""
        model = self._module.shared_model
        metrics: dict[str, Any] = {}
        for metric in model.metrics:
            is_compiled = is_keras(metric, "CompileMetrics")
            metrics.update(zip(metric.result(), metric.metrics, strict=True) if is_compiled else {metric.name: metric})
        return metrics

    def _add_short_names(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """The model's metrics and `accuracy`; the metrics of the first output also by nnlo's names."""
        model = self._module.shared_model
        metrics = dict(own)
        for name, metric in own.items():
            kind = name.removeprefix(f"{name_outputs(model)[0]}_").lower()
            if (kind := _SHORT_NAMES.get(kind, kind)) in METRICS and getattr(metric, "k", 5) == 5:
                metrics.setdefault(METRICS.canonical(kind), metric)
        return metrics if self.accuracy is None else {"acc": self.accuracy} | metrics

    @contextmanager
    def record_batch(self) -> Iterator[list[Tensor]]:
        """Yield what the body, a batch of training, adds to the variables. Those of a validation stay as they are."""
        state = [import_keras().ops.zeros(variable.shape, variable.dtype) for variable in self._variables]
        with swap_values(self._variables, state):
            yield state
        for name in self._metrics.keys() - self._additive.keys():
            self._metrics[name].reset_state()

    def reset(self) -> None:
        with self._module.bound() as model:
            for metric in [*model.metrics, *self._metrics.values()]:
                metric.reset_state()

    def read_validation(self) -> list[Tensor]:
        with self._module.bound():
            return [variable.value.detach().to("cpu", copy=True) for variable in self._variables]

    def add_validation(self, state: Sequence[Tensor]) -> None:
        with self._module.bound():
            for variable, value in zip(self._variables, state, strict=True):
                variable.assign_add(value.to(variable.value.device))

    def compute_validation(self) -> dict[str, float]:
        with self._module.bound():
            return _read_results(self._metrics)

    def compute(self, state: Sequence[float]) -> dict[str, float]:
        numbers = torch.tensor(state, dtype=torch.float64, device="cpu")
        parts = torch.split(numbers, [v._value.numel() for v in self._variables])
        values = [part.view(v.shape).to(v._value.dtype) for part, v in zip(parts, self._variables, strict=True)]
        with self._module.bound(), swap_values(self._variables, values):
            return _read_results(self._additive)


def _read_results(metrics: Mapping[str, Any]) -> dict[str, float]:
    """The results by name. One with several numbers is their mean, followed by each of them."""
    results = {}
    for name, metric in metrics.items():
        result = metric.result()
        by_key = result if isinstance(result, dict) else {name: result}
        for key, value in by_key.items():
            numbers = import_keras().ops.convert_to_tensor(value).flatten().tolist()
            results[key] = sum(numbers) / len(numbers)
            if len(numbers) > 1:
                results |= {f"{key}_{position}": float(number) for position, number in enumerate(numbers)}
    return results
