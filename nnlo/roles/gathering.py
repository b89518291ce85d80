"""Synchronous steps in memory that all ranks share: the last worker to arrive with its update takes the step for all.

The workers' updates lie side by side, each in its worker's slot. The first to arrive decides whether the step is taken
here. Otherwise all updates of the round go to the master, by messages that say no more than that they are there: at
points of the run, when the master calls, and whenever a worker runs out of batches or has something else to tell.

If a worker dies while it takes the step, that is repeated with the updates that are left. It may have been applied
before, wholly or in part, and one of these updates may already be the sum of several.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from torch import Tensor

from nnlo.tensors.flat import aligned

if TYPE_CHECKING:
    from nnlo.roles.shared_centre import SharedParameterStore

# The first words: how many workers have arrived, and the version, plus 1, whose updates go to the master. Then follow
# two for each worker: how many updates it can still compute after its last, and the version, plus 1, at which it has
# arrived.
ARRIVED, ASIDE, OWN = range(3)
LEFT, AT = range(2)
#: What is left to a worker that is lost, and for which nobody waits.
PLENTY = 1 << 62


class StepBarrier:
    """memory: uint8 of `gathering_bytes`, all zero at first. All methods but `over` need the centre's lock."""

    def __init__(self, centre: SharedParameterStore, memory: Tensor, peers: Sequence[int], update_bytes: int) -> None:
        self._centre: SharedParameterStore = weakref.proxy(centre)  # which has this as a part
        start = words_bytes(len(peers))
        self._words = memory[:start].numpy().data.cast("q")
        self._own = {peer: OWN + 2 * place for place, peer in enumerate(peers)}
        self.slots: Mapping[int, Tensor] = {
            peer: memory[start + place * aligned(update_bytes) :][:update_bytes] for place, peer in enumerate(peers)
        }

    def arrives(self, peer: int, left: int, plain: bool) -> bool:
        """Whether the step that this update belongs to is taken here.

        left: how many updates the worker can still compute after it. plain: whether it is one that needs no master.
        """
        words, own, version = self._words, self._own[peer], self._centre.version
        words[own + LEFT] = left
        if words[ASIDE] == version + 1:
            return False
        if not (plain and left and (words[ARRIVED] or self._opens(peer))):
            self.send_aside()
            return False
        words[ARRIVED] += 1
        words[own + AT] = version + 1
        return True

    def _opens(self, peer: int) -> bool:
        """Whether all others will come with an update, and can compute another one after that."""
        others = (self._words[own + LEFT] for other, own in self._own.items() if other != peer)
        return self._centre.open_for(len(self._own)) and all(left > 1 for left in others)

    def send_aside(self) -> None:
        """Have the updates of this round go to the master."""
        self._words[ASIDE], self._words[ARRIVED] = self._centre.version + 1, 0

    @property
    def complete(self) -> bool:
        return self._words[ARRIVED] == self._centre.workers

    def here(self) -> Iterator[int]:
        """The workers that have arrived in this round."""
        version = self._centre.version
        if self._words[ASIDE] != version + 1:
            yield from (peer for peer, own in self._own.items() if self._words[own + AT] == version + 1)

    def end(self) -> None:
        """The step has been taken."""
        self._words[ARRIVED] = 0

    def lose(self, peer: int) -> None:
        """Go on without a worker."""
        self._words[self._own[peer] + LEFT] = PLENTY
        self.send_aside()

    def over(self, version: int) -> bool:
        """Whether a worker that has arrived at `version` can go on: the step has been taken, or the master takes it."""
        return self._centre.version > version or self._words[ASIDE] == version + 1


def words_bytes(workers: int) -> int:
    return aligned((OWN + 2 * workers) * 8)


def gathering_bytes(workers: int, update_bytes: int) -> int:
    return words_bytes(workers) + workers * aligned(update_bytes)
