"""Synchronises the BatchNorm layers of prepared models, so that they use the statistics of the global batch.

With `split_batches`, BatchNorm takes its statistics over all workers wherever they hold parts of a global batch.
Where each worker has a whole batch, as on an unprepared loader, it uses that batch alone.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import nn

from nnlo.comm.torch_group import count_group_ranks
from nnlo.loop.collectives import Collectives
from nnlo.loop.gather.step_group import LoopStepGroup
from nnlo.model.sync_norm.layers import SyncForward, list_norms, use_methods, without_process_group
from nnlo.torch_compat import outside_compiler


def synchronize_norms(collectives: Collectives, model: nn.Module) -> AbstractContextManager[None]:
    """Return a context in which the model's SyncBatchNorm layers use the statistics of all workers.

    `split_batches` or `sync_batchnorm=True` extends that to plain BatchNorm layers, and False turns it off.
    With `micro_batch`, the workers get whole micro-batches from now on, and a layer normalises each by itself.
    """
    option = collectives.options.get("sync_batchnorm")
    is_local = collectives.driver.worker.world_size == 1 or option is False
    if is_local and not count_group_ranks():
        return nullcontext()
    group = LoopStepGroup(collectives)
    includes_plain = bool(option or collectives.options.get("split_batches")) and not is_local
    layers = list_norms(model, includes_plain)
    if layers and not is_local and (splitter := collectives.fetcher.splitter):
        splitter.fixed_size = collectives.options.get("micro_batch")
    methods = {}
    names = {layer: name for name, layer in model.named_modules()}
    for index, layer in enumerate(layers):
        number = collectives.state.norm_names.add(model, names.get(layer, str(index)))
        is_idle = collectives.progress.is_finished and not layer.training and layer.running_mean is not None
        if not (is_idle or isinstance(layer.forward, NormForward)):  # the latter in a layer that two models share
            methods[layer] = NormForward(model, layer, group, number, is_local).methods
    return use_methods(methods.items())


class NormForward(SyncForward):
    """Replaces a BatchNorm layer's `forward`, to use all workers' statistics when the input is a sharded batch.

    With `is_local`, the layer always normalises this worker's samples alone.
    """

    def __init__(self, model: nn.Module, layer: nn.Module, group: LoopStepGroup, number: int, is_local: bool) -> None:
        super().__init__(model, layer, group, number)
        self._loop_group = group
        self._is_local = is_local

    @property
    def _is_in_step(self) -> bool:
        return self._loop_group.has_part or super()._is_in_step

    @outside_compiler
    def _run_with_statistics(self, *arguments: Any, **keywords: Any) -> Any:
        is_local = self._is_local or self._loop_group.has_micro_batches
        if not is_local and self._is_in_step:
            return super()._run_with_statistics(*arguments, **keywords)
        # Outside a step, a `SyncBatchNorm` on a GPU is left to the script's process group. On a CPU, torch refuses.
        is_on_cpu = any(getattr(value, "is_cpu", False) for value in (*arguments, *keywords.values()))
        if not (is_local or is_on_cpu):
            return self.__wrapped__(*arguments, **keywords)
        with without_process_group(self._layer):
            return self.__wrapped__(*arguments, **keywords)
