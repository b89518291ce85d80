"""The points of a run at which rank 0 validates, and those among them at which an epoch ends."""

from __future__ import annotations

#: A user's generator is taken to be endless when it has yielded this many times the expected samples.
RUNAWAY = 2
#: Later than any clock, which has 64 bits.
NEVER = (1 << 63) - 1
ENDLESS = "generate_data() yields far more than count_data() says: it must return after one epoch"


class SyncPointSchedule:
    """The clock counts samples: each time it passes a multiple of `samples`, one of the `epochs` ends.

    With `every`, there is also a point after every `every` batches. Any rank that knows the clock can work out the
    points. `cut`: the run ends after a number of steps instead, perhaps within an epoch, and `epochs` is no limit.
    """

    def __init__(self, samples: int, epochs: int, every: int | None, cut: bool = False) -> None:
        self._samples, self.epochs, self._every, self._cut = samples, NEVER if cut else epochs, every, cut
        self.epochs_closed = self._batches = 0

    def epoch_due(self, clock: int, finished: bool) -> bool:
        """Whether the clock (in samples) has passed the end of an epoch; the last one ends when training does."""
        return self.epochs_closed < self.epochs and (finished or self.behind(clock))

    def behind(self, clock: int) -> bool:
        """Whether the clock has passed the end of an epoch that is still open, other than the last."""
        return self.epochs_closed + 1 < self.epochs and clock >= (self.epochs_closed + 1) * self._samples

    def gone_over(self, clock: int) -> bool:
        """When training has finished: whether another epoch has to be closed before the last one.

        The last one is never left empty, even if training ends early, after a loss, just where an epoch does.
        """
        return self.behind(clock - (self._samples if self._cut else 1))

    def due(self, clock: int, batches: int, finished: bool) -> bool:
        inside = self._every is not None and batches // self._every > self._batches // self._every
        return inside or self.epoch_due(clock, finished)

    def next(self) -> tuple[int, int]:
        """The clock and the number of batches at which the next point is due, unless training has finished before."""
        another = self.epochs_closed + 1 < self.epochs
        epoch = (self.epochs_closed + 1) * self._samples if another else NEVER
        return epoch, (self._batches // self._every + 1) * self._every if self._every else NEVER

    def take(self, clock: int, batches: int, finished: bool) -> bool:
        """Pass a point that is due; returns whether an epoch ends there."""
        self._batches = batches
        if not self.epoch_due(clock, finished):
            return False
        if finished and self._cut:
            self.epochs = self.epochs_closed + 1
        self.epochs_closed = self.epochs if finished else self.epochs_closed + 1
        return True

    def pass_all(self, clock: int, batches: int, finished: bool) -> bool:
        """The same; before the last point, close all epochs whose ends a single step has passed."""
        while finished and self.gone_over(clock):
            self.take(clock, batches, False)
        return self.take(clock, batches, finished)

    def state_dict(self) -> dict[str, int]:
        return {"epochs_closed": self.epochs_closed, "batches": self._batches}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.epochs_closed, self._batches = state["epochs_closed"], state["batches"]

    def endless(self, clock: int) -> bool:
        """Whether far more samples have come than all epochs should have."""
        return clock > RUNAWAY * self.epochs * self._samples
