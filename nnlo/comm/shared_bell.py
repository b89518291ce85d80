"""Wakes ranks of one host that wait for a change in memory that they share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from nnlo.comm.base import Doorbell
from nnlo.comm.node import HostEndpoint


class SharedDoorbell(Doorbell):
    """One rank's bell, which rings the doorbells of the others among `peers`."""

    rings = True

    def __init__(self, node: HostEndpoint, peers: Sequence[int], over: Callable[[], bool]) -> None:
        super().__init__(over)
        self._links = {peer: node.link(peer) for peer in peers if peer != node.rank}

    def ring(self, peers: Iterable[int]) -> None:
        for peer in peers:
            self._links[peer].ring()
