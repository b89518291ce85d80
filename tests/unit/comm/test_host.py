"""Host endpoints, all in one process: who may connect, what wakes a rank, and how disconnects are reported."""

from __future__ import annotations

import gc
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator

import pytest
import torch
from torch import Tensor

from nnlo.comm.shm.channel import SharedChannel
from nnlo.comm.shm.host import GREETING, HostEndpoint, inbox_name
from nnlo.comm.shm.segments import Bytes
from nnlo.comm.shm.socket_link import INLINE, NOTICE
from nnlo.errors import LauncherLost, ProtocolError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="this system has no memfd_create")


class Box:
    """Keeps what the node tells."""

    def __init__(self) -> None:
        self.memory: Bytes | None = None
        self.messages: list[tuple[int, bytes | Tensor, int]] = []
        self.is_lost = False

    def on_loss(self) -> None:
        self.is_lost = True

    def on_open(self, memory: Bytes) -> None:
        self.memory = memory

    def on_message(self, kind: int, payload: bytes | Tensor, nbytes: int) -> None:
        self.messages.append((kind, payload, nbytes))


@pytest.fixture
def hosts() -> Iterator[tuple[HostEndpoint, HostEndpoint]]:
    token = os.urandom(8).hex()
    pair = HostEndpoint(token, 0, frozenset({0, 1})), HostEndpoint(token, 1, frozenset({0, 1}))
    yield pair
    for host in pair:
        host.close()


def opened(hosts: tuple[HostEndpoint, HostEndpoint]) -> tuple[Box, Box]:
    """A channel between the two, whose ends know of each other."""
    boxes = Box(), Box()
    for host, box, peer in zip(hosts, boxes, (1, 0), strict=True):
        host.open(7, box, peer, host.alloc(100).fill_(1 + peer), 100)
    while not all(box.memory is not None for box in boxes):
        for host in hosts:
            host.wait(0.01)
    return boxes


def knock(host: HostEndpoint, notice: bytes) -> bool:
    """Whether who comes and says this is let in."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as stranger:
        stranger.connect(host._address(host.rank))
        if notice:
            stranger.send(notice)
        host.wait(0)
        stranger.settimeout(0.05)
        try:
            return stranger.recv(1) != b""
        except TimeoutError:
            return True


def test_waiting_for_the_other_end_checks_liveness(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    """The other rank is there, and never makes its end of the channel."""

    class Watched:
        looks = 0

        def alloc(self, nbytes: int) -> Tensor:
            return hosts[0].alloc(nbytes)

        def progress(self) -> None:
            pass

        def check_liveness(self) -> None:
            self.looks += 1
            if self.looks == 3:
                raise LauncherLost

    channel = SharedChannel(hosts[0], Watched(), 1, 7, 100)  # type: ignore[arg-type]
    with pytest.raises(LauncherLost):
        channel.send_buffer(100)


def test_ends_of_a_channel_see_each_others_memory(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    first, second = opened(hosts)
    assert first.memory is not None and second.memory is not None
    assert (first.memory == 1).all() and (second.memory == 2).all()


def test_a_channel_is_opened_once(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    opened(hosts)
    with pytest.raises(ProtocolError, match="peer 0 opens a channel to peer 1 twice"):
        hosts[0].open(7, Box(), 1, hosts[0].alloc(100), 100)


@pytest.mark.parametrize("notice", [b"", b"hi", GREETING.pack(5), GREETING.pack(0)])
def test_unknown_processes_are_refused(notice: bytes, hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    began = time.monotonic()
    assert not knock(hosts[0], notice)
    assert time.monotonic() - began < 5
    opened(hosts)


def test_a_second_connection_of_a_rank_is_refused(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    opened(hosts)
    assert not knock(hosts[0], GREETING.pack(1))


def test_a_thread_wakes_a_waiting_rank(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    threading.Timer(0.05, hosts[0].wake).start()
    began = time.monotonic()
    hosts[0].wait(20.0)
    assert 0.04 < time.monotonic() - began < 10
    hosts[0].close()
    hosts[0].wake()


def test_a_disconnect_is_reported_once(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    boxes = opened(hosts)
    link = hosts[0].link(1)
    assert link.connection is not None and hosts[1].link(0).connection is not None
    hosts[1].link(0).connection.close()
    ended: list[int] = []
    hosts[0].on_disconnect = ended.append
    for _ in range(3):
        link.send_notice(b"x")
        hosts[0].wait(0)
    assert ended == [1] and not link.is_lost
    hosts[0].lose(1)
    link.send_notice(b"x")
    assert link.is_lost and [box.is_lost for box in boxes] == [True, False]
    late = Box()
    hosts[0].listen(8, late, 1)
    assert late.is_lost


def test_a_dead_ranks_last_message_arrives_before_its_loss(hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    boxes = opened(hosts)
    hosts[0].on_disconnect = hosts[0].lose
    hosts[1].link(0).send_notice(NOTICE.pack(INLINE, 7, 0, 0, 4) + b"last")
    connection = hosts[1].link(0).connection
    assert connection is not None
    connection.close()
    hosts[0].wait(1)
    assert len(boxes[0].messages) == 1 and not boxes[0].is_lost
    hosts[0].wait(1)
    assert boxes[0].is_lost


def test_a_closed_endpoint_frees_its_memory() -> None:
    gc.collect()
    gc.disable()
    try:
        before = len(os.listdir("/proc/self/fd"))
        token = os.urandom(8).hex()
        pair = HostEndpoint(token, 0, frozenset({0, 1})), HostEndpoint(token, 1, frozenset({0, 1}))
        opened(pair)
        pair[0].link(1).ring()
        pair[1].wait(1)
        pair[0].wait(1)
        for host in pair:
            host.close()
        del pair, host
        assert len(os.listdir("/proc/self/fd")) == before
    finally:
        gc.enable()


def test_names_are_of_a_group_two_ranks_and_a_tag() -> None:
    names = {
        inbox_name(group, low, high, tag) for group in ((), (0, 1)) for low, high in ((0, 1), (1, 2)) for tag in (1, 2)
    }
    assert len(names) == 8 and inbox_name((), 0, 1, 1) in names
    assert torch.iinfo(torch.int64).max * 2 + 1 >= max(names)


def slept(host: HostEndpoint, seconds: float) -> bool:
    began = time.monotonic()
    host.wait(seconds)
    return time.monotonic() - began > 0.9 * seconds


@pytest.mark.parametrize("rank", [0, 1])
def test_every_ring_ends_one_sleep(rank: int, hosts: tuple[HostEndpoint, HostEndpoint]) -> None:
    opened(hosts)
    link = hosts[1 - rank].link(rank)
    link.ring()
    hosts[rank].wait(1)
    hosts[1 - rank].wait(1)
    assert link.bell is not None
    for _ in range(2):
        link.ring()
        link.ring()
        assert not slept(hosts[rank], 20) and slept(hosts[rank], 0.02)


def test_ringing_before_the_eventfd_arrives_wakes_and_does_not_block(
    hosts: tuple[HostEndpoint, HostEndpoint],
) -> None:
    """More often than the socket has room for."""
    link = hosts[1].link(0)
    assert link.connection is not None
    link.connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    for _ in range(5000):
        link.ring()
    while not slept(hosts[0], 0.02):
        continue
    link.ring()
    assert link.bell is None and not slept(hosts[0], 20)
    assert not slept(hosts[1], 20) and link.bell is not None and slept(hosts[1], 0.02)  # it is sent only once
