"""Synchronises the BatchNorm layers of prepared models, so that they use the statistics of the global batch.

With `split_batches`, BatchNorm takes its statistics over all workers wherever they hold parts of a global batch.
Where each worker has a whole batch, as on an unprepared loader, it uses that batch alone.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.comm.torch_group import count_group_ranks
from nnlo.comm.unasked_group import count_script_collectives
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import warn_once
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import IteratorState
from nnlo.loop.gather.held_part import HeldPart
from nnlo.loop.handover import Stage
from nnlo.loop.rendezvous import name_loader
from nnlo.loop.roles.norm_names import CURES, NormNames
from nnlo.loop.roles.step_rendezvous import RECORD, Rows
from nnlo.model.inspect.walker import is_users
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
    group = _LoopStepGroup(collectives)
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

    def __init__(self, model: nn.Module, layer: nn.Module, group: _LoopStepGroup, number: int, is_local: bool) -> None:
        super().__init__(model, layer, group, number)
        self._loop_group = group
        self._is_local = is_local
        self._has_own_code = bool(self.hidden) or is_users(type(layer).forward.__module__)
        self._calls_before = 0.0

    def _count_calls(self) -> float:
        return self._loop_group.collectives.combinations + count_script_collectives() if self._has_own_code else 0.0

    def _report_own_code(self, has_statistics: bool) -> None:
        """A layer that has made a collective call has the statistics of all workers by itself."""
        if has_statistics and self._count_calls() == self._calls_before:
            message = f"{self._describe_own_code()}, or give sync_batchnorm=False for each worker's own"
            if self._layer.training and not self._loop_group.collectives.progress.is_finished:
                raise OptionsError(message)
            warn_once(message)

    @property
    def _is_in_step(self) -> bool:
        return self._loop_group.has_part or super()._is_in_step

    @outside_compiler
    def _run_with_statistics(self, *arguments: Any, **keywords: Any) -> Any:
        # The workers may have unequal numbers of micro-batches.
        is_local = self._is_local or self._loop_group.collectives.is_in_accumulation
        if not is_local and self._is_in_step:
            self._loop_group.collectives.state.close_scores()
            self._calls_before = self._count_calls()
            return super()._run_with_statistics(*arguments, **keywords)
        # Outside a step, a `SyncBatchNorm` on a GPU is left to the script's process group. On a CPU, torch refuses.
        is_on_cpu = any(getattr(value, "is_cpu", False) for value in (*arguments, *keywords.values()))
        if not (is_local or is_on_cpu):
            return self.__wrapped__(*arguments, **keywords)
        with without_process_group(self._layer):
            return self.__wrapped__(*arguments, **keywords)


class _LoopStepGroup:
    """The `StepGroup` of a custom loop: sums a synchronised layer's statistics and gradients over the workers.

    A forward pass counts as part of a training step wherever the script may be training.
    """

    def __init__(self, collectives: Collectives) -> None:
        self.collectives = collectives
        self._fetcher = collectives.fetcher
        self._state = collectives.state
        self._held = HeldPart(collectives)

    @property
    def has_part(self) -> bool:
        """Whether the script is working on its slice of a batch under `split_batches`, in training or an evaluation."""
        evaluation = self._held.evaluation
        return (evaluation.shard.is_split if evaluation else bool(self._fetcher.splitter)) and self._held.is_held

    @property
    def is_in_step(self) -> bool:
        if not self.collectives.rendezvous.is_lockstep or self.collectives.progress.is_finished:
            return False
        iterator = self._fetcher.find_reading() or self._fetcher.find_training()
        if iterator is not None and iterator.source.trains:
            return True
        repeated = self._state.iterators.repeated
        counts_steps = self.collectives.progress.policy.counts_steps
        goes_on = repeated and (counts_steps or repeated.state is IteratorState.REPEATED)
        return torch.is_grad_enabled() and bool(self._held.has_training_batch or goes_on or not self._fetcher.first)

    def counts(self, x: Tensor) -> bool:
        return not self._held.is_padding([x])

    @property
    def sums_on_device(self) -> bool:
        driver = self.collectives.driver
        return driver.allreduce is not None and driver.device_group is not None

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        return self.add_up(-layer, vector)

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        """Return the sum of `vector` over the workers, after checking that all are at the same layer.

        `layer` is the number of the layer, negated in a backward pass.
        """
        collectives = self.collectives
        driver = collectives.driver
        if driver.worker.world_size == 1:
            return vector
        self._state.has_gathered = True
        call = self._state.norm_names.describe(layer, len(vector))
        iterator = collectives.begin_call(call)
        if iterator and iterator.source.trains and driver.handover.stage is Stage.DONE:
            iterator.is_joined = True  # as in `update_bn`, these statistics are the result of the pass
        total: Tensor | None
        if worker := driver.allreduce:
            worker.rendezvous.loader = name_loader(iterator)
            rows, total = driver.ask(partial(worker.rendezvous.call_layer, layer, vector))
            if rows is not None:
                _check_places(rows[:, RECORD : RECORD + 2], self._state.norm_names)
                if total is not None:
                    return total
                if not vector.is_cpu:
                    vector = vector.clone()
                    driver.ask(partial(worker.rendezvous.attempt, partial(worker.mean.add_up, vector)))
                    return vector
                total = driver.ask(partial(worker.rendezvous.add_up, vector))
                return vector if total is None else total
        elif (total := collectives.all_reduce(call, vector, len(collectives.exchange(call)))) is not None:
            return total
        # A worker is lost or has left its loop: those that remain, if they go on with this batch, gather their vectors.
        return torch.stack([answer.value for answer in collectives.exchange(call, vector.cpu())]).sum(0).to(vector)


def _check_places(records: Rows, names: NormNames) -> None:
    """Raise TrainingError unless all workers are at the same BatchNorm layer and direction, with equally many sums."""
    for other in (records != records[0]).any(1).nonzero()[0][:1]:
        first, second = (names.describe(*records[worker].astype(int).tolist()) for worker in (0, other))
        raise TrainingError(f"worker 0 {first} where worker {other} {second}: {CURES}")
