"""The phase of a parameter server: whether it runs, collects a checkpoint or stops."""

from __future__ import annotations

from enum import IntEnum

from nnlo.training.signals import SignalCatcher


class _StopCause(IntEnum):
    """Why a master stops. Of several causes, the highest counts."""

    NONE = 0
    DONE = 1
    SIGNAL = 2
    FAILURE = 3


class MasterPhase:
    """Tells a master what becomes of an update that arrives, and what the replies say.

    - Running: the update is applied, and replies bring batches.
    - Collecting a checkpoint: the update is applied, but each reply asks the worker to send its state and pause.
      Once all workers have paused, their states agree with the centre weights and the assigned batches.
    - Stopping: the update is dropped, and its batches stay assigned for a resumed run. Replies tell workers to leave.
      A step that a worker has already taken in shared memory still counts.
    - Stopping and collecting, as for the last checkpoint: the update is dropped, and replies ask for the state first.

    A master begins by running, and reports each event to a method below. A stop is final.

    Attributes:
        checkpoint_preempts: Whether a signal asks the job to end with the checkpoint under way, or with the next: a
            worker has reported a signal, or rank 0 had one when the checkpoint began.
        paused: The workers that are sending their state, and then wait for the end of the checkpoint.
    """

    def __init__(self, signals: SignalCatcher) -> None:
        self._signals = signals
        self.is_collecting = False
        self._stop_cause = _StopCause.NONE
        self.checkpoint_preempts = False
        self.paused: set[int] = set()

    @property
    def is_stopping(self) -> bool:
        return self._stop_cause is not _StopCause.NONE

    @property
    def is_preempted(self) -> bool:
        """Whether the master stops because of a signal. Any validation that is due is left to the resumed run."""
        return self._stop_cause is _StopCause.SIGNAL

    @property
    def may_save(self) -> bool:
        """Whether a checkpoint may be saved: also when training is done, but not after a failure or a preemption."""
        return self._stop_cause <= _StopCause.DONE

    def has_signal(self) -> bool:
        """Whether any rank is known to have caught a signal."""
        return self.checkpoint_preempts or self._signals.caught is not None

    # Events.

    def on_worker_signal(self) -> None:
        """A worker has caught a signal. Training goes on until a checkpoint is saved."""
        self.checkpoint_preempts = True

    def begin_checkpoint(self) -> None:
        """A checkpoint is due after a step: by epochs, by time, at the end of training, or after a signal."""
        self.is_collecting = True
        self.checkpoint_preempts = self.has_signal()

    def on_worker_paused(self, peer: int) -> None:
        self.paused.add(peer)

    def remove_worker(self, peer: int) -> None:
        self.paused.discard(peer)

    def end_checkpoint(self) -> None:
        """All workers have paused, and their states are saved or discarded."""
        self.is_collecting = False
        self.paused.clear()

    def finish(self) -> None:
        """The last epoch or round is over, or a callback or a stopping rule has ended the training."""
        self._stop_cause = max(self._stop_cause, _StopCause.DONE)

    def preempt(self) -> None:
        """The checkpoint that a signal has asked for is written."""
        self._stop_cause = max(self._stop_cause, _StopCause.SIGNAL)

    def fail(self) -> None:
        """Training cannot go on, as after too many bad updates or lost workers."""
        self._stop_cause = _StopCause.FAILURE
