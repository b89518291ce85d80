"""A server other than rank 0: it receives its slice of each update, and does with it what rank 0 orders."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from nnlo.algos import UpdateInfo
from nnlo.comm import tags
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.errors import PeerLost, Stalled
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.send_buffers import SendBuffer
from nnlo.roles.shards.channel import link_to_worker
from nnlo.roles.shards.orders import LineReader, OrderKind, send_lines
from nnlo.roles.shards.store import SliceStore
from nnlo.runtime.watchdog import add_stall_advice
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import Tree
from nnlo.training.plan.job_plan import JobPlan

#: The orders that wait for their workers' updates.
_NEED_UPDATES = (OrderKind.PREPARE, OrderKind.STEP)
#: The orders that may overtake those of other workers in an asynchronous mode.
_MAY_OVERTAKE = (OrderKind.STEP, OrderKind.SEND_WEIGHTS, OrderKind.SEND_RESULT)


class _Order(NamedTuple):
    """An order, and the time after which the workers whose updates it lacks are given up."""

    command: OrderKind
    workers: list[int]
    arguments: list[Any]
    deadline: float


class SliceServer:
    """The event loop of a server other than rank 0.

    In an asynchronous mode, an update that is still on its way holds up only the orders for its own worker, so slices
    may apply updates in different orders. A run that is recorded or replayed keeps the order of rank 0.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        self._transport = transport
        self._plan = context.plan
        self._algorithm = job.server
        self._signals = context.signals
        self._keeps_order = context.plan.is_synchronous or bool(job.config.replay.record or job.config.replay.replay)
        stall_timeout = job.config.fault_tolerance.stall_timeout
        self._timeout = stall_timeout * context.plan.sync_every or math.inf  # half of rank 0's
        self._store = SliceStore(transport, job, context)
        workers = transport.peers[len(context.slices) :]
        self._links = {peer: link_to_worker(transport, peer, self._store.wire) for peer in workers}
        self._numbers = {peer: number for number, peer in enumerate(self._links, 1)}
        self._reader = LineReader(transport, transport.peers[tags.MASTER])
        self._blobs = BlobChannel(transport, transport.peers[tags.MASTER])

        self._present = set(self._links)  # the workers that have not left and are not lost
        self._listening: dict[Waitable, int] = {}
        self._arrived: dict[int, Header] = {}  # the updates that wait for their orders
        self._to_discard: Counter[int] = Counter()
        self._orders: list[_Order] = []
        self._results: dict[int, SendBuffer] = {}  # the replies that steps have prepared, by rank 0's version
        self._is_stopped = False

    async def run(self) -> None:
        """Serve until rank 0 says stop and all workers have left. Raises PeerLost if rank 0 is lost."""
        transport = self._transport
        self._load(await self._blobs.receive_tree("rank 0"))
        self._reader.channel.post_recv()
        for peer in self._links:
            self._listen(peer)
        while self._present or not self._is_stopped:
            began = transport.trace.now()
            deadline = self._orders[0].deadline if self._orders else None
            orders = [] if self._is_stopped else [self._reader.channel]
            ready = await transport.wait([*orders, *self._listening], deadline)
            transport.trace.add("idle", began)
            for source in ready:
                if source is self._reader.channel:
                    self._read_orders()
                elif source in self._listening:
                    self._receive(self._listening.pop(source))
            if not ready:
                self._give_up(self._awaited(self._orders[0]))
            await self._execute_orders()

    def _load(self, start: Tree) -> None:
        store = self._store
        self._set_control(start["control"])
        store.average = start["average"]
        if "state" in start:
            store.load_state_dict(start["state"], start["peers"])
        else:
            store.arena.vector.copy_(start["vector"])

    # Messages.

    def _listen(self, peer: int) -> None:
        if peer in self._present:
            channel = self._links[peer].channel
            channel.post_recv()
            self._listening[channel] = peer

    def _receive(self, peer: int) -> None:
        link = self._links[peer]
        try:
            header = link.channel.recv_header()
        except PeerLost:
            self._present.discard(peer)
            return
        if header.kind is Kind.BYE:
            self._present.discard(peer)
            link.channel.send_header(Header(Kind.STOP))
            return
        self._arrived[peer] = header
        self._discard_if_ordered(peer)
        if self._plan.is_synchronous and peer in self._arrived:
            self._store.decode_ahead(peer, link.arena(peer))

    def _discard_if_ordered(self, peer: int) -> None:
        if self._to_discard[peer] and peer in self._arrived:
            del self._arrived[peer]
            self._to_discard[peer] -= 1
            self._listen(peer)

    def _read_orders(self) -> None:
        for name, workers, *arguments in self._reader.read():
            command = OrderKind(name)
            if command is OrderKind.DISCARD:
                self._to_discard.update(workers)
                for peer in workers:
                    self._discard_if_ordered(peer)
            elif command is OrderKind.FORGET:
                self._forget(workers)
            elif command is OrderKind.STOP:
                self._is_stopped = True
            else:
                self._orders.append(_Order(command, workers, arguments, self._transport.clock() + self._timeout))
        if not self._is_stopped:
            self._reader.channel.post_recv()

    def _forget(self, workers: Sequence[int]) -> None:
        for peer in workers:
            self._present.discard(peer)
            self._listening.pop(self._links[peer].channel, peer)

    def _give_up(self, workers: Sequence[int]) -> None:
        """Go on without workers that hang while they send; rank 0 then evicts them."""
        if not self._transport.is_fault_tolerant:
            rank = self._transport.rank_in_job(workers[0])
            text = f"rank {rank} has not completed an update for {self._timeout:g} s (--stall-timeout)"
            raise Stalled(add_stall_advice(text))
        self._forget(workers)

    # Orders.

    def _awaited(self, order: _Order) -> list[int]:
        """The workers whose updates this order still waits for."""
        if order.command not in _NEED_UPDATES:
            return []
        return [peer for peer in order.workers if peer in self._present and peer not in self._arrived]

    async def _execute_orders(self) -> None:
        waiting: list[_Order] = []
        blocked: set[int] = set()
        for index, order in enumerate(self._orders):
            is_barrier = self._keeps_order or order.command not in _MAY_OVERTAKE
            if is_barrier and (waiting or self._awaited(order)):
                waiting += self._orders[index:]
                break
            if self._awaited(order) or not blocked.isdisjoint(order.workers):
                waiting.append(order)
                blocked.update(order.workers)
            elif order.command is OrderKind.GATHER:
                await self._blobs.send_tree(self._gather(*order.arguments))
            else:
                self._execute(order)
        self._orders = waiting

    def _execute(self, order: _Order) -> None:
        actions: dict[OrderKind, Callable[..., None]] = {
            OrderKind.CONTROL: self._set_control,
            OrderKind.PREPARE: self._prepare,
            OrderKind.STEP: self._step,
            OrderKind.FLUSH: self._store.flush,
            OrderKind.AVERAGE: self._store.update_average,
            OrderKind.SEND_WEIGHTS: self._send_weights,
            OrderKind.SEND_RESULT: self._send_result,
        }
        if order.workers:
            actions[order.command](order.workers, *order.arguments)
        else:
            actions[order.command](*order.arguments)

    def _set_control(self, fields: dict[str, Any]) -> None:
        control = Control(**fields)
        self._store.configure(replace(control, frozen=self._store.part.clip(control.frozen)), self._store.lr_factor)

    def _update(self, info: UpdateInfo) -> ReceivedUpdate:
        link = self._links[info.sender]
        header = self._arrived.get(info.sender, Header(Kind.UPDATE, samples=info.samples))
        return ReceivedUpdate(info, header, link.arena(info.sender), link.sums(info.sender))

    def _prepare(self, workers: list[int]) -> None:
        absent = [peer for peer in workers if peer not in self._arrived]
        updates = [self._update(self._store.describe(peer, self._arrived[peer])) for peer in workers if not absent]
        answer = [absent, self._store.squared_norm(updates) if updates else 0.0]
        send_lines(self._transport, [self._reader.channel], [answer])

    def _step(
        self, workers: list[int], infos: list[list[int]], version: int, replies: int, factor: float, norm: float
    ) -> None:
        """Step this slice. The step is skipped if an update is missing, unless the algorithm aggregates updates."""
        store = self._store
        store.absent = [peer for peer in workers if peer not in self._arrived]
        if store.absent and self._algorithm.aggregate == 1:
            return
        began = self._transport.trace.now()
        store.norm = norm
        store.configure(store.control, factor)
        updates = [self._update(UpdateInfo(*info)) for info in infos]
        result = store.apply(updates, len(self._links), replies)
        store.finish_step()
        if result is not None and replies:
            self._results[version] = result
        for peer in workers:
            if self._arrived.pop(peer, None):
                self._listen(peer)
        samples = sum(update.info.samples for update in updates)
        staleness = max(update.info.delay for update in updates)
        self._transport.trace.add("step", began, version, len(updates), samples, staleness)

    def _header(self, kind: Kind) -> Header:
        """The header of a reply. The worker tells rank 0 if this rank has caught a signal that preempts the job."""
        wire = self._store.wire
        flags = Flag.SIGNALLED if self._signals.caught else Flag.NONE
        return Header(kind, flags, nbytes=wire.weights_bytes if kind is Kind.WEIGHTS else wire.reply_bytes)

    def _send_weights(self, workers: list[int], restart: bool) -> None:
        header = self._header(Kind.WEIGHTS if restart else Kind.REPLY)
        for peer in self._present.intersection(workers):
            self._store.send_weights(self._links[peer].channel, header, (peer,), restart)

    def _send_result(self, workers: list[int], version: int) -> None:
        header = self._header(Kind.REPLY)
        for peer in self._present.intersection(workers):
            result = self._results[version]
            self._store.send_buffer(self._links[peer].channel, header, result)
            if not result.reserved:
                del self._results[version]

    def _gather(self, for_checkpoint: bool) -> Tree:
        """Return this slice's state and tallies for rank 0, and reset the tallies."""
        store = self._store
        tallies = {}
        for name in self._algorithm.tallies:
            if (tally := store.state[name]) is not None:
                tallies[name] = tally.clone()
                tally.zero_()
        state = store.state_dict(self._numbers) if for_checkpoint else {"vector": store.arena.vector}
        return {"state": state, "average": store.average, "tallies": tallies}
