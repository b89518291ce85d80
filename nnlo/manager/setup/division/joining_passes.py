"""Runs the training step and its loss on the batches of a trial, each time from the same saved state."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from nnlo.data.loader import Batch
from nnlo.errors import describe_error
from nnlo.manager.setup.reachable import SavedMembers
from nnlo.model.checks import run_step
from nnlo.model.global_batch.gathered_loss import get_loss_inputs, join_result
from nnlo.model.global_batch.step_group import GatherCalls
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.trial_modes import differentiable_rnns
from nnlo.model.losses import Loss
from nnlo.model.replica import batch_on_device
from nnlo.model.step import in_mode
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.gather.parts import ListMemory, Outline, Part, Piece
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.named import compute_checksum
from nnlo.tensors.rows import list_rows
from nnlo.tensors.structure import list_arrays

#: The differences that rounding may cause in float32.
_RELATIVE_TOLERANCE = 1e-4
_ABSOLUTE_TOLERANCE = 1e-6


class BatchLoss(NamedTuple):
    """The result of one trial run of the training step and its loss on a batch, or on a slice of a batch.

    Attributes:
        value: The loss; NaN if it has failed.
        weight: The weight of the samples in means.
        tolerance: The relative error that rounding may cause.
        rows: The tensors that the loss was to be computed from, on the host.
        outlines: Those of the `Part` that has these tensors.
        output_bytes: The size of the output.
        failure: The error of the loss, if any.
        is_comparable: False if the samples have influenced each other, as by statistics that the step updates.
        gathers_in_step: Whether the step or the model has called `nnlo.gather`.
        gathers_in_loss: Whether the loss function has called `nnlo.gather`.
    """

    value: float
    weight: float
    tolerance: float
    rows: list[Tensor]
    outlines: list[Outline]
    output_bytes: int
    failure: str
    is_comparable: bool
    gathers_in_step: bool
    gathers_in_loss: bool

    @property
    def rounding(self) -> float:
        """How far rounding may have moved the loss."""
        return self.tolerance * abs(self.value) + _ABSOLUTE_TOLERANCE


@dataclass(frozen=True)
class TrialPasses:
    """Runs the training step and its loss. The caller restores `members` after the last pass.

    Attributes:
        loss: The job's loss, with its step.
        state: The saved model.
        members: The saved values that the user's code reads.
        trains: Selects training mode instead of eval mode.
        lists: What the passes have shown of the lists among the outputs and labels.
    """

    loss: Loss
    state: SavedState
    members: SavedMembers
    trains: bool = False
    lists: ListMemory = field(default_factory=ListMemory)

    @property
    def module(self) -> nn.Module:
        """The model."""
        return self.state.module

    def run(self, batch: Batch, parts: Parts | None = None, doubles: bool = False) -> BatchLoss:
        """Run the step on `batch`.

        With `parts`, the loss gets all workers' joined outputs. With `doubles`, `nnlo.gather` returns each row twice.
        """
        self.members.restore()
        return self._run(batch, 0, parts, doubles)

    def repeat(self, batch: Batch) -> BatchLoss:
        """Run the step with other random numbers: with another seed, and the user's generators after the last pass."""
        return self._run(batch, 1, None, False)

    def _run(self, batch: Batch, seed: int, parts: Parts | None, doubles: bool) -> BatchLoss:
        with (
            isolated_rng(seed),
            self.state.undoing(),
            self.members.guard.undoing(),
            in_mode(self.module, self.trains),
            differentiable_rnns(self.module),  # a step may take derivatives itself
        ):
            return self._compute(batch, seed, parts, doubles)

    def _compute(self, batch: Batch, seed: int, parts: Parts | None, doubles: bool) -> BatchLoss:
        module = self.module
        loss = self.loss.with_step(replace(self.loss.step, defers_loss=True))
        statistics = _checksum_statistics(module)
        with GatherCalls(doubles * batch.samples) as in_step:
            # Keras' added terms stay with each part, and are tried apart.
            result = run_step(module, *batch_on_device(batch, module), loss)._replace(penalty=None)
        inputs = {} if result.loss is not None else get_loss_inputs(result)
        part = Part([Piece(inputs, [batch.samples], self.lists)])
        rows = [tensor.detach().to("cpu", copy=True) for tensor in part.tensors]
        failure = ""
        try:
            with GatherCalls() as in_loss, isolated_rng(seed):
                value = loss.of(join_result(loss, result, batch.samples, parts) if parts else result)
        except Exception as error:
            value = torch.tensor(math.nan, device="cpu")
            failure = describe_error(error)
        relates_samples = in_step.count > 0 or any(map(_always_uses_batch_statistics, module.modules()))
        return BatchLoss(
            value=float(value.detach().cpu()),
            weight=batch.samples if result.weight is None else result.weight,
            tolerance=_choose_tolerance([value, *module.parameters(), *list_arrays(result.output)], loss.step.amp),
            rows=rows,
            outlines=part.outlines,
            output_bytes=sum(tensor.nbytes for tensor in list_rows(result.output)),
            failure=failure,
            is_comparable=not relates_samples and statistics == _checksum_statistics(module),
            gathers_in_step=in_step.count > 0,
            gathers_in_loss=in_loss.count > 0,
        )


def _choose_tolerance(tensors: list[Any], amp: torch.dtype | None) -> float:
    dtypes = {tensor.dtype for tensor in tensors if torch.is_tensor(tensor) and tensor.is_floating_point()}
    epsilon = max(torch.finfo(dtype).eps for dtype in (*dtypes, amp) if dtype is not None)
    return max(4 * epsilon, _RELATIVE_TOLERANCE)


def _always_uses_batch_statistics(layer: nn.Module) -> bool:
    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
    return isinstance(layer, kinds) and not layer.track_running_stats


def _checksum_statistics(module: nn.Module) -> list[int]:
    return [compute_checksum(buffer) for buffer in module.buffers() if buffer.is_floating_point()]
