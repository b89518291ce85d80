"""The steps of `split_batches`, which must equal those of a single process even after a worker is lost."""

from __future__ import annotations

import copy
from collections.abc import Hashable
from typing import Any

from torch.optim import Optimizer

from nnlo.data.loader import mix_seed
from nnlo.loop.collectives import Collectives
from nnlo.loop.generators import LOOSE_PART
from nnlo.loop.state import Gradients
from nnlo.loop.stepping.averaged import AveragedStepping
from nnlo.model.global_batch.same_random import SameNumbers
from nnlo.runtime.rng import RngState
from nnlo.storage.serialize import Tree
from nnlo.training.seeds import SeedPurpose


class SplitStepping(AveragedStepping):
    """Steps for `split_batches`: repeats a step aborted by a lost worker, and keeps random draws reproducible.

    The draws of `same_random`, and the batches drawn for `Run.split`, do not depend on the number of workers.
    """

    def __init__(self, collectives: Collectives) -> None:
        super().__init__(collectives)
        self._before_abort: tuple[Tree, int] | None = None  # the prepared objects, and `LoopState.step`
        self._passes_at_step = 0
        self._progress.on_start.append(self._follow_start)
        self._same_numbers = SameNumbers(self._locate, lambda: self.state.generators.are_workers)
        self.state.generators.same_numbers = self._same_numbers
        self._driver.at_close.callback(delattr, self, "_same_numbers")  # a reference cycle
        self._driver.at_close.callback(self.state.generators.close)

    def _locate(self) -> tuple[Hashable, Hashable]:
        """Return keys for the script's current step and batch, from which `same_random` derives its seed.

        A resumed run repeats the first lines of its epoch in a later step. The last batch of an evaluation may leave a
        worker out, so each batch is a place of its own. All training loaders are one place, since a resumed run
        does not know yet which of them leads.
        """
        state = self.state
        progress = self._progress
        iterator = self._collectives.fetcher.find_reading() if state.generators.are_workers else None
        has_trained = progress.policy.counts_steps or (state.is_within_epoch and not progress.restoring)
        step = (progress.seeding.common_seed, state.epoch, state.step if has_trained else None)
        batch = iterator and (iterator.source.trains or (iterator.source.key, iterator.current.index))
        return step, (batch, state.backward_passes)

    def _follow_start(self, _: object) -> None:
        self._passes_at_step = self.state.backward_passes
        if worker := self._driver.allreduce:
            worker.rewind = self._rewind
            assert self._collectives.fetcher.splitter is not None
            worker.schedule = self._collectives.fetcher.splitter.schedule
            worker.schedule.change(worker.share_policy.shares)

    @property
    def divides_batches(self) -> bool:
        return self._driver.worker.world_size > 1

    def backward(self, *args: Any, **kwargs: Any) -> None:
        self.state.generators.note_loss()
        super().backward(*args, **kwargs)
        if self._is_aborted and self._before_abort is None:
            self._before_abort = copy.deepcopy(self.state.objects.state_dict()), self.state.step
        if self.state.iterators.drawn.fetched and not self.state.iterators.trained:
            self.state.backward_passes += 1
            self._reseed()

    @property
    def _is_aborted(self) -> bool:
        worker = self._driver.allreduce
        return worker is not None and worker.rendezvous.lost is not None

    def _reseed(self) -> None:
        """Reseed the worker's generators, so that the next random batch does not depend on what dropout has drawn.

        Dropout's number of draws depends on the size of this worker's slice, and so on the number of workers.
        """
        job_seed = self._progress.seeding.seeds.training
        seed = mix_seed(job_seed, SeedPurpose.DRAWN_BATCHES, self._driver.stream, self.state.backward_passes)
        with self.state.generators.use_workers():
            RngState.seed_torch(seed)

    def _end_step(self, optimizer: Optimizer | None) -> None:
        if not self._is_aborted:
            self._passes_at_step = self.state.backward_passes
        elif self._progress.policy.counts_steps:  # which ends the micro-step later, after the scheduler's step
            return
        super()._end_step(optimizer)
        iterators = self.state.iterators
        has_further_part = any(iterator.is_exhausted and iterator.is_active for iterator in iterators.trained)
        is_in_pass = any(iterator.is_open for iterator in iterators.of_last_loss)
        is_step_over = is_in_pass or self.handover.micro_step is None  # else another optimizer has yet to step
        if is_step_over and not has_further_part:
            self.state.generators.release(LOOSE_PART)

    def _rewind(self) -> None:
        """Undo what the script did for a step that a lost worker has aborted, such as stepping a scheduler."""
        state = self.state
        state.gradients = Gradients.CLEAN
        self._same_numbers.restart()
        if self._before_abort is None:
            return
        objects, step = self._before_abort
        self._before_abort = None
        state.objects.load_state_dict(objects)
        state.objects.load_late_objects()
        state.objects.end_restoring()
        state.step = step - self._progress.policy.counts_steps
        state.backward_passes = self._passes_at_step
        if state.backward_passes:
            self._reseed()
