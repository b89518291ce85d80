"""Lets rank 0 ask for the weights after the next round of a collective, to save a checkpoint or to stop the run."""

from __future__ import annotations

from nnlo.comm.base import Channel, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.roles.reports import NOTICES
from nnlo.tensors.flat import HEADER_BYTES


class SnapshotRequester:
    """Sends notices to the first worker, one at a time."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._channel: Channel | None = None
        self._sent = False

    def open(self, first: int) -> None:
        """Send notices to worker `first` from now on."""
        self._sent = False
        if self._channel is None or self._channel.peer != first:
            self._channel = self._transport.channel(first, NOTICES, HEADER_BYTES)

    def send(self) -> None:
        if self._channel is not None and not self._sent:
            self._channel.tell(Header(Kind.STATE))
            self._sent = True

    def heard(self) -> None:
        """Rank 0 has been shown the weights: another notice may be sent."""
        self._sent = False
