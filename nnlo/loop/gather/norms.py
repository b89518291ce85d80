"""The statistics of all workers within the forward pass of a prepared BatchNorm layer."""

from __future__ import annotations

from typing import Any

from torch import nn

from nnlo.model.global_batch.step_group import StepGroup
from nnlo.model.sync_norm.layers import SyncForward, without_process_group
from nnlo.torch_compat import outside_compiler


class NormForward(SyncForward):
    """The `forward` of a prepared layer, which a script may also run by itself, and beside a process group.

    With `is_local`, the layer always normalises this worker's samples alone.
    """

    def __init__(self, model: nn.Module, layer: nn.Module, group: StepGroup, number: int, is_local: bool) -> None:
        super().__init__(model, layer, group, number)
        self._is_local = is_local

    @outside_compiler
    def _run_with_statistics(self, *arguments: Any, **keywords: Any) -> Any:
        if not self._is_local and self._group.is_in_step:
            return super()._run_with_statistics(*arguments, **keywords)
        # Outside a step, a `SyncBatchNorm` on a GPU is left to the script's process group. On a CPU, torch refuses.
        is_on_cpu = any(getattr(value, "is_cpu", False) for value in (*arguments, *keywords.values()))
        if not (self._is_local or is_on_cpu):
            return self.__wrapped__(*arguments, **keywords)
        with without_process_group(self._layer):
            return self.__wrapped__(*arguments, **keywords)
