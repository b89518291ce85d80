"""A model on a device: a worker's is moved there, and rank 0 validates a copy of the one in its own memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError, describe_error
from nnlo.model.checks import check_training_fit
from nnlo.model.losses import Loss
from nnlo.model.metrics import DatasetMetric, Metric
from nnlo.model.state import preserve_state
from nnlo.model.step import evaluate
from nnlo.runtime.accelerator import use_device
from nnlo.tensors.placement import HOST, copy_to, move_attributes, move_module, placed_on
from nnlo.tensors.staging import Staging

#: Tries a model with (x, y), a loss and metrics, all on one device. Raises OptionsError.
Trial = Callable[[nn.Module, Any, Any, Loss, Sequence[Metric]], None]


class Replica:
    """A copy of `module` on `device`. To evaluate another module of the same kind, it takes over that one's weights."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self.module = move_module(copy_to(module, HOST), device)
        self.device = device
        self._staging = Staging(device)

    def moved(self, value: Any) -> Any:
        """The tensors of a batch, copied to the device."""
        return self._staging.finish_batch(self._staging.start_batch(value))

    def evaluate(
        self, module: nn.Module, batches: Iterable[tuple[Any, ...]], loss: Loss, metrics: Sequence[Metric] = ()
    ) -> dict[str, float]:
        """Like `nnlo.model.evaluate` for `module`, but computed on the device."""
        use_device(self.device)  # validation has a thread of its own
        with torch.no_grad():
            for target, source in zip(_state_tensors(self.module), _state_tensors(module), strict=True):
                if target.shape == source.shape:  # else a cache that has grown on one of them
                    self._upload(target, source)
        return evaluate_on(self._staging, self.module, batches, loss, metrics)

    def _upload(self, target: Tensor, source: Tensor) -> None:
        if source.is_cpu and all(each.layout is torch.strided and each.is_contiguous() for each in (target, source)):
            self._staging.upload(target.detach(), source.detach())
        else:
            target.copy_(source)


def _state_tensors(module: nn.Module) -> Iterator[Tensor]:
    return chain(module.parameters(), module.buffers())


def evaluate_on(
    staging: Staging, module: nn.Module, batches: Iterable[tuple[Any, ...]], loss: Loss, metrics: Sequence[Metric]
) -> dict[str, float]:
    """Like `nnlo.model.evaluate`, for a module on the device of `staging`, and all else on the host."""
    if staging.device == HOST:
        return evaluate(module, batches, loss, metrics)
    moved = (staging.finish_batch(staging.start_batch(batch)) for batch in batches)
    return evaluate(module, moved, *place_objective(loss, metrics, staging.device))


def place_objective(loss: Loss, metrics: Sequence[Metric], device: torch.device) -> tuple[Loss, tuple[Metric, ...]]:
    """The loss and the metrics with their tensors, such as class weights, on `device`; the originals stay as they are.

    A metric of a whole data set goes to a device with each pass.
    """
    placed = (placed_on(metric, HOST if isinstance(metric, DatasetMetric) else device) for metric in metrics)
    return placed_on(loss, device, shared=[loss.step]), tuple(placed)


def place_model(
    module: nn.Module,
    device: torch.device,
    batch: tuple[Any, Any] | None,
    loss: Loss,
    metrics: Sequence[Metric],
    trial: Trial = check_training_fit,
) -> None:
    """Move the model to a device, and try it there with a small batch if one is given.

    Tensors that it has not registered may be meant for the host, and follow only if it fails without them.

    Raises:
        OptionsError: If the model does not work there.
    """

    def run_trial() -> None:
        if batch is not None:
            staging = Staging(device)
            x, y = staging.finish_batch(staging.start_batch(batch))
            with preserve_state(module):
                trial(module, x, y, *place_objective(loss, metrics, device))

    try:
        move_module(module, device)
        try:
            run_trial()
        except (OptionsError, RuntimeError):
            move_attributes(module, device)
            run_trial()
    except OptionsError as error:
        raise OptionsError(f"--device: on {device} {error}; or give --device cpu") from error
    except Exception as error:
        raise _placement_error(device, error) from error


def _placement_error(device: torch.device, error: Exception) -> OptionsError:
    reason = f"the model cannot be on {device} ({describe_error(error)})"
    return OptionsError(f"--device: {reason}: use registered buffers and fewer ranks a GPU, or give --device cpu")


def replica_of(
    module: nn.Module, device: str, batch: tuple[Any, Any] | None, loss: Loss, metrics: Sequence[Metric]
) -> Replica | None:
    """A copy of the model on a GPU, tested with a small batch if one is given; None if `device` is the CPU.

    Raises OptionsError if the model does not work there.
    """
    if device == "cpu":
        return None
    try:
        replica = Replica(module, torch.device(device))
    except Exception as error:
        raise _placement_error(torch.device(device), error) from error
    place_model(replica.module, replica.device, batch, loss, metrics)
    return replica
