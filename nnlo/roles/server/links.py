"""The master's links to its workers: direct ones, and those through a master in between."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from nnlo.comm.base import Channel, Transport
from nnlo.comm.messages import BatchedHeader, BatchedHeaderLayout, Header, Kind, Opening
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.server.worker import EXCHANGE
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.topology import Role, Topology


class WorkerLink:
    """A channel to the rank that speaks for `workers` (peer ids), at least one.

    It holds one message at a time; the next can come once each worker's part of it is settled or put aside. `updates`:
    the memory where these lie, if messages do not bring them.
    """

    def __init__(
        self, channel: Channel, wires: WireFormat, workers: Sequence[int], updates: Tensor | None = None
    ) -> None:
        self.channel, self.workers = channel, list(workers)
        self._arena = wires.update(channel.incoming if updates is None else updates)
        self._unsettled: set[int] = set()

    def take(self, header: Header) -> dict[int, Header]:
        """The headers, by worker, in the message that has arrived and opens with `header`."""
        headers = self.read(header)
        self._unsettled = set(headers)
        return headers

    def read(self, header: Header) -> dict[int, Header]:
        return {self.workers[0]: header}

    def settle(self, worker: int) -> None:
        """The worker's part of the message is no longer needed."""
        if worker in self._unsettled:
            self._unsettled.remove(worker)
            if not self._unsettled and self.workers:
                self.channel.post()

    def put_aside(self) -> None:
        """Make room for messages of other workers behind this link, if the current one has to wait for them."""

    def leave(self, worker: int) -> None:
        """Remove a worker that is gone."""
        self.workers.remove(worker)
        self.settle(worker)

    def arena(self, worker: int) -> Arena:
        """The arena that holds the worker's update, perhaps combined with those of others."""
        return self._arena

    def sums(self, worker: int) -> list[float]:
        """The sums of loss and metrics over the samples behind the worker's update."""
        return list(self._arena.totals)

    def opening(self, headers: Mapping[int, Header], flags: int) -> Opening:
        """The opening of a message that brings these headers to their workers; `flags` are for a master in between."""
        return headers[self.workers[0]]


class AggregatorLink(WorkerLink):
    """A link to a master in between. `_aside`: copies of messages that wait for other workers behind it, by worker."""

    def __init__(self, channel: Channel, wires: WireFormat, workers: Sequence[int], rows: BatchedHeaderLayout) -> None:
        super().__init__(channel, wires, workers)
        self._places, self._rows, self._wires = {worker: place for place, worker in enumerate(workers)}, rows, wires
        self._aside: dict[int, Arena] = {}

    def read(self, header: Header) -> dict[int, Header]:
        found = zip(self._places, self._rows.read(self._arena), strict=True)
        return {worker: one for worker, one in found if one is not None and worker in self.workers}

    def settle(self, worker: int) -> None:
        if worker in self._unsettled:
            super().settle(worker)
        else:
            self._aside.pop(worker, None)

    def put_aside(self) -> None:
        silent = self._unsettled | self._aside.keys()
        if self._unsettled and silent != set(self.workers):
            copy = self._wires.update(self._arena.storage.clone())
            self._aside |= dict.fromkeys(self._unsettled, copy)
            self._unsettled = set()
            self.channel.post()

    def arena(self, worker: int) -> Arena:
        return self._aside.get(worker, self._arena)

    def sums(self, worker: int) -> list[float]:
        found: list[float] = self._rows.sums_of(self.arena(worker), self._places[worker]).tolist()
        return found

    def opening(self, headers: Mapping[int, Header], flags: int) -> Opening:
        body = max(header.nbytes for header in headers.values())
        nbytes = body if body > HEADER_BYTES else self._rows.end
        rows = tuple(headers.get(worker) for worker in self._places)
        return BatchedHeader(Header(Kind.REPLY, flags, nbytes=nbytes), rows, self._rows)


def links_of(
    transport: Transport, tree: Topology, wires: WireFormat, slots: Mapping[int, Tensor]
) -> dict[int, WorkerLink]:
    """Each worker's link by its peer id, in the order of the workers' numbers; `wires` lays out the messages.

    slots: where the updates of workers lie that share memory with the master.
    """
    links: dict[int, WorkerLink] = {}
    for child in tree.nodes[0].children:
        node = tree.nodes[child]
        room = HEADER_BYTES if transport.peers[child] in slots else wires.update_bytes
        channel = transport.channel(transport.peers[child], EXCHANGE, room)
        if node.role is Role.WORKER or wires.rows is None:
            peer = transport.peers[child]
            links[peer] = WorkerLink(channel, wires, [peer], slots.get(peer))
            continue
        workers = [transport.peers[worker] for worker in node.children]
        links |= dict.fromkeys(workers, AggregatorLink(channel, wires, workers, wires.rows))
    return links
