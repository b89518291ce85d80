"""Distinguishes a loop that fetches several batches and then trains on them all from a loop that prefetches.

Both fetch several batches before their first loss. After that, a prefetcher fetches one batch at a time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from nnlo.loop.data.queue import WATCHED_BATCHES, FetchedBatch


class Grouping(Enum):
    """Whether a loop fetches batches in groups, and what a loss then covers. Checkpoints store these values."""

    UNKNOWN = "unknown"
    NONE = "none"
    LOSS_PER_BATCH = "loss per batch"
    LOSS_PER_GROUP = "loss per group"


@dataclass(eq=False)
class Groups:
    """Detects whether a loop fetches from a loader in groups, from the order of its fetches and backward passes.

    Attributes:
        has_stated_depth: Whether the script has given `ahead`.
        kind: The pattern that was detected.
        fetches: The batches that were fetched for training since the last loss.
        first: While `kind` is unknown, the batches that were fetched before the first loss.
        losses: While `kind` is unknown, the number of losses.
    """

    has_stated_depth: bool
    kind: Grouping = Grouping.UNKNOWN
    fetches: int = 0
    first: list[FetchedBatch] = field(default_factory=list)
    losses: int = 0

    @property
    def are_found(self) -> bool:
        return self.kind in (Grouping.LOSS_PER_BATCH, Grouping.LOSS_PER_GROUP)

    def note_loss(self, batch: FetchedBatch) -> None:
        """Record a backward pass for `batch`, and rule out grouped fetching if the pattern so far contradicts it."""
        if self.kind is Grouping.UNKNOWN:
            if not self.losses:
                self.first = list(batch.queue.waiting)
                may_be_group = len(self.first) > WATCHED_BATCHES or (len(self.first) > 1 and batch is self.first[0])
            else:
                may_be_group = not self.fetches
            self.losses += 1
            if not may_be_group:
                self.kind = Grouping.NONE
        self.fetches = 0

    def decide(self) -> list[FetchedBatch]:
        """Set `kind`. Call this when the loop fetches twice in a row after its first losses.

        Returns:
            If the first batches were a group, all of them except the batch that a loss took last; else nothing.
        """
        taken = self.first[0].queue.taken
        if self.losses == len(self.first):
            self.kind = Grouping.LOSS_PER_BATCH
        elif taken is self.first[0] and not self.has_stated_depth:
            self.kind = Grouping.LOSS_PER_GROUP
        else:
            self.kind = Grouping.NONE
            return []
        return [batch for batch in self.first if batch is not taken]
