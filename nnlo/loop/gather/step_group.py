"""The all-reduce of a custom loop's synchronised BatchNorm layers."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from nnlo.errors import TrainingError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import IteratorState
from nnlo.loop.gather.held_part import HeldPart
from nnlo.loop.rendezvous import name_loader
from nnlo.loop.roles.norm_names import CURES, NormNames
from nnlo.loop.roles.step_rendezvous import RECORD, Rows


class LoopStepGroup:
    """The `StepGroup` of a custom loop: sums a synchronised layer's statistics and gradients over the workers.

    A forward pass counts as part of a training step wherever the script may be training.
    """

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._fetcher = collectives.fetcher
        self._state = collectives.state
        self._held = HeldPart(collectives)

    @property
    def has_part(self) -> bool:
        """Whether the script is working on its slice of a batch under `split_batches`, in training or an evaluation."""
        evaluation = self._held.evaluation
        return (evaluation.shard.is_split if evaluation else bool(self._fetcher.splitter)) and self._held.is_held

    @property
    def has_micro_batches(self) -> bool:
        """Whether `Run.accumulate` is working through micro-batches, of which the workers may have unequal numbers."""
        return self._collectives.is_in_accumulation

    @property
    def is_in_step(self) -> bool:
        if not self._collectives.rendezvous.is_lockstep or self._collectives.progress.is_finished:
            return False
        iterator = self._fetcher.find_reading() or self._fetcher.find_training()
        if iterator is not None and iterator.source.trains:
            return True
        repeated = self._state.iterators.repeated
        counts_steps = self._collectives.progress.policy.counts_steps
        goes_on = repeated and (counts_steps or repeated.state is IteratorState.REPEATED)
        return torch.is_grad_enabled() and bool(self._held.has_training_batch or goes_on or not self._fetcher.first)

    def counts(self, x: Tensor) -> bool:
        return not self._held.is_padding([x])

    @property
    def sums_on_device(self) -> bool:
        driver = self._collectives.driver
        return driver.allreduce is not None and driver.device_group is not None

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        return self._add_up(layer, vector)

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        return self._add_up(-layer, vector)

    def _add_up(self, place: int, vector: Tensor) -> Tensor:
        """Return the sum of `vector` over the workers, after checking that all are at the same layer.

        `place` is the number of the layer, negated in a backward pass.
        """
        collectives = self._collectives
        driver = collectives.driver
        if driver.worker.world_size == 1:
            return vector
        self._state.has_gathered = True
        call = self._state.norm_names.describe(place, len(vector))
        iterator = collectives.begin_call(call)
        total: Tensor | None
        if worker := driver.allreduce:
            worker.rendezvous.loader = name_loader(iterator)
            rows, total = driver.ask(partial(worker.rendezvous.call_layer, place, vector))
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
