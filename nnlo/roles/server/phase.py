"""The phase of a master: whether it runs, collects a checkpoint or stops."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import IntEnum

from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.base import Transport
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.context import RankContext
from nnlo.storage.blob_channel import BlobChannel, Timeout


class StopCause(IntEnum):
    NONE = 0
    DONE = 1  # the last epoch or round is over, or a callback or a stopping rule has asked for the stop
    SIGNAL = 2  # the job is preempted, and has its checkpoint
    FAILURE = 3  # such as too many bad updates or lost workers


class MasterPhase:
    """Knows a master's phase and why it stops, and has the channels on which the workers' states travel.

    The phase decides what becomes of an update that arrives, and what the replies say:

    - Running: the update is applied, and replies bring batches.
    - Collecting a checkpoint: the update is applied, but each reply asks for the worker's state. The worker sends it
      and pauses. Once all have paused, their states agree with the centre weights and with the batches assigned.
    - Stopping: the update is dropped, and its batches stay assigned for a resumed run. Replies tell workers to leave.
      A step that a worker has already taken in shared memory still counts.
    - Stopping and collecting, as for the last checkpoint: the update is dropped, and replies ask for the state first.

    A master begins in the first phase, and these events change it:

    - `begin_checkpoint` follows a step at which one is due: by epochs, by time, at the end, or after a signal.
    - `end_checkpoint` follows once all workers have paused, and their states are saved or discarded.
    - `stop` is final. It comes at a sync point, or with a failure. A signal stops only when its checkpoint is saved.
      So does a request to stop at once, if the job has checkpoints; otherwise that stops after the next step.
    """

    def __init__(self, transport: Transport, workers: Collection[int], timeout: Timeout, context: RankContext) -> None:
        self.is_collecting = False
        self.stop_cause = StopCause.NONE
        self.is_signalled = False  # a worker has reported a signal, or rank 0 had one when the checkpoint began
        self.paused: set[int] = set()  # the workers that are sending their state, and then wait
        self.numbers = {peer: number for number, peer in enumerate(workers, 1)}  # in checkpoints, by peer id
        self.channels = {peer: BlobChannel(transport, peer, timeout) for peer in workers if context.sends_states}
        self._signals = context.signals

    @property
    def is_stopping(self) -> bool:
        return self.stop_cause is not StopCause.NONE

    def is_preempted(self) -> bool:
        return self.is_signalled or self._signals.caught is not None

    def stop(self, cause: StopCause) -> None:
        self.stop_cause = max(self.stop_cause, cause)  # the gravest cause counts

    def begin_checkpoint(self) -> None:
        self.is_collecting = True
        self.is_signalled = self.is_preempted()

    def end_checkpoint(self) -> None:
        self.is_collecting = False
        self.paused.clear()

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
        """Send each worker its saved state, and the `spans` of batches that it still has to compute.

        With `uses_deltas`, replies are differences to the weights that a worker holds, and those were saved.
        """
        for peer, number in self.numbers.items():
            has_own = restored.has_worker(number)
            preamble = {
                "own": has_own,
                "ranges": [[span.epoch, span.first, span.count] for span in spans[peer]],
                "alike": restored.master.algorithm,  # the master has kept only what all ranks share
                "delta": uses_deltas and has_own and restored.master.workers == len(self.numbers),
            }
            await self.channels[peer].send_tree(preamble)
            if has_own:
                await self.channels[peer].send_tree(restored.read_worker(number).tree)
