"""Mocks of what a fault-tolerant MPI reports about dead ranks."""

from __future__ import annotations


class Known:
    """What an MPI that survives knows."""

    error = ValueError

    def __init__(self) -> None:
        self.dead: list[int] = []
        self.asked = 0

    def dead_ranks(self) -> list[int]:
        self.asked += 1
        return self.dead


class Failed:
    """A request to a rank that has died: it fails once, and is over then."""

    def __init__(self) -> None:
        self.failed = False

    def Testsome(self, requests: list[Failed]) -> None:
        raise ValueError

    def Test(self) -> bool:
        if not self.failed:
            self.failed = True
            raise ValueError
        return True
