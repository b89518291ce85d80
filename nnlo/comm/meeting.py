"""A collective in which the ranks tell each other what they are doing, and with which a short message travels.

All ranks of a group start the same collective, whatever each of them is about to do. So they can compare their calls
without waiting in vain, and a short message costs no further collective.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from nnlo.comm.base import CollectiveTransport, Condition, SharedCollectives, Waitable
from nnlo.comm.sum_sizes import MOST_GATHERED_BYTES
from nnlo.tensors.rows import Bytes, align

#: Waits until all sources are ready.
Wait = Callable[[list[Waitable]], Awaitable[object]]


class Meeting(ABC):
    """An all-gather of a head of `head_size` numbers from each rank of `group`, with an optional message behind it.

    The first number of a head names the call that the rank is about to make. Call `start`, wait for its result, and
    call `read_heads`. Then either all ranks call `receive` to get the messages, or no rank does.

    Attributes:
        heads: The head of each rank, shape (ranks, head_size). The next `read_heads` overwrites it.
    """

    def __init__(self, group: CollectiveTransport, head_size: int) -> None:
        self._group = group
        self._size = group.size
        self._rank = group.rank
        # Two more numbers follow a head: the length of the message, and whether each rank gets a different message.
        self._head = struct.Struct(f"{head_size + 2}d")
        self._head_bytes = align(self._head.size)
        self._table = np.zeros((self._size, head_size + 2))
        self._table_bytes = self._table.view(np.uint8)
        self.heads: NDArray[np.float64] = self._table[:, :head_size]

    def start(self, head: Sequence[float], message: Sequence[Bytes] = ()) -> Waitable:
        """Start to send this rank's `head`, and a `message` that the receivers get with its pieces concatenated.

        A piece of the shape (n,) goes to all ranks. Of a piece of the shape (ranks, n), each rank gets only its row.
        """
        length = sum(piece.shape[-1] for piece in message)
        is_scattered = any(piece.ndim > 1 for piece in message)
        return self._start(self._head.pack(*head, length, is_scattered), message, length, is_scattered)

    @abstractmethod
    def _start(self, head: bytes, message: Sequence[Bytes], length: int, is_scattered: bool) -> Waitable: ...

    @abstractmethod
    def read_heads(self) -> None:
        """Write a row for each rank to `heads`."""

    @abstractmethod
    async def receive(self, wait: Wait) -> list[Bytes]:
        """Return each rank's message, which is valid only until this rank starts the group's next collective."""


class _Capacity(NamedTuple):
    """The bytes that a collective has for each message, and whether it can send each rank a different message."""

    length: int = 0
    scatters: bool = False


class _FixedMeeting(Meeting):
    """A meeting by a collective whose size all ranks must know beforehand, as between hosts.

    A message that does not fit takes a second collective. But the calls of a training repeat, so the meeting remembers
    for each call how long the messages of the following meeting were, and leaves as much room the next time. The room
    is at most `most_bytes` for all ranks together.
    """

    def __init__(self, group: CollectiveTransport, head_size: int, most_bytes: int) -> None:
        super().__init__(group, head_size)
        self._most_bytes = most_bytes
        self._rooms: dict[float | None, _Capacity] = {}
        self._call: float | None = None
        self._previous_call: float | None = None

    def _start(self, head: bytes, message: Sequence[Bytes], length: int, is_scattered: bool) -> Waitable:
        self._previous_call = self._call
        self._room = room = self._rooms.get(self._previous_call, _Capacity())
        self._message = message
        outgoing = np.zeros((self._size if room.scatters else 1, self._head_bytes + room.length), np.uint8)
        outgoing[:, : len(head)] = np.frombuffer(head, np.uint8)
        if length <= room.length and is_scattered <= room.scatters:
            _write_message(message, outgoing[:, self._head_bytes :])
        return self._exchange(outgoing)

    def _exchange(self, outgoing: Bytes) -> Waitable:
        """Start to send a row to each rank, or the only row to all."""
        if self._size == 1:
            self._incoming = outgoing
            return Condition(lambda: True)
        self._incoming = np.empty((self._size, outgoing.shape[1]), np.uint8)
        table = torch.from_numpy(self._incoming)
        if len(outgoing) > 1:
            return self._group.all_to_all(torch.from_numpy(outgoing), table)
        return self._group.all_gather(torch.from_numpy(outgoing[0]), table)

    def read_heads(self) -> None:
        self._table_bytes[:] = self._incoming[:, : self._head.size]
        self._call = float(self._table[:, 0].max())
        if self._previous_call is None:  # a step may have only this one call
            self._previous_call = self._call

    async def receive(self, wait: Wait) -> list[Bytes]:
        lengths = self._table[:, -2].astype(int).tolist()
        needed = _Capacity(align(max(lengths)), bool(self._table[:, -1].any()))
        room = self._room
        start = self._head_bytes
        if needed.length > room.length or needed.scatters > room.scatters:
            if needed.length * self._size <= self._most_bytes:
                grown = _Capacity(max(room.length, needed.length), room.scatters or needed.scatters)
                self._rooms[self._previous_call] = grown
            outgoing = np.zeros((self._size if needed.scatters else 1, needed.length), np.uint8)
            _write_message(self._message, outgoing)
            await wait([self._exchange(outgoing)])
            start = 0
        messages = [row[start : start + length] for row, length in zip(self._incoming, lengths, strict=True)]
        del self._message, self._incoming  # which may be long
        return messages


class _SharedMeeting(Meeting):
    """A meeting in shared memory, where messages of any length take one collective."""

    def __init__(self, group: CollectiveTransport, head_size: int, memory: SharedCollectives) -> None:
        super().__init__(group, head_size)
        self._memory = memory

    def _start(self, head: bytes, message: Sequence[Bytes], length: int, is_scattered: bool) -> Waitable:
        shape = (self._size if is_scattered else 1, align(length))
        end = self._head_bytes + shape[0] * shape[1]

        def write(memory: Bytes) -> None:
            memory.data[: len(head)] = head
            _write_message(message, memory[self._head_bytes : end].reshape(shape))

        self._shared = self._memory.share(end, write)
        return self._shared

    def read_heads(self) -> None:
        self._table_bytes.data.cast("B")[:] = b"".join([part.data[: self._head.size] for part in self._shared.parts])

    async def receive(self, wait: Wait) -> list[Bytes]:
        messages = []
        for memory, (length, is_scattered) in zip(self._shared.parts, self._table[:, -2:].tolist(), strict=True):
            start = self._head_bytes + (self._rank * align(int(length)) if is_scattered else 0)
            messages.append(memory[start : start + int(length)])
        return messages


def open_meeting(group: CollectiveTransport, head_size: int, most_bytes: int = MOST_GATHERED_BYTES) -> Meeting:
    """Return a `Meeting`. Between hosts, messages of more than `most_bytes` in all take a second collective."""
    if memory := group.shared:
        return _SharedMeeting(group, head_size, memory)
    return _FixedMeeting(group, head_size, most_bytes)


def _write_message(message: Sequence[Bytes], rows: Bytes) -> None:
    start = 0
    for piece in message:
        rows[:, start : start + piece.shape[-1]] = piece
        start += piece.shape[-1]
