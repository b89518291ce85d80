"""The orders of rank 0 to the other servers, and the channel for them and their answers."""

from __future__ import annotations

import json
from collections.abc import Sequence
from enum import StrEnum
from typing import Any

from nnlo.comm import tags
from nnlo.comm.base import Channel, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.errors import RanksLost, TrainingError
from nnlo.tensors.flat import HEADER_BYTES

#: The most bytes of text in one message: MPI sends so few without asking the receiver first.
_CHUNK_BYTES = 4000


class OrderKind(StrEnum):
    """The kind of an order. An order is a list: the command, the workers that it concerns, and further arguments."""

    CONTROL = "control"  # the `Control` for the steps that follow
    PREPARE = "prepare"  # wait for the updates of a synchronous step; answer which are missing, and the squared norm
    STEP = "step"  # apply the workers' updates
    FLUSH = "flush"  # apply what has been added up for a step
    AVERAGE = "average"  # update the moving average of the weights
    SEND_WEIGHTS = "weights"  # send the worker the centre weights, or a delta
    SEND_RESULT = "result"  # send it the reply that a step has prepared
    DISCARD = "discard"  # drop the workers' next updates
    FORGET = "forget"  # the workers are lost
    GATHER = "gather"  # send the slice to rank 0
    STOP = "stop"


def send_lines(transport: Transport, channels: Sequence[Channel], values: Sequence[Any]) -> None:
    """Start sending the values on all these channels, as lines of JSON."""
    text = "".join(f"{json.dumps(value)}\n" for value in values).encode()
    for start in range(0, len(text), _CHUNK_BYTES):
        chunk = text[start : start + _CHUNK_BYTES]
        header = Header(Kind.BLOB, nbytes=HEADER_BYTES + len(chunk))
        memory = transport.alloc(header.nbytes)
        view = memory.numpy().data
        header.write(view)
        view[HEADER_BYTES:] = chunk
        for channel in channels:
            channel.isend(memory, header.nbytes)


class LineReader:
    """Opens one end of the channel between rank 0 and another server, and reads what `send_lines` has sent on it.

    A message may end within a line of JSON.
    """

    def __init__(self, transport: Transport, peer: int) -> None:
        self.channel = transport.channel(peer, tags.EXCHANGE, HEADER_BYTES + _CHUNK_BYTES)
        self._memory = self.channel.incoming.numpy().data
        self._rest = b""

    def read(self) -> list[Any]:
        """Read the message that has arrived, and return the values whose lines are now complete. Raises PeerLost."""
        header = self.channel.recv_header()
        *lines, self._rest = (self._rest + self._memory[HEADER_BYTES : header.nbytes]).split(b"\n")
        return [json.loads(line) for line in lines]


def lost_server_error(transport: Transport, peer: int) -> TrainingError:
    """The error that ends a job which has lost a server."""
    return RanksLost(
        f"rank {transport.rank_in_job(peer)} is lost, a server, and with it its slice of the weights: start the job "
        "again, with --restore if it has checkpoints"
    )
