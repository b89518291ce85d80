"""A message in several parts is complete only once all of them are, in whichever order MPI completes them."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest
import torch

from nnlo.comm.base import Segmenting
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.tensors.flat import HEADER_BYTES
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(2,))

PARTS = 3
PART_BYTES = 256


class TagForEachPart:
    """A communicator that gives the n-th part of a message the tag n, so that a test chooses when each completes."""

    def __init__(self, comm):
        self._comm = comm
        self._received = itertools.count()
        self._sent = itertools.count()

    def Recv_init(self, memory, rank, tag):
        return self._comm.Recv_init(memory, rank, next(self._received))

    def Isend(self, memory, rank, tag):
        return self._comm.Issend(memory, rank, next(self._sent))


def open_channel(kind):
    """A channel from this rank to itself; returns its transport, the channel and the sizes of a message's parts."""
    from mpi4py import MPI

    from nnlo.comm.mpi.channel import MpiChannel, MpiSplitChannel
    from nnlo.comm.mpi.progress import ProgressEngine
    from nnlo.comm.mpi.segments import SegmentOutbox, SegmentSender
    from nnlo.comm.mpi.transport import MpiTransport

    own = MPI.COMM_SELF.Dup()
    engine = ProgressEngine(None, own)
    transport = MpiTransport(own, (0,), False, engine)
    nbytes = PARTS * PART_BYTES
    outbox = SegmentOutbox(SegmentSender(own, (0,), engine, Segmenting(0, {0: nbytes}, True, True, False)), 0, 0, PARTS)
    common = (transport, TagForEachPart(own), engine, 0, 0)
    body = slice(HEADER_BYTES, HEADER_BYTES + nbytes)
    if kind == "segments":
        channel, sizes = MpiChannel(*common, nbytes, outbox), [PART_BYTES] * PARTS
    elif kind == "head and segments":
        channel, sizes = MpiSplitChannel(*common, body, None, outbox), [HEADER_BYTES] + [PART_BYTES] * PARTS
    else:
        channel, sizes = MpiSplitChannel(*common, body, None, None), [HEADER_BYTES, nbytes]
    return transport, transport._register(channel), sizes


def is_ready_soon(transport, source):
    """Polls more often than MPI needs for a message of a rank to itself."""
    for _ in range(20):
        transport.progress()
    return source.ready


@pytest.mark.parametrize("kind", ["segments", "head and segments", "head and body"])
def body_a_message_arrives_with_its_slowest_part(comm, kind):
    transport, channel, sizes = open_channel(kind)
    for number, order in enumerate(itertools.permutations(range(len(sizes)))):
        message = torch.full((sum(sizes),), number + 1, dtype=torch.uint8)
        Header(Kind.BLOB, version=number).write(message.numpy().data)
        parts = message.split(sizes)
        channel.post_recv()
        for index in order:
            assert not is_ready_soon(transport, channel)
            transport.comm.Send(parts[index].numpy(), 0, index)
        assert is_ready_soon(transport, channel)
        assert channel.recv_header().version == number
        assert torch.equal(channel.incoming[: len(message)], message)
    transport.discard()


def body_a_message_that_has_arrived_in_part_can_be_cancelled(comm):
    transport, channel, sizes = open_channel("head and segments")
    channel.post_recv()
    for index in (0, 3):
        transport.comm.Send(bytes(sizes[index]), 0, index)
    assert not is_ready_soon(transport, channel)
    channel.cancel()
    # A receive that was still posted would take its part.
    for index in (1, 2):
        send = transport.comm.Isend(b"part", 0, index)
        taken = bytearray(4)
        transport.comm.Recv(taken, 0, index)
        send.Wait()
        assert taken == b"part"
    channel.free()
    transport.comm.Free()


def body_a_peer_that_dies_within_an_earlier_part_is_lost(comm):
    transport, channel, sizes = open_channel("head and body")
    liveness = transport.engine.liveness
    channel.post_recv()
    transport.comm.Send(bytes(sizes[0]), 0, 0)
    transport.comm.Send(bytes(sizes[1]), 0, 1)
    channel._unfinished[0].Wait()
    channel._unfinished[0] = mock.Mock(**{"Test.side_effect": ConnectionError})
    with mock.patch.multiple(liveness, errors=(ConnectionError,), poll_failures=lambda: liveness.lose(0)):
        assert is_ready_soon(transport, channel)
    with pytest.raises(PeerLost):
        channel.recv_header()
    channel.free()
    transport.comm.Free()


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def body_a_send_ends_with_both_head_and_body(comm, order):
    transport, channel, sizes = open_channel("head and body")
    send = channel.isend_parts(bytes(sizes[0]), torch.zeros(sizes[1], dtype=torch.uint8))
    for index in order:
        assert not is_ready_soon(transport, send)
        transport.comm.Recv(bytearray(sizes[index]), 0, index)
    assert is_ready_soon(transport, send)
    transport.discard()
