"""Collects the states of a master's workers for a checkpoint, and sends them back when training resumes.

Updates that are under way are applied as usual. Each reply then asks for the worker's state: the worker processes the
reply, sends its state and pauses. Once all workers have paused, their states are consistent with the centre weights and
with the batches assigned. If training has stopped, the updates under way are dropped, and their batches stay assigned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from nnlo.comm.base import Transport
from nnlo.data.scheduler import BatchSpan
from nnlo.resume.checkpoint import RestoredCheckpoint
from nnlo.roles.coordinator.checkpointer import Checkpointer
from nnlo.storage.blob_channel import BlobChannel, Timeout


class CheckpointBarrier:
    """The channels for the workers' states, and who has paused for the checkpoint under way.

    Args:
        transport: The ranks that exchange updates.
        workers: The peer ids of the workers, in order.
        timeout: Evicts a worker that hangs.
        enabled: Whether the job saves or restores checkpoints.

    Attributes:
        numbers: The number of each worker in checkpoints, from 1, by peer id.
        paused: The workers that are sending their state, and then wait.
    """

    def __init__(self, transport: Transport, workers: Collection[int], timeout: Timeout, enabled: bool) -> None:
        self.numbers = {peer: number for number, peer in enumerate(workers, 1)}
        self.paused: set[int] = set()
        self._channels = {peer: BlobChannel(transport, peer, timeout) for peer in workers} if enabled else {}

    async def collect_states(self, workers: Iterable[int], checkpointer: Checkpointer) -> None:
        await checkpointer.collect([(self.numbers[peer], self._channels[peer]) for peer in workers])

    async def discard_states(self, workers: Iterable[int]) -> None:
        """Receive the states although they are not saved, so that no worker is stuck sending its own."""
        for peer in workers:
            await self._channels[peer].discard()

    def resuming_workers(self, restored: RestoredCheckpoint) -> dict[int, int]:
        """The peer ids, by number, of the workers that go on with their batches; all other batches are assigned anew.

        These are the workers whose state was saved, provided that the number of workers is unchanged.
        """
        if restored.master.workers != len(self.numbers):
            return {}
        return {number: peer for peer, number in self.numbers.items() if restored.has_worker(number)}

    async def send_states(
        self, restored: RestoredCheckpoint, spans: Mapping[int, Sequence[BatchSpan]], uses_deltas: bool
    ) -> None:
        """Send each worker its saved state.

        Args:
            restored: The checkpoint.
            spans: The batches that each worker still has to compute.
            uses_deltas: Whether replies are differences to the weights that a worker holds, and those were saved.
        """
        same_workers = restored.master.workers == len(self.numbers)
        for peer, number in self.numbers.items():
            has_own = restored.has_worker(number)
            preamble = {
                "own": has_own,
                "ranges": [[span.epoch, span.first, span.count] for span in spans[peer]],
                "alike": restored.master.algorithm,  # the master has kept only what all ranks share
                "delta": uses_deltas and same_workers and has_own,
            }
            await self._channels[peer].send_tree(preamble)
            if has_own:
                await self._channels[peer].send_tree(restored.read_worker(number).tree)
