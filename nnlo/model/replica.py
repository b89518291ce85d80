"""A copy of the model on a GPU; the model itself stays in host memory, where ranks exchange its weights."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.errors import OptionsError, describe_error
from nnlo.model.checks import check_training_fit
from nnlo.model.losses import Loss
from nnlo.model.metrics import Metric
from nnlo.model.state import preserve_state
from nnlo.model.step import evaluate
from nnlo.tensors.structure import to_device


class Replica:
    """A copy of `module` on `device`. To evaluate another module of the same kind, it takes over that one's weights."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self.module = copy.deepcopy(module).to(device)
        self.device = device

    def moved(self, value: Any) -> Any:
        """The tensors of a batch, copied to the device."""
        return to_device(value, self.device)

    def random_state(self) -> Tensor | None:
        """The state of the GPU's random number generator, which dropout uses; None on a CPU."""
        return torch.cuda.get_rng_state(self.device) if self.device.type == "cuda" else None

    def set_random_state(self, state: Tensor) -> None:
        torch.cuda.set_rng_state(state, self.device)

    def evaluate(
        self, module: nn.Module, batches: Iterable[tuple[Any, ...]], loss: Loss, metrics: Sequence[Metric] = ()
    ) -> dict[str, float]:
        """Like `nnlo.model.evaluate` for `module`, but computed on the device."""
        with torch.no_grad():
            for target, source in zip(_state_tensors(self.module), _state_tensors(module), strict=True):
                if target.shape == source.shape:  # else a cache that has grown on one of them
                    target.copy_(source)
        return evaluate(self.module, map(self.moved, batches), loss, metrics)


def _state_tensors(module: nn.Module) -> Iterator[Tensor]:
    return chain(module.parameters(), module.buffers())


def replica_of(
    module: nn.Module, device: str, batch: tuple[Any, Any] | None, loss: Loss, metrics: Sequence[Metric]
) -> Replica | None:
    """A copy of the model on a GPU, tested with a small batch if one is given; None if `device` is the CPU.

    Raises OptionsError if the model does not work there.
    """
    if device == "cpu":
        return None
    try:
        if device.startswith("cuda"):
            torch.cuda.set_device(device)
        replica = Replica(module, torch.device(device))
        if batch is not None:
            x, y = replica.moved(batch)
            with preserve_state(replica.module):
                check_training_fit(replica.module, x, y, loss, metrics)
    except OptionsError as error:
        raise OptionsError(f"--device: on {device} {error}") from error
    except Exception as error:
        reason = f"the model cannot be on {device} ({describe_error(error)})"
        raise OptionsError(
            f"--device: {reason}: use registered buffers and fewer ranks a GPU, or give --device cpu"
        ) from error
    return replica
