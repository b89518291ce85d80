"""Decides at which epochs and times a run saves a periodic checkpoint."""

from __future__ import annotations

from nnlo.training.config.checkpoint import CheckpointArguments

#: Unless the user gives an interval, no more training time than this passes between two checkpoints.
DEFAULT_SECONDS = 600.0
#: Unless the user gives an interval in epochs, checkpoints at the ends of epochs take at most this share of the time.
_MOST_SHARE = 0.05
#: Hashing and syncing run in the background, and take about as much of the cores again as training has waited.
_BACKGROUND_FACTOR = 2.0
#: A guess of the first checkpoint's cost, in seconds and in seconds for each byte of weights. Optimizers' states count.
_FIRST_SECONDS = 0.03
_FIRST_SECONDS_PER_BYTE = 1e-8


class CheckpointTiming:
    """The intervals between checkpoints: those that the user has given, or else as short as their cost allows.

    Args:
        options: The options for checkpoints. Without a folder, checkpoints go by time alone.
        weight_bytes: The size of the model's parameters.
        epochs: The epochs that are done when this job begins.
        seconds: The training time then.
    """

    def __init__(self, options: CheckpointArguments, weight_bytes: int, epochs: int, seconds: float) -> None:
        self._follows_epochs = options.checkpoint is not None
        self._interval_epochs = options.checkpoint_interval if self._follows_epochs else None
        self._interval_seconds = options.seconds or (None if self._interval_epochs else DEFAULT_SECONDS)
        self._epochs = epochs
        self._began = seconds
        self._saved_at = seconds
        self._is_epoch_due = False
        self._total_cost = 0.0
        self._next_cost = _FIRST_SECONDS + _FIRST_SECONDS_PER_BYTE * weight_bytes

    def is_due(self, epochs: int, seconds: float) -> bool:
        """Whether a checkpoint is due after so many epochs and seconds. It then stays due until `note_saved`."""
        if epochs > self._epochs:
            self._is_epoch_due |= self._is_epoch_saved(epochs, seconds)
            self._epochs = epochs
        is_time_up = self._interval_seconds is not None and seconds - self._saved_at >= self._interval_seconds
        return self._is_epoch_due or is_time_up

    def _is_epoch_saved(self, epochs: int, seconds: float) -> bool:
        if interval := self._interval_epochs:
            return epochs // interval > self._epochs // interval
        return self._follows_epochs and self._total_cost + self._next_cost <= _MOST_SHARE * (seconds - self._began)

    def note_saved(self, seconds: float) -> None:
        """Note that a checkpoint has the state at this training time."""
        self._saved_at = seconds
        self._is_epoch_due = False

    def note_cost(self, seconds: float) -> None:
        """Note how long training has waited for a checkpoint."""
        self._next_cost = _BACKGROUND_FACTOR * seconds
        self._total_cost += self._next_cost
