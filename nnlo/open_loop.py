"""What `nnlo.evaluate` and `nnlo.predict` know of a custom loop, without importing `nnlo.loop`."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol


class OpenLoop(Protocol):
    """The state of a run of `nnlo.init` in this process."""

    @property
    def is_training(self) -> bool:
        """Whether the training has begun, and not ended."""

    @property
    def has_ended(self) -> bool:
        """Whether the training is over."""

    @property
    def has_own_weights(self) -> bool:
        """Whether each worker is training weights of its own, as in all modes but `allreduce`."""

    @property
    def absent_ranks(self) -> Collection[int]:
        """The launcher's ranks of the parameter servers, once these no longer follow the workers through the script."""

    def list_training_loaders(self) -> list[object]:
        """Return the DataLoaders that the script has prepared, and that it trains on."""

    def is_beyond_others(self) -> bool:
        """Return whether the script is at a training batch for which another worker has none.

        If the script has left its pass at such a batch, this ends the pass, for which the other workers are waiting.
        """

    def advance_messages(self) -> None:
        """Let the messages of a paused training travel, and rank 0 answer them, without a step or a wait."""


#: The runs whose ranks are still connected, the newest last.
OPEN_LOOPS: list[OpenLoop] = []


def find_unfinished_loop() -> OpenLoop | None:
    """Return the run whose training is under way or yet to begin; None if there is none."""
    return next((loop for loop in reversed(OPEN_LOOPS) if not loop.has_ended), None)


def is_loop_training() -> bool:
    """Return whether a custom loop of this process has begun its training, and not ended it."""
    return any(loop.is_training for loop in OPEN_LOOPS)
