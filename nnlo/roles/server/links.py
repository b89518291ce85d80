"""The master's links to its workers: direct ones, and those through an aggregator."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, Transport
from nnlo.comm.messages import BatchedHeader, BatchedHeaderLayout, Header, Kind, Opening
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.topology import Role, Topology


class WorkerLink:
    """The channel to one worker. It holds one message at a time; the next can arrive after its release.

    Args:
        wire: The layout of its messages.
        workers: The peer ids of the workers behind it.
        slot: The shared memory where the worker's updates lie, if messages do not bring them.
    """

    def __init__(self, channel: Channel, wire: WireFormat, workers: Sequence[int], slot: Tensor | None = None) -> None:
        self.channel = channel
        self.workers = list(workers)
        self._arena = wire.update_arena(channel.incoming if slot is None else slot)
        self._in_use: set[int] = set()  # the workers whose part of the message is still needed

    def unpack(self, header: Header) -> dict[int, Header]:
        """Split the message that has arrived, which begins with `header`, into a header for each worker."""
        worker = self.workers[0]
        self._in_use.add(worker)
        return {worker: header}

    def pack(self, headers: Mapping[int, Header], flags: int) -> Opening:
        """Build the start of a message that brings these headers to their workers. `flags` are for an aggregator."""
        return headers[self.workers[0]]

    def release(self, worker: int) -> None:
        """Note that a worker's part of the message is no longer needed; the last one posts the next receive."""
        if worker in self._in_use:
            self._in_use.remove(worker)
            if not self._in_use and self.workers:
                self.channel.post_recv()

    def stash(self) -> None:
        """Make room for messages of other workers behind this link, if the current one has to wait for them."""

    def remove_worker(self, worker: int) -> None:
        self.workers.remove(worker)
        self.release(worker)

    def arena(self, worker: int) -> Arena:
        """The arena that holds the worker's update, perhaps combined with those of others."""
        return self._arena

    def sums(self, worker: int) -> list[float]:
        """The sums of loss and metrics over the samples behind the worker's update."""
        return list(self._arena.totals)


class AggregatorLink(WorkerLink):
    """The channel to an aggregator, whose messages have a row for each of its workers."""

    def __init__(self, channel: Channel, wire: WireFormat, workers: Sequence[int], rows: BatchedHeaderLayout) -> None:
        super().__init__(channel, wire, workers)
        self._wire = wire
        self._rows = rows
        self._row_of = {worker: row for row, worker in enumerate(workers)}
        self._stashed: dict[int, Arena] = {}  # copies of messages that wait for other workers, by worker

    def unpack(self, header: Header) -> dict[int, Header]:
        rows = zip(self._row_of, self._rows.read(self._arena), strict=True)
        headers = {worker: row for worker, row in rows if row is not None and worker in self.workers}
        self._in_use = set(headers)
        return headers

    def pack(self, headers: Mapping[int, Header], flags: int) -> Opening:
        longest = max(header.nbytes for header in headers.values())
        nbytes = longest if longest > HEADER_BYTES else self._rows.end
        rows = tuple(headers.get(worker) for worker in self._row_of)
        return BatchedHeader(Header(Kind.REPLY, flags, nbytes=nbytes), rows, self._rows)

    def release(self, worker: int) -> None:
        if worker in self._in_use:
            super().release(worker)
        else:
            self._stashed.pop(worker, None)

    def stash(self) -> None:
        blocked = self._in_use | self._stashed.keys()
        if self._in_use and blocked != set(self.workers):
            copy = self._wire.update_arena(self._arena.storage.clone())
            self._stashed |= dict.fromkeys(self._in_use, copy)
            self._in_use = set()
            self.channel.post_recv()

    def arena(self, worker: int) -> Arena:
        return self._stashed.get(worker, self._arena)

    def sums(self, worker: int) -> list[float]:
        sums: list[float] = self._rows.sums_of(self.arena(worker), self._row_of[worker]).tolist()
        return sums


def open_links(
    transport: Transport, tree: Topology, wire: WireFormat, slots: Mapping[int, Tensor]
) -> dict[int, WorkerLink]:
    """Open the master's channels; returns each worker's link by its peer id, in the order of the workers' numbers.

    `slots` are where the updates of workers lie, if that is in shared memory.
    """
    links: dict[int, WorkerLink] = {}
    for child in tree.nodes[0].children:
        node = tree.nodes[child]
        peer = transport.peers[child]
        channel = transport.channel(peer, tags.EXCHANGE, HEADER_BYTES if peer in slots else wire.update_bytes)
        if node.role is Role.WORKER or wire.rows is None:
            links[peer] = WorkerLink(channel, wire, [peer], slots.get(peer))
        else:
            workers = [transport.peers[worker] for worker in node.children]
            links |= dict.fromkeys(workers, AggregatorLink(channel, wire, workers, wire.rows))
    return links
