"""The socket between two ranks of one host, its messages and doorbell, and the limit of open files that they need."""

from __future__ import annotations

import errno
import os
import resource
import socket
import struct
from collections import deque
from contextlib import suppress
from typing import Protocol

from nnlo.comm.shm.segments import Payload, Segment
from nnlo.errors import ProtocolError
from nnlo.tensors.rows import Bytes

#: The start of every notice on a socket: its kind, the name of a channel, the number of a segment, and an offset in
#: that and a size, in bytes. For a collective, the name is that of a rank in its group, and its number replaces the
#: size.
NOTICE = struct.Struct("<BQQQQ")
#: Kinds: an inbox is open; a message follows, is in the receiver's inbox, or is in a segment of the sender's; a rank
#: publishes its data for a collective, or its slice of the sum; a rank wakes the other, or hands it its doorbell; the
#: sum over all hosts is there, or has been copied.
OPEN, INLINE, IN_PLACE, ELSEWHERE, PUBLISHED, SUMMED, WAKE, TOTAL, COPIED = range(9)
COLLECTIVE_KINDS = (PUBLISHED, SUMMED, TOTAL, COPIED)
WAKE_NOTICE = NOTICE.pack(WAKE, 0, 0, 0, 0)
#: What rank 0 keeps open for each rank of its host, at most, and what it needs besides.
_FILES_PER_RANK = 12
_OTHER_FILES = 128
#: The limit also bounds the descriptors that all of a user's processes have sent and not yet received.
_IN_FLIGHT_PER_PAIR = 4


class Inbox(Protocol):
    """What receives the messages under one name, for example an end of a channel."""

    def on_open(self, memory: Bytes) -> None:
        """The other end has opened its inbox, which is `memory`."""

    def on_message(self, kind: int, payload: Payload, nbytes: int) -> None:
        """A message of `nbytes` bytes is there: `payload`, which is empty if the message is in the inbox already."""

    def on_loss(self) -> None:
        """The rank at the other end is lost: no more messages will come."""


class SocketLink:
    """The connection to one other rank; messages wait until it is established.

    `bell`: the descriptor of the other rank's doorbell, an eventfd. It comes in answer to the first `ring`: if all
    ranks of a large host sent theirs at the start, more descriptors would be in flight than Linux allows a user.
    """

    def __init__(self, peer: int) -> None:
        self.peer = peer
        self.connection: socket.socket | None = None
        self.bell: int | None = None
        self.is_closed = False
        self.is_lost = False
        self._has_sent_doorbell = False
        self.segments: dict[int, Bytes] = {}
        self.inboxes: list[Inbox] = []
        self._waiting: deque[tuple[bytes, Segment | None]] = deque()
        self._sent_segments: set[int] = set()

    def on_connect(self, connection: socket.socket) -> None:
        self.connection = connection
        while self._waiting:
            self.send_notice(*self._waiting.popleft())

    def subscribe(self, inbox: Inbox) -> None:
        """Tell `inbox` if the other rank is lost, now or later."""
        self.inboxes.append(inbox)
        if self.is_lost:
            inbox.on_loss()

    def ring(self) -> None:
        """Wake the other rank, or end its next sleep at once; never waits.

        Without a connection there is nothing to do: establishing it wakes both ranks.
        """
        if self.bell is not None:
            os.eventfd_write(self.bell, 1)
        elif self.connection is not None:
            self._send(self.connection, WAKE_NOTICE, flags=socket.MSG_DONTWAIT)

    def send_doorbell(self, own_bell: int) -> None:
        """Give the other rank the doorbell of this one, unless it has been sent before."""
        if self.connection is not None and not self._has_sent_doorbell:
            self._has_sent_doorbell = True
            self._send(self.connection, WAKE_NOTICE, own_bell)

    def send_notice(self, notice: bytes, segment: Segment | None = None) -> None:
        """Send `notice`, and the descriptor of `segment` unless the other rank has it; does nothing once closed."""
        if self.connection is None:
            if not self.is_closed:
                self._waiting.append((notice, segment))
        elif segment is None or segment.number in self._sent_segments:
            self._send(self.connection, notice)
        else:
            self._sent_segments.add(segment.number)
            self._send(self.connection, notice, segment.descriptor)

    def _send(self, connection: socket.socket, notice: bytes, descriptor: int | None = None, flags: int = 0) -> None:
        if self.is_closed:
            return
        try:
            if descriptor is None:
                connection.send(notice, flags)
            else:
                socket.send_fds(connection, [notice], [descriptor])
        except (BlockingIOError, BrokenPipeError, ConnectionResetError):
            pass  # a full socket wakes the rank anyway; that it has ended is noticed after its last messages
        except OSError as error:
            if error.errno == errno.ETOOMANYREFS:
                raise ProtocolError(describe_file_limit()) from None
            raise ProtocolError(f"peer {self.peer} cannot be reached ({error.strerror})") from None

    def close(self) -> None:
        """Close the connection, and drop the messages that waited for it."""
        self.is_closed = True
        self._waiting.clear()
        if self.connection is not None:
            self.connection.close()
        if self.bell is not None:
            os.close(self.bell)
            self.bell = None

    def lose(self) -> None:
        """The other rank is lost, and this one continues without it."""
        self.close()
        if not self.is_lost:
            self.is_lost = True
            for inbox in self.inboxes:
                inbox.on_loss()


def raise_file_limit(ranks: int) -> None:
    """Raise the soft limit as far as a host with so many ranks needs. Raises OSError if the hard limit is too low."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = _OTHER_FILES + _FILES_PER_RANK * ranks
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise OSError(f"{ranks} ranks need {needed:,} open files each, and the hard limit, ulimit -Hn, is {hard:,}")
    usual_limit = 1024  # which stays free for the data files and the script
    wanted = usual_limit + needed + _IN_FLIGHT_PER_PAIR * ranks**2
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # a sandbox may forbid it, and the present limit may do
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def describe_file_limit() -> str:
    """What to tell the user once the limit is reached."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = "hard limit (ulimit -Hn)" if soft == hard else "limit (ulimit -n)"
    return f"this process may open no more than {soft:,} files: raise the {limit}, or give --transport mpi"
