"""Gives a rank 0 that does not train what no update carries: the first worker's extra state, and its new buffers.

The extra state includes the plain attributes in which training keeps state (`tensors/attributes.py`). The step's
other variables, such as a teacher, go the same way (`model/inspect/step_state.py`).
A buffer is *new* if training has created or resized it. Caches (`persistent=False`) and sparse buffers do not count.
With split batches, rank 0 also gets the tensors that the set-up has taken for constants, once they have changed. A
model with any constant makes the offer, since a look at the constants after each update would take too long.

The messages have channels of their own, so records and the order of updates know nothing of them:

1. After an update, a worker whose model has such state *offers* it, once. Any other model causes no message.
2. From then on, rank 0 requests the state at each sync point. The worker answers in its next wait, whatever that is
   for. In a synchronous mode it is waiting already; otherwise rank 0 waits for the rest of one update.
3. When training has ended, the worker goes on answering until rank 0 dismisses it.

On the virtual clock, rank 0 reads the worker's model directly. A wait would change the order of asynchronous updates,
and with it the weights that a seed stands for.

If the worker is lost, rank 0 keeps the last state and warns. If rank 0 is lost, the job ends.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import cached_property

import torch
from torch import Tensor, nn

from nnlo.comm import tags
from nnlo.comm.base import Channel, Condition, Listener, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.errors import PeerLost
from nnlo.logs import LOG
from nnlo.model.inspect.step_state import SHARED_KEY, get_step_state
from nnlo.model.local_state import decode_tensors, encode_tensors
from nnlo.roles.context import IdleWait, RankContext
from nnlo.storage.blob_channel import BlobChannel, Timeout
from nnlo.storage.serialize import SerializedTree, Tree, deserialize, serialize
from nnlo.tensors.attributes import has_constant_attributes
from nnlo.tensors.extra_state import EXTRA_KEY
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.tensors.module_state import describe_entry, encode_extra, read_extra
from nnlo.tensors.named import (
    are_identical,
    compute_spot_checksum,
    list_persistent_buffers,
    named_owners,
    named_tensors,
    saved_name,
)
from nnlo.torch_compat import non_persistent_buffers, own_buffers
from nnlo.training.plan.job_plan import JobPlan


def _find_giver(transport: Transport, job: JobPlan) -> int | None:
    """The first worker's peer id; None where that worker and rank 0 share the model, or if scripts validate."""
    if transport.shares_process or job.kind.is_loop:
        return None
    return transport.peers[job.topology.exchange_group.leads[0]]


def _list_constants(job: JobPlan, context: RankContext) -> list[str]:
    """The constants that rank 0 follows. In other modes, a request at each sync point would hold up the workers."""
    return context.local_state.list_constants() if job.splits_batches else []


class StateReader:
    """Finds the extra state and the constants that have changed in a worker's model, and the new buffers.

    What has changed once is read ever after, since rank 0 also has to follow a return to the first value.

    Args:
        module: The worker's model, before it trains.
        constants: The names of the tensors that no update carries, and that are to be read if they change after all.
    """

    def __init__(self, module: nn.Module, constants: Collection[str]) -> None:
        self._module = module
        self._variables = get_step_state(module)
        tensors = named_tensors(module)
        self._checksums = {name: compute_spot_checksum(tensors[name]) for name in constants}
        self._changed_constants: set[str] = set()
        self._first_extra = {name: describe_entry(value) for name, value in read_extra(module).items()}
        self._changed_extra: set[str] = set()
        # Lists of the modules, since to walk the model after each update would slow down a small one.
        self._owners = [
            (path, owner, {leaf: buffer.shape for leaf, buffer in own_buffers(owner).items() if buffer is not None})
            for path, owner in named_owners(module)
        ]

    def find_new_buffers(self) -> dict[str, Tensor]:
        """The buffers that have been created or resized, by their saved names."""
        new = {}
        for path, owner, shapes in self._owners:
            for leaf, buffer in own_buffers(owner).items():
                if buffer is None or buffer.shape == shapes.get(leaf):
                    continue
                shapes.pop(leaf, None)
                if buffer.layout is torch.strided and leaf not in non_persistent_buffers(owner):
                    new[saved_name(f"{path}.{leaf}".lstrip("."))] = buffer
        return new

    def _find_changed_constants(self) -> dict[str, Tensor]:
        tensors = named_tensors(self._module) if self._checksums else {}
        for name in self._checksums.keys() & tensors.keys():
            if compute_spot_checksum(tensors[name]) != self._checksums[name]:
                self._changed_constants.add(name)
        return {name: tensor for name, tensor in tensors.items() if name in self._changed_constants}

    def read(self) -> Tree:
        """The state, in the form of `LocalState.state_dict`; empty if nothing has changed."""
        with self._variables.turn.take():  # on the virtual clock, rank 0 calls this
            state = encode_tensors(self._find_changed_constants() | self.find_new_buffers())
            extra = read_extra(self._module)
            for name in extra.keys() - self._changed_extra:
                if describe_entry(extra[name]) != self._first_extra.get(name):
                    self._changed_extra.add(name)
            if changed := {name: value for name, value in extra.items() if name in self._changed_extra}:
                state[EXTRA_KEY] = encode_extra(changed)
            return state | self._variables.encode_shared()


class StateGiver:
    """The first worker's end, over MPI, in the group of rank 0 and the workers."""

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        self._transport = transport
        self._module = context.module
        constants = _list_constants(job, context)
        self._reader = StateReader(context.module, constants)
        variables = get_step_state(context.module)
        may_change = has_constant_attributes(context.module) or variables.watches_networks
        self._offers_at_once = bool(constants) or variables.has_shared or (job.splits_batches and may_change)
        self._requests = transport.channel(transport.peers[tags.MASTER], tags.STATE_REQUESTS, HEADER_BYTES)
        self._has_offered = False

    @cached_property
    def _has_extra_state(self) -> bool:
        return bool(read_extra(self._module))

    @cached_property
    def _answers(self) -> BlobChannel:
        return BlobChannel(self._transport, self._requests.peer, tag=tags.WORKER_STATE)

    async def offer_if_needed(self) -> None:
        """Offer the state, once the model has any. Call this after each update is computed, and before it is sent."""
        if self._has_offered or not (self._offers_at_once or self._has_extra_state or self._reader.find_new_buffers()):
            return
        self._has_offered = True
        self._requests.post_recv()
        self._transport.listener = Listener(self._requests, self._answer)
        Header(Kind.HELLO, count=len(self._reader.read())).write(self._requests.outgoing.numpy().data)
        # The update may take another way, and must not bring rank 0 to a sync point before the offer is there.
        await self._transport.wait([self._requests.isend(self._requests.outgoing, HEADER_BYTES, until_taken=True)])

    def _answer(self) -> None:
        if self._requests.recv_header().kind is Kind.STOP:
            self._transport.listener = None
            return
        self._requests.post_recv()
        self._answers.post(SerializedTree(self._reader.read()))

    async def serve_until_dismissed(self, wait: IdleWait) -> None:
        """Answer for the sync points that are left when training has ended. Raises PeerLost if rank 0 is lost."""
        await wait(self._transport, [Condition(lambda: self._transport.listener is None)])


def open_giver(transport: Transport, job: JobPlan, context: RankContext) -> StateGiver | None:
    """Before a rank trains, make its state available to rank 0 if it is the first worker; a virtual one gets None."""
    if transport.id != _find_giver(transport, job):
        return None
    if isinstance(transport, VirtualTransport):
        transport.group.handed[tags.WORKER_STATE] = StateReader(context.module, _list_constants(job, context))
        return None
    return StateGiver(transport, job, context)


class StateReceiver:
    """On rank 0, loads the first worker's state into the model that is validated and saved.

    Args:
        transport: The group of rank 0 and the workers.
        timeout: Gives up the worker if it is silent for too long.

    Attributes:
        latest: The state that the model has got last; empty if training has changed none.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, timeout: Timeout) -> None:
        self._transport = transport
        self._timeout = timeout
        self._module = context.module
        self._local_state = context.local_state
        self._giver = _find_giver(transport, job)
        self._reader: StateReader | None = None
        self._requests: Channel | None = None
        self._is_offered = False
        self._has_changes = False
        self._shapes = self._list_shapes()
        self.latest: Tree = {}
        if self._giver is None:
            return
        if not isinstance(transport, VirtualTransport):
            self._requests = transport.channel(self._giver, tags.STATE_REQUESTS, HEADER_BYTES)
            self._requests.post_recv()
        if context.restored and context.restored.has_local_state():  # for a sync point before the first update
            saved = context.restored.read_local_state()
            names = {EXTRA_KEY, SHARED_KEY, *list_persistent_buffers(self._module)}
            names.update(map(saved_name, _list_constants(job, context)))
            self.load({name: value for name, value in saved.items() if name in names})

    async def fetch(self) -> None:
        """Give the model the worker's present state, if it has any."""
        if self._giver is None:
            return
        try:
            self.load(await self._read(self._giver))
        except PeerLost:
            if self._has_changes:
                LOG.warning(
                    "rank 0 validates without the workers' present extra state and resized buffers, since rank %d is "
                    "lost, which gave them: to have them again, resume the job",
                    self._transport.rank_in_job(self._giver),
                )
            self._giver = None

    async def _read(self, giver: int) -> Tree:
        """The worker's state; empty if it has offered none. Raises PeerLost."""
        if isinstance(self._transport, VirtualTransport):
            self._reader = self._transport.group.handed.pop(tags.WORKER_STATE, self._reader)
            state = self._reader.read() if self._reader else {}
            self._has_changes |= bool(state)
            if giver in self._transport.world.lost:
                raise PeerLost(giver)
            return deserialize(serialize(state), "the first worker")  # a copy, since the worker trains on
        if not self._receive_offer():
            return {}
        assert self._requests is not None
        self._requests.send_header(Header(Kind.REQUEST))
        with self._transport.trace.span("validation wait"):
            return await self._answers.receive_tree("the first worker")

    @cached_property
    def _answers(self) -> BlobChannel:
        assert self._giver is not None
        return BlobChannel(self._transport, self._giver, self._timeout, tags.WORKER_STATE)

    def _receive_offer(self) -> bool:
        """Return whether the worker has offered its state by now. Raises PeerLost."""
        if self._requests and not self._is_offered:
            self._transport.progress()
            if self._requests.ready:
                self._has_changes |= bool(self._requests.recv_header().count)
                self._is_offered = True
        return self._is_offered

    def load(self, state: Tree) -> None:
        """Give the model a state of the worker."""
        if not state:
            return
        self._has_changes = True
        self.latest = state
        caches = self._find_grown_caches(state)
        self._local_state.load_state_dict({name: value for name, value in state.items() if name not in caches})
        self._shapes |= {name: shape for name, shape in self._list_shapes().items() if name not in caches}

    def _list_shapes(self) -> dict[str, torch.Size]:
        return {name: one.shape for name, one in list_persistent_buffers(self._module).items() if one is not None}

    def _find_grown_caches(self, state: Tree) -> set[str]:
        """The buffers that validation has extended, and that begin with the worker's values.

        They stay as they are, since a plain attribute of the model may hold their length.
        """
        caches = set()
        for name, own in list_persistent_buffers(self._module).items():
            if name in state and own is not None and own.shape != self._shapes.get(name):
                other = decode_tensors({name: state[name]})[name]
                if own.dim() == other.dim() and are_identical(own[tuple(map(slice, other.shape))].cpu(), other):
                    caches.add(name)
        return caches

    def dismiss(self) -> None:
        """Tell the worker that no sync point follows."""
        with suppress(PeerLost):
            if self._requests and self._receive_offer():
                self._requests.send_header(Header(Kind.STOP))
