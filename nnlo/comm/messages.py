"""The 64-byte header that opens every message.

A message of an aggregator concerns several workers. After its header, it has a row for each of them: the worker's own
header and its sums of loss and metrics. The rows take the place of the sums in an arena.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TypeAlias

import torch
from torch import Tensor

from nnlo.errors import ProtocolError
from nnlo.tensors.flat import HEADER_BYTES, Arena

FORMAT = struct.Struct("<HHHHqqqi4xqqq")
MAGIC = 0x4E02  # "N" and the version of this format
assert FORMAT.size == HEADER_BYTES
#: The bits that a header has for `order_digest`.
DIGEST_MASK = 0xFFFF


class Kind(IntEnum):
    """What a message says, and who sends it."""

    # Between a parameter server and its workers.
    HELLO = 1  # worker: ready to start, requests the centre weights
    UPDATE = 2  # worker: an update, computed from the centre weights at `version`
    REPLY = 3  # master: the reply to an update or a request, perhaps with a span of batches
    WEIGHTS = 6  # master: the centre weights, uncompressed, to start from or to start again from
    REQUEST = 7  # worker: has computed an update, and requests the centre weights before it sends that
    IDLE = 8  # worker: requests a span of batches
    STATE = 11  # worker: sends its state for a checkpoint, and pauses

    # In every pattern.
    STOP = 4  # there is no more work
    BYE = 5  # worker: leaves
    BLOB = 13  # a chunk of a message of any length

    # Between peers and rank 0.
    REPORT = 9  # first worker: what all workers did in the `count` rounds of a window
    STEP_REPORT = 22  # first worker: the same, after which it waits for rank 0's callbacks
    FULL_REPORT = 10  # first worker: the same with the weights, after which rank 0 decides whether to continue
    STOPPED = 12  # worker: waits, as another one is lost
    CONTINUE = 14  # rank 0: the reply to a FULL_REPORT or a STEP_REPORT, if training goes on
    FULL_REPORT_REQUEST = 15  # rank 0: send a FULL_REPORT after the next round, or at once after a STEP_REPORT
    NODE_WEIGHTS = 16  # node of a graph: its own weights, at a sync point

    # From the leader of a team to its members; each may also bring a span of batches.
    TEAM_COMPUTE = 17  # compute your part of the next batch
    TEAM_ASSIGN = 18  # nothing but the span
    TEAM_RESET = 19  # drop the batches assigned so far
    TEAM_SAVE = 20  # send your state for a checkpoint
    TEAM_LOAD = 21  # receive your state from a checkpoint


class Flag:
    """The bits of a header's `flags`: plain integers, since testing a bit of an enumeration takes ten times as long."""

    NONE = 0
    NON_FINITE = 1  # the update contains inf or nan, and is not sent
    EXHAUSTED = 2  # the worker's data generator ended before its span of batches
    MORE = 4  # to an aggregator: further replies, given at the same time, follow in the next message
    LOST = 8  # with BYE, from an aggregator: the worker is lost
    SAVE = 16  # rank 0: process this, then send your state for the checkpoint and wait
    SIGNALLED = 32  # the sender has caught a signal that asks the job to stop
    UNREAD = 64  # the update's batch could not be read, so there is no vector
    CONTROL = 128  # rank 0: receive new settings before you process this
    AVERAGE = 256  # with FULL_REPORT: the moving average of the weights has begun
    FINISHED = 512  # with FULL_REPORT: this round has completed the last epoch or round; with SAVE: all epochs are done
    STOPPING = 1024  # master, with SAVE: training ends with this checkpoint, and no further update is applied
    WAIT = 2048  # master, with the weights for an update: ask again before you compute the update after it
    ALL = 2 * WAIT - 1


# Looked up for every message, which is much faster than calling the enumeration.
KINDS = {int(kind): kind for kind in Kind}


@dataclass(slots=True)
class Header:
    """The header of a message. Never changed once created; a frozen dataclass would take eight times as long to create.

    `version` is the centre step of the weights that an update was computed from, or that a reply carries. `samples` is
    the number of samples behind an update or, in a reply, the position of the learning-rate schedule. `nbytes` is the
    size of the whole message. `epoch`, `first` and `count` are the span of batches that an update covers or a reply
    assigns. `busy_us` is the time that the sender spent on computing the update, in microseconds.

    An update with `Flag.EXHAUSTED` has the low 16 bits of the digest of its epoch's order in `order_digest`.
    """

    kind: Kind
    flags: int = Flag.NONE
    version: int = 0
    samples: int = 0
    nbytes: int = HEADER_BYTES
    epoch: int = 0
    first: int = 0
    count: int = 0
    busy_us: int = 0
    order_digest: int = 0

    @property
    def has_payload(self) -> bool:
        """Whether the message has more than this header."""
        return self.nbytes > HEADER_BYTES

    def write(self, memory: memoryview | bytearray) -> None:
        FORMAT.pack_into(
            memory, 0, MAGIC, self.kind, self.flags, self.order_digest, self.version, self.samples,
            self.nbytes, self.epoch, self.first, self.count, self.busy_us,
        )  # fmt: skip

    @classmethod
    def read(cls, memory: memoryview | bytes) -> Header:
        fields = FORMAT.unpack_from(memory)
        magic, kind, flags, order_digest, version, samples, nbytes, epoch, first, count, busy_us = fields
        if magic != MAGIC:
            raise ProtocolError(f"a message opens with {magic:#x}, not {MAGIC:#x}: do all ranks run the same nnlo?")
        if kind not in KINDS or flags > Flag.ALL:
            raise ProtocolError(f"a message that this nnlo does not know ({kind}, {flags}): update it on all ranks")
        return cls(KINDS[kind], flags, version, samples, nbytes, epoch, first, count, busy_us, order_digest)


NUMBER = torch.float64.itemsize
NO_HEADER = bytes(HEADER_BYTES)


@dataclass(frozen=True)
class BatchedHeaderLayout:
    """How the rows lie in an arena: `count` of them, with `sums` float64 sums each."""

    count: int
    sums: int

    @property
    def numbers(self) -> int:
        """The number of float64 sums for which the arena needs room."""
        return self.count * self.size // NUMBER

    @property
    def size(self) -> int:
        """The size of a row in bytes."""
        return HEADER_BYTES + self.sums * NUMBER

    @property
    def end(self) -> int:
        """The size in bytes of the header and the rows, which can be sent without the rest."""
        return Arena.sums_end(self.numbers)

    def sums_of(self, arena: Arena, place: int) -> Tensor:
        """The sums in one row, float64 of shape (sums,)."""
        return arena.sums.view(self.count, -1)[place, HEADER_BYTES // NUMBER :]

    def read(self, arena: Arena) -> list[Header | None]:
        """The headers in the rows; None for workers that the message does not concern."""
        parts = [arena.memory[start : start + HEADER_BYTES] for start in self.starts()]
        return [None if bytes(part) == NO_HEADER else Header.read(part) for part in parts]

    def starts(self) -> range:
        return range(HEADER_BYTES, HEADER_BYTES + self.count * self.size, self.size)


@dataclass(frozen=True)
class BatchedHeader:
    """The header of a message and those in its rows, None for workers that it does not concern."""

    header: Header
    headers: Sequence[Header | None]
    rows: BatchedHeaderLayout

    @property
    def nbytes(self) -> int:
        return self.header.nbytes

    def write(self, memory: memoryview) -> None:
        self.header.write(memory)
        for start, header in zip(self.rows.starts(), self.headers, strict=True):
            part = memory[start : start + HEADER_BYTES]
            if header is None:
                part[:] = NO_HEADER
            else:
                header.write(part)


#: What a message starts with.
Opening: TypeAlias = Header | BatchedHeader
