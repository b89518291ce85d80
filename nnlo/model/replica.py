"""Puts a model, its loss, its metrics and its batches on a device."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import torch
from torch import nn

from nnlo.errors import OptionsError, describe_error
from nnlo.model.losses import Loss
from nnlo.model.metrics import DatasetMetric, Metric
from nnlo.model.step.evaluation import evaluate
from nnlo.observer import Observer
from nnlo.runtime.accelerator import use_device
from nnlo.runtime.watchdog import watched_batches
from nnlo.tensors.named import list_parts
from nnlo.tensors.placement import HOST, device_of, list_attribute_tensors, move_attributes, move_module, placed_on
from nnlo.tensors.staging import Staging

T = TypeVar("T")


def place_model(module: nn.Module, device: torch.device) -> None:
    """Move the model to a device. Raises OptionsError."""
    try:
        move_module(module, device)
    except Exception as error:
        reason = f"the model cannot be on {device} ({describe_error(error)})"
        raise OptionsError(f"--device: {reason}: use fewer ranks per GPU, or give --device cpu") from error
    if Observer.current:
        Observer.current.see_model(module)


def try_on_device(module: nn.Module, trial: Callable[[], T]) -> T:
    """The result of `trial`, which runs the model.

    Tensors that the model has not registered may be meant to stay where they are, and follow only if it fails so.
    """
    device = device_of(module)
    if any(tensor.device != device for tensor in list_attribute_tensors(module)):
        with suppress(OptionsError, RuntimeError):
            return trial()
        move_attributes(module, device)
    try:
        return trial()
    except OptionsError as error:
        if device == HOST or "device" not in str(error):
            raise
        raise OptionsError(f"--device: on {device} {error}; or give --device cpu") from error


def batch_on_device(batch: Any, module: nn.Module) -> tuple[Any, Any]:
    """The `x` and `y` of a batch on the model's device."""
    return move_batch(Staging(device_of(module)), (batch.x, batch.y))


def move_batch(staging: Staging, batch: T) -> T:
    """The batch on the device of `staging`."""
    if staging.device == HOST:
        return batch
    with torch.enable_grad():  # which keeps `requires_grad`
        moved: T = staging.finish_batch(staging.start_batch(batch))
    return moved


def evaluate_on_device(
    module: nn.Module, batches: Iterable[tuple[Any, ...]], loss: Loss, metrics: Sequence[Metric]
) -> dict[str, float]:
    """Like `nnlo.model.evaluate`, but the batches are moved to the device of the model, the loss and the metrics."""
    staging = Staging(device_of(module))
    use_device(staging.device)  # validation may have a thread of its own
    return evaluate(module, (move_batch(staging, batch) for batch in watched_batches(batches)), loss, metrics)


def place_objective(
    loss: Loss, metrics: Sequence[Metric], device: torch.device, module: nn.Module | None = None
) -> tuple[Loss, tuple[Metric, ...]]:
    """The loss and the metrics with their tensors, such as class weights, on `device`; the originals stay as they are.

    They keep referring to `module` itself. A metric of a whole data set goes to a device with each pass.
    """
    if device == HOST and not torch.accelerator.is_available():
        return loss, tuple(metrics)
    shared: list[object] = [loss.step]
    if module is not None:
        shared.extend(list_parts(module))
    placed = (placed_on(metric, HOST if isinstance(metric, DatasetMetric) else device, shared) for metric in metrics)
    return placed_on(loss, device, shared), tuple(placed)
