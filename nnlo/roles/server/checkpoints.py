"""Checkpoints with a parameter server: pausing the workers, saving their states, and returning them on a resume."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.base import Transport
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.roles.server.phase import MasterPhase
from nnlo.storage.blob_channel import BlobChannel, Timeout


class MasterCheckpoints:
    """Takes a master through its checkpoints, and has the channels on which the workers' states travel.

    Methods take the master as an argument, since a reference cycle would keep shared memory open after the training.

    Attributes:
        numbers: The number that each worker has in checkpoints, by peer id.
    """

    def __init__(
        self, transport: Transport, context: RankContext, phase: MasterPhase, workers: Collection[int], timeout: Timeout
    ) -> None:
        self.numbers = {peer: number for number, peer in enumerate(workers, 1)}
        self._channels = {peer: BlobChannel(transport, peer, timeout) for peer in workers if context.sends_states}
        self._phase = phase
        self._message_order = context.message_order

    def begin_if_due(self, master: Coordinator) -> None:
        """If a checkpoint is due, have the replies ask all workers for their states."""
        phase = self._phase
        # A replay pauses wherever the recorded run has saved, even if it saves nothing itself.
        may_pause = master.checkpointer.is_enabled or master.job.config.replay.replay
        if may_pause and phase.may_save and not phase.is_collecting:
            is_due = master.is_checkpoint_due(self._is_training_over(master), phase.has_signal())
            if self._message_order.decide_checkpoint(is_due):
                phase.begin_checkpoint()

    def _is_training_over(self, master: Coordinator) -> bool:
        return self._phase.is_stopping or master.finished or master.stops_at_once

    async def complete(
        self, master: Coordinator, workers: Collection[int], steps: int, gather: Callable[[], Awaitable[None]]
    ) -> None:
        """Save the checkpoint, now that all `workers` have paused. `gather` fetches any further servers' state."""
        phase = self._phase
        checkpointer = master.checkpointer
        if phase.may_save and checkpointer.can_save:
            over = self._is_training_over(master)
            preempting = phase.checkpoint_preempts and not over
            await checkpointer.begin(master.samples_done, steps, over, preempting)
            await checkpointer.collect([(self.numbers[peer], self._channels[peer]) for peer in workers])
            with master.transport.trace.span("saving"):
                await gather()
                checkpointer.commit(master.state_dict, preempting)
            if preempting:
                await master.preempt()
                phase.preempt()
            elif master.stops_at_once:
                phase.finish()
        else:
            for peer in workers:  # or the worker would be stuck sending its state
                await self._channels[peer].discard()
            checkpointer.on_discarded()
        phase.end_checkpoint()

    def resuming_workers(self, restored: RestoredCheckpoint) -> dict[int, int]:
        """The peer ids, by number, of the workers that go on with their batches; all other batches are assigned anew.

        A worker goes on if its state was saved and the number of workers is unchanged.
        """
        if restored.master.workers != len(self.numbers):
            return {}
        return {number: peer for peer, number in self.numbers.items() if restored.has_worker(number)}

    async def send_states(
        self, restored: RestoredCheckpoint, spans: Mapping[int, Sequence[BatchSpan]], uses_deltas: bool
    ) -> None:
        """Send each worker its saved state, and the `spans` of batches that it still has to compute.

        With `uses_deltas`, replies are differences to each worker's weights, and the checkpoint has these weights.
        """
        for peer, number in self.numbers.items():
            has_own = restored.has_worker(number)
            preamble = {
                "own": has_own,
                "ranges": [[span.epoch, span.first, span.count] for span in spans[peer]],
                "alike": restored.master.algorithm,  # the master has kept only what all ranks share
                "delta": uses_deltas and has_own and restored.master.workers == len(self.numbers),
                "local": {} if has_own else restored.read_inherited_state(),
            }
            await self._channels[peer].send_tree(preamble)
            if has_own:
                await self._channels[peer].send_tree(restored.read_worker(number).tree)
