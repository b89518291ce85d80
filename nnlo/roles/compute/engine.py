"""Computes the batches of a worker's updates, one after the other. `step/part.py` runs the step on each batch."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from nnlo.comm.base import Transport
from nnlo.data.loader import Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import TrainingError
from nnlo.model.inspect.state import describe_unfrozen
from nnlo.observer import Observer
from nnlo.roles.compute.prefetch import Prefetcher
from nnlo.roles.compute.step.attempt import BatchHook
from nnlo.roles.compute.step.part import PartStep
from nnlo.roles.context import RankContext
from nnlo.roles.plan import StepKind
from nnlo.runtime.accelerator import device_generator, read_free_memory
from nnlo.runtime.rng import RngState
from nnlo.training.kind import Groups
from nnlo.training.plan.job_plan import JobPlan

#: Before these updates, nnlo checks the tensors that it takes for constant. So a warning comes early, and costs little.
_STATE_CHECKS = frozenset(8**power for power in range(2, 9))


@dataclass(slots=True)
class ComputeResult:
    """The batches behind one update: `first` to `first + count - 1` of an epoch.

    Attributes:
        samples: The number of samples in these batches.
        busy: The seconds that they took; on a device, without the time in `GradientEngine.wait_for_device`.
        exhausted: The user's generator has ended.
        unread: The samples that count towards the epoch, but were not computed. Either a `collate_fn` has left them
            out, or their batch could not be read, and is then the only batch of the update.
    """

    epoch: int
    first: int
    count: int = 0
    samples: int = 0
    busy: float = 0.0
    exhausted: bool = False
    unread: int = 0


def _keep_small_data(prefetcher: Prefetcher, job: JobPlan, device: torch.device, ranks: int, batch: Batch) -> None:
    """Have the data stay on `device` if they are small beside this rank's share of the memory that is still free."""
    passes = (job.rounds_in_epochs or job.epochs) / (job.topology.workers * job.topology.processes)
    prefetcher.keep_on_device(batch, device, read_free_memory(device) / ranks, passes)


class GradientEngine(PartStep):
    """Reads the batches that were assigned to a worker, and computes the gradients for each update.

    It sends the next batch to the device while the present batch is computed. It takes `PartStep`'s arguments.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, *memory: Any) -> None:
        super().__init__(transport, job, context, *memory)
        self._delay = job.config.delay
        self._local_state = context.local_state
        self._offer_state = context.offer_state
        self._epoch_starts = context.train_data.epoch_starts
        self._replay_check = context.train_data.replay_check
        self._updates = 0
        self._late_check = context.late_check
        self._next_checked_epoch = 1
        self._frozen = {name: one for name, one in context.module.named_parameters() if not one.requires_grad}
        self._keep_data: Callable[[Batch], None] | None = None  # for the first batch, once its step has taken memory
        has_streams = self._staging is not None and self._staging.has_streams
        if has_streams and self.prefetcher.loader.fixed_samples and context.plan.step is not StepKind.CLOSURE:
            self._keep_data = partial(_keep_small_data, self.prefetcher, job, self._device, context.ranks_on_device)

    @property
    def has_batches(self) -> bool:
        return bool(self.prefetcher.spans)

    def pass_settings_to(self, follow: Callable[[Groups], None]) -> None:
        """Call `follow` with the settings that a custom loop gives its optimizer. In `fit`, there are none."""

    def assign(self, span: BatchSpan) -> None:
        """Add a span of batches to compute."""
        self.prefetcher.add(span)

    async def reassign(self, spans: Sequence[BatchSpan]) -> None:
        """Replace all spans that are still to be computed by `spans`."""
        self.prefetcher.restart(spans)

    async def compute(
        self, max_batches: int, before: BatchHook, after: BatchHook, refill: Callable[[], None] | None = None
    ) -> ComputeResult:
        """Compute the gradients of the batches for one update, each between the calls of `before` and `after`.

        `refill` is called before each batch, to assign the next span in time. Without it, all batches are of one span.
        """
        transport = self._transport
        self.metric_sums.zero_()
        self.flat.clear_mutations()
        self.saver.begin_update()
        if self.norms:
            self.norms.begin()
        self._check_constants()
        if self._progress:
            self._progress.heartbeats.postpone()  # rank 0 has just heard of this worker
        span = self.prefetcher.spans[0]
        if self._late_check and self._updates > 1 and span.epoch >= self._next_checked_epoch:
            self._next_checked_epoch = 2 * span.epoch + 1
            self._call_step(self._late_check)
        result = ComputeResult(span.epoch, span.first)
        limit = max_batches if refill else min(max_batches, span.count)
        count_at_exhaustion = None
        while result.count < limit:
            self._watchdog.begin()
            if refill:
                refill()
            if result.count and self._skips_bad_batches and (ahead := await self.prefetcher.peek()) and ahead.fault:
                break  # a batch that cannot be read is an update of its own
            batch = await self._next_batch()
            if batch is None:
                result.exhausted = True
                if refill is None or count_at_exhaustion == result.count:
                    break
                count_at_exhaustion = result.count
                continue
            if batch.fault is not None:
                result.unread = batch.samples
                result.count = 1
                break
            if Observer.current:
                Observer.current.see_numbered_batch([batch.x, batch.y], self.prefetcher.taken)
            mark = transport.trace.now()  # first, so that the span holds all the time that counts as busy
            began = transport.clock()
            batch = await self._compute_batch(batch, before, after)
            if self.norms:
                self.norms.note()
            if self._keep_data and batch.samples:
                self._keep_data(batch)
                self._keep_data = None
            if self._staging and (ahead := self.prefetcher.assemble_next()) and ahead.samples and not ahead.fault:
                self._staged = (ahead, self._staging.start_batch((ahead.x, ahead.y)))
            if self._delay is not None:
                await transport.wait([], transport.clock() + self._delay(transport.id))
            result.busy += transport.clock() - began - self.waited_seconds
            self.waited_seconds = 0.0
            transport.trace.add("compute", mark, batch.samples)
            result.samples += batch.samples
            result.unread += batch.missing
            result.count += 1
        self._watchdog.end()
        if self._frozen:
            self._refuse_unfrozen()
        if self._offer_state:
            await self._offer_state()
        return result

    def _check_constants(self) -> None:
        self._updates += 1
        if self._updates == 2:
            self._local_state.check_removed()
            self.variables.find_new()
        if self._updates in _STATE_CHECKS and self._local_state.warns:
            self._local_state.find_changes()

    def _refuse_unfrozen(self) -> None:
        for name, parameter in self._frozen.items():
            if parameter.requires_grad and parameter.grad is not None:
                raise TrainingError(describe_unfrozen(name))

    def drop_update(self) -> None:
        """Undo what the batches of the last `compute` have left in the model and the loss, for a skipped update."""
        self.saver.drop_update()
        if self.norms:
            self.norms.discard()
        self.missing.void()

    def take_back_update(self) -> None:
        """As `drop_update`, for batches that are to be computed again, and must not be counted twice."""
        self.drop_update()
        self.saver.restore_counters()

    async def _next_batch(self) -> Batch | None:
        return await self.prefetcher.next()

    def _compute_batch(self, batch: Batch, before: BatchHook, after: BatchHook) -> Awaitable[Batch]:
        """Compute this worker's gradient of a batch. Only the leader of a team has more to do than its own part."""
        return self.compute_guarded(batch, before, after) if self._guard else self.compute_part(batch, before, after)

    async def state_dict(self) -> dict[str, Any]:
        """The state of the random generators, here and on a GPU, the loss scale of fp16, and unsent buffers."""
        generator = device_generator(self._device)
        state: dict[str, Any] = {"random": RngState().state_dict(), "step": self._step.state_dict()}
        state["device"] = generator.get_state() if generator else None
        if local := self._local_state.save():
            state["local"] = local
        if self._epoch_starts and (starts := self._epoch_starts.state_dict()):
            state["generator"] = starts  # the set-up loads it, since workers without a saved state may need it too
        if self._replay_check and self._replay_check.orders:
            state["orders"] = self._replay_check.orders
        return state

    async def load_state_dict(self, state: dict[str, Any]) -> None:
        RngState.from_state_dict(state["random"]).restore()
        self._step.load_state_dict(state["step"])
        self._restore_local_state(state.get("local", {}))
        generator = device_generator(self._device)
        if generator and state.get("device") is not None and state["device"].shape == generator.get_state().shape:
            generator.set_state(state["device"])  # else it is from another kind of device

    def complete_own_weights(self) -> None:
        """After a worker has loaded weights of its own, repeat in them what load hooks have done on rank 0."""
        self._local_state.write_adopted(self.flat.vector, self.flat.layout)

    def _restore_local_state(self, saved: dict[str, Any]) -> None:
        self._local_state.restore(saved)
        self._local_state.watch_removed()

    async def close(self) -> None:
        """Called once there is nothing more to compute."""
        if self._late_check and self._updates:
            self._call_step(self._late_check)
        self.prefetcher.drop_device_copy()
        self._staged = None
        self._step.close()
        self.flat.cast_parameters()
        self.flat.write_float_buffers()
