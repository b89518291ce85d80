"""Counts the failures of a search: how many trials have failed in a row, and which blocks may be the cause.

Failures are often quick, so on several blocks they arrive together while the good trials between them still run. They
are therefore counted in the order in which the trials began, which is that of their numbers, as in one process.
A search ends only if too many have also ended in a row, since a good trial among them shows that it can work.

A block on a faulty host fails trial after trial, and would take more than its share of them. But its points may be
just as much to blame, so it is only held back, for twice as long after each further failure, and one success clears it.
Only errors of the device itself retire a block.

A paused trial has not failed, and counts anew when it continues.
"""

from __future__ import annotations

import re
from collections import Counter

#: A block is held back after so many failures in a row, also if the search tolerates more.
_MOST_FAILURES_OF_BLOCK = 5
#: A block is retired after so many errors of its device in a row. The first may have left the device sound.
DEVICE_ERRORS = 2
#: How the reason of a trial names torch's class. CUDA raises that class too if it lacks memory outside the allocator.
_DEVICE_ERROR = re.compile(r"\bAcceleratorError\b(?![^;]*out of memory)")


class FailureRows:
    """The work on trials in the order in which it began, and which of it has failed in this job."""

    def __init__(self) -> None:
        self._places: dict[int, int] = {}  # by trial whose work has not ended: its place in that order
        self._count = 0
        self._failed: dict[int, int] = {}  # by place: the block

    def begin(self, number: int) -> None:
        """Give a trial the next place. One that was interrupted keeps its place, and one that has paused gets a new."""
        if number not in self._places:
            self._places[number] = self._count
            self._count += 1

    def end(self, number: int, block: int, has_failed: bool) -> list[int]:
        """Record that a trial has ended or is paused. Returns the block of each failure in its row; [] without one."""
        place = self._places.pop(number)
        if not has_failed:
            return []
        self._failed[place] = block
        first = place
        while first - 1 in self._failed:
            first -= 1
        last = place
        while last + 1 in self._failed:
            last += 1
        return [self._failed[one] for one in range(first, last + 1)]

    def find_failed_blocks(self) -> set[int]:
        """The blocks on which any trial has failed."""
        return set(self._failed.values())


class BrokenDevices:
    """The blocks that get no more trials in this job, since a device of theirs is broken.

    An error such as a device-side assert spoils the CUDA context of its process, and only a new process mends that.
    """

    def __init__(self) -> None:
        self._errors: Counter[int] = Counter()  # by block: the errors of its device in a row
        self.retired: dict[int, str] = {}  # by block: the reason of its last trial

    def record(self, block: int, failure: str | None) -> bool:
        """Record the end of a trial, with the reason of any `failure`. Returns whether `block` is retired."""
        if failure is None or not _DEVICE_ERROR.search(failure):
            self._errors.pop(block, None)
            return False
        self._errors[block] += 1
        if self._errors[block] >= DEVICE_ERRORS:
            self.retired[block] = failure
        return block in self.retired


class FailingBlocks:
    """The blocks that are held back because their own trials keep failing; `limit` trials in a row may fail."""

    def __init__(self, limit: int) -> None:
        self._limit = min(limit, _MOST_FAILURES_OF_BLOCK)
        self._failures: Counter[int] = Counter()  # by block: its failures since its last success
        self._proven: set[int] = set()
        self._held_until: dict[int, int] = {}  # by block: how many trials must have begun before it gets another

    def record_success(self, block: int) -> None:
        """Clear a block whose trial has ended well, was pruned or is paused."""
        self._failures.pop(block, None)
        self._held_until.pop(block, None)
        self._proven.add(block)

    def record_failure(self, block: int, begun: int, others: int) -> None:
        """Count a failure on `block`, at a time when `begun` trials have begun and there are `others` other blocks."""
        self._failures[block] += 1
        # A block on which nothing has worked yet is held back one failure earlier, before it alone ends the search.
        allowed = self._limit if block in self._proven else self._limit - 1
        excess = self._failures[block] - allowed
        if excess > 0:
            self._held_until[block] = begun + others * 2 ** (excess - 1)

    def is_held(self, block: int, begun: int) -> bool:
        """Whether `block` is to leave the next trial to the others, when `begun` trials have begun."""
        return begun < self._held_until.get(block, 0)
