"""Communication between ranks of one host: data in shared memory, and notices on sockets, which need no polling.

Every two ranks that communicate have a socket of their own. A notice on it says where a message lies in memory that
both have mapped; small messages travel with the notice. A rank that waits sleeps in the kernel until a socket has data,
or until another rank or thread rings its doorbell, which is quicker but carries no data. The doorbell is an eventfd,
not a futex, so that one epoll can wait for it and for the sockets; it wakes as fast.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import struct
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import blake2b

from torch import Tensor

from nnlo.comm.base import Doorbell
from nnlo.comm.shm.segments import Segments, map_segment
from nnlo.comm.shm.socket_link import (
    COLLECTIVE_KINDS,
    ELSEWHERE,
    NOTICE,
    OPEN,
    WAKE,
    Inbox,
    SocketLink,
    describe_file_limit,
    raise_file_limit,
)
from nnlo.errors import ProtocolError

GREETING = struct.Struct("<I")
#: Seconds within which a rank that connects must say which one it is.
GREETING_TIMEOUT = 1.0
CREDENTIALS = struct.Struct("iII")
DESCRIPTOR = struct.Struct("i")
TRUNCATED = int(socket.MSG_CTRUNC)  # a plain integer: `&` of the enumeration takes as long as recvmsg()
ANCILLARY_BYTES = socket.CMSG_SPACE(DESCRIPTOR.size)
#: Messages of up to this many bytes travel on the socket.
MAX_INLINE_BYTES = 1024
MAX_NOTICE_BYTES = NOTICE.size + MAX_INLINE_BYTES
BACKLOG = 512
#: The longest sleep in seconds before a rank checks again, since a signal may arrive just before it falls asleep.
MAX_SLEEP = 1.0
#: The same if there are other hosts: MPI makes progress only when it is called, and may still hold messages that this
#: rank has sent, or has to forward.
MAX_SLEEP_WITH_MPI = 0.01
#: Sleeps shorter than this, in seconds, are timed to the microsecond, by select().
PRECISE_SLEEP = 0.01
#: select() takes only file descriptors below this.
SELECTABLE = 1024


def check_shared_memory_support() -> None:
    """Raises OSError if this system lacks or forbids what ranks need to share memory."""
    for module, name in ((os, "eventfd"), (select, "epoll"), (socket, "SO_PEERCRED")):
        if not hasattr(module, name):
            raise OSError(f"this system has no {name}")
    Segments().alloc(1)


class HostEndpoint:
    """This rank's connections to others on its host. `token` names the job; `peers` are all its ranks on this host."""

    def __init__(self, token: str, rank: int, peers: frozenset[int]) -> None:
        check_shared_memory_support()
        raise_file_limit(len(peers))
        self.rank = rank
        self.peers = peers
        self._token = token
        self.segments = Segments()
        self._links: dict[int, SocketLink] = {}
        self._inboxes: dict[int, Inbox] = {}
        self._early: dict[int, list[Callable[[Inbox], None]]] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(self._address(rank))
        self._listener.listen(BACKLOG)
        self._bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._wake_lock = threading.Lock()
        self._poll = select.epoll()
        self.on_disconnect: Callable[[int], None] = lambda peer: None
        self._handlers: dict[int, Callable[[], None]] = {self._listener.fileno(): self._accept}
        self._poll.register(self._listener, select.EPOLLIN)
        self._poll.register(self._bell, select.EPOLLIN | select.EPOLLET)  # every ring is an edge, so it is never read

    def _address(self, rank: int) -> str:
        return f"\0nnlo-{self._token}-{rank}"

    # Waiting.

    def wait(self, seconds: float) -> None:
        """Handle what has arrived on the sockets; if nothing has, sleep until something does, for at most `seconds`."""
        if 0 < seconds < PRECISE_SLEEP and self._poll.fileno() < SELECTABLE:  # epoll counts in milliseconds
            select.select([self._poll], [], [], seconds)
            seconds = 0
        for descriptor, _ in self._poll.poll(seconds):
            if handler := self._handlers.get(descriptor):
                handler()

    def wake(self) -> None:
        """End a `wait`; called from other threads of this process."""
        with self._wake_lock:
            if not self._poll.closed:
                os.eventfd_write(self._bell, 1)

    def alloc(self, nbytes: int) -> Tensor:
        """Allocate shared memory, from which messages are sent without a copy."""
        return self.segments.alloc(nbytes)

    # Links.

    def link(self, peer: int) -> SocketLink:
        """The link to a rank, created on first use. Of two ranks, the one with the higher number connects."""
        if peer not in self._links:
            self._links[peer] = SocketLink(peer)
            if self.rank > peer:
                self._connect(self._links[peer])
        return self._links[peer]

    def _connect(self, link: SocketLink) -> None:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            connection.connect(self._address(link.peer))
            connection.send(GREETING.pack(self.rank))
        except ConnectionError:  # that rank has ended
            connection.close()
            self.on_disconnect(link.peer)
        else:
            self._register(link, connection)

    def can_reach(self, peer: int) -> bool:
        """Whether that rank can be connected to: what looks like one host may have separate network namespaces."""
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
                probe.setblocking(False)
                probe.connect(self._address(peer))
        except BlockingIOError:  # it is there, but its backlog is full
            return True
        except OSError:
            return False
        return True

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        connection.settimeout(GREETING_TIMEOUT)
        try:
            greeting = connection.recv(GREETING.size) if _credentials(connection)[1] == os.getuid() else b""
        except OSError:
            greeting = b""
        peer = int(GREETING.unpack(greeting)[0]) if len(greeting) == GREETING.size else -1
        expected = peer in self.peers and peer > self.rank
        if not expected or self.link(peer).connection is not None:  # a test by `can_reach`, or another program
            connection.close()
            return
        connection.settimeout(None)
        self._register(self.link(peer), connection)

    def _register(self, link: SocketLink, connection: socket.socket) -> None:
        descriptor = connection.fileno()
        self._handlers[descriptor] = lambda: self._read_notice(link, connection)
        self._poll.register(descriptor, select.EPOLLIN)
        link.on_connect(connection)

    def _read_notice(self, link: SocketLink, connection: socket.socket) -> None:
        try:
            notice, ancillary, flags, _ = connection.recvmsg(MAX_NOTICE_BYTES, ANCILLARY_BYTES)
        except ConnectionResetError:
            notice = b""
        if not notice:
            self._disconnect(link)
            self.on_disconnect(link.peer)
            return
        if flags & TRUNCATED:
            raise ProtocolError(describe_file_limit())
        descriptor = DESCRIPTOR.unpack(ancillary[0][2])[0] if ancillary else None
        kind, name, number, start, nbytes = NOTICE.unpack_from(notice)
        if kind == WAKE:
            if descriptor is None:
                link.send_doorbell(self._bell)
            else:
                link.bell = descriptor
            return
        if descriptor is not None:
            link.segments[number] = map_segment(descriptor)
        inbox = self._inboxes.get(name)
        if inbox is None:  # kept until the inbox is there
            self._early.setdefault(name, []).append(partial(_dispatch, link, kind, notice, number, start, nbytes))
        else:
            _dispatch(link, kind, notice, number, start, nbytes, inbox)

    def _disconnect(self, link: SocketLink) -> None:
        """Close the connection to a rank that has ended or is lost."""
        if link.connection is not None and not link.is_closed:
            self._poll.unregister(link.connection)
            del self._handlers[link.connection.fileno()]
        link.close()

    def lose(self, peer: int) -> None:
        """Close the connection to a rank that is lost, and tell its inboxes; this rank continues."""
        link = self._links.get(peer)
        if link is not None:
            self._disconnect(link)
            link.lose()

    def kill(self, peer: int) -> bool:
        """Kill that rank's process; returns False if its process id is unknown."""
        link = self._links.get(peer)
        process = _credentials(link.connection)[0] if link and link.connection else 0
        if process > 0:
            os.kill(process, signal.SIGKILL)
        return process > 0

    # Channels.

    def open(self, name: int, inbox: Inbox, peer: int, memory: Tensor, nbytes: int) -> None:
        """Open a channel's end: the other end gets access to its inbox, the first `nbytes` bytes of `memory`'s segment.

        Raises ProtocolError if it is open already.
        """
        if name in self._inboxes:
            raise ProtocolError(f"peer {self.rank} opens a channel to peer {peer} twice")
        location = self.segments.find(memory)
        assert location is not None
        self.link(peer).send_notice(NOTICE.pack(OPEN, name, location[0].number, 0, nbytes), location[0])
        self.listen(name, inbox, peer)

    def listen(self, name: int, inbox: Inbox, peer: int) -> None:
        """Pass all messages of that rank under this name to `inbox`, including those that have already arrived."""
        self._inboxes[name] = inbox
        for dispatch in self._early.pop(name, []):
            dispatch(inbox)
        self.link(peer).subscribe(inbox)

    def close(self) -> None:
        """Close all connections; other threads of this process may still call `wake`."""
        with self._wake_lock:
            if self._poll.closed:
                return
            self._poll.close()
            os.close(self._bell)
        self._listener.close()
        for link in self._links.values():
            link.close()
            link.inboxes.clear()
        for table in (self._links, self._handlers, self._inboxes, self._early):
            table.clear()


def _dispatch(link: SocketLink, kind: int, notice: bytes, number: int, start: int, nbytes: int, inbox: Inbox) -> None:
    """Pass a message to the inbox that it is for."""
    if kind == OPEN:
        inbox.on_open(link.segments[number][:nbytes])
    elif kind == ELSEWHERE:
        inbox.on_message(kind, link.segments[number][start : start + nbytes], nbytes)
    elif kind in COLLECTIVE_KINDS:
        inbox.on_message(kind, link.segments[number][start:], nbytes)
    else:
        inbox.on_message(kind, memoryview(notice)[NOTICE.size :], nbytes)


def _credentials(connection: socket.socket) -> tuple[int, ...]:
    """The ids of the process at the other end (0 if it is not visible from here), of its user and of its group."""
    return CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))


def inbox_name(*parts: object) -> int:
    """The name under which notices reach an inbox. Sender and receiver derive it from the same `parts`."""
    return int.from_bytes(blake2b(repr(parts).encode(), digest_size=8).digest(), "little")


class SharedDoorbell(Doorbell):
    """One rank's bell, which rings the doorbells of the others among `peers`."""

    wakes = True

    def __init__(self, host: HostEndpoint, peers: Sequence[int], condition: Callable[[], bool]) -> None:
        super().__init__(condition)
        self._links = {peer: host.link(peer) for peer in peers if peer != host.rank}

    def ring(self, peers: Iterable[int]) -> None:
        for peer in peers:
            self._links[peer].ring()
