"""The exchange of a node with its neighbours on a graph: one message to each, and no collective."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import GossipAlgorithm, InitContext, Value
from nnlo.algos.base import State
from nnlo.comm import tags
from nnlo.comm.base import Channel, SendRequest, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.compress import Compressor
from nnlo.errors import PeerLost, TrainingError
from nnlo.roles.compute.device_link import HostFlag
from nnlo.roles.compute.reducers import PeerTraffic
from nnlo.tensors.flat import HEADER_BYTES, align_up
from nnlo.tensors.ops import flag_finite
from nnlo.tensors.staging import Staging
from nnlo.topology.mixing import Mixing


class NeighbourChannels:
    """Channels for messages of one size, each opened when its peer first becomes a neighbour.

    Args:
        transport: A group with all nodes.
        nbytes: The size of a message's content.
        lost: The peers that are known to be lost; others may add to it.

    Attributes:
        outgoing: The content to send, uint8 of shape (nbytes,); to be written only while nothing is `unsent`.
    """

    def __init__(self, transport: Transport, tag: int, nbytes: int, lost: set[int]) -> None:
        self._transport = transport
        self._tag = tag
        self._lost = lost
        self._end = HEADER_BYTES + nbytes
        self._message = transport.alloc(align_up(self._end))
        self._round = 0
        self.outgoing = self._message[HEADER_BYTES : self._end]
        self._channels: dict[int, Channel] = {}
        self._awaited: Collection[Channel] = ()
        self._sends: list[tuple[Channel, SendRequest]] = []

    def _open(self, peers: Iterable[int]) -> list[Channel]:
        """The channels to those of `peers` that are not lost."""
        present = [peer for peer in peers if peer not in self._lost]
        for peer in present:
            if peer not in self._channels:
                self._channels[peer] = self._transport.channel(peer, self._tag, len(self._message))
        return [self._channels[peer] for peer in present]

    def expect(self, peers: Iterable[int], number: int) -> None:
        """Begin round `number`: post a receive from each of `peers`."""
        self._round = number
        self._awaited = self._open(peers)
        for channel in self._awaited:
            channel.post_recv()

    def send(self, peers: Iterable[int]) -> None:
        Header(Kind.UPDATE, version=self._round, nbytes=self._end).write(self._message.numpy().data)
        self._sends = [(channel, channel.isend(self._message, self._end)) for channel in self._open(peers)]

    def unsent(self) -> list[Waitable]:
        return [send for channel, send in self._sends if channel.peer not in self._lost]

    def pending(self) -> list[Waitable]:
        """What ends a round: the expected messages, and sends over MPI, which stand still while a rank computes."""
        sends = (send for channel, send in self._sends if not channel.wakes and channel.peer not in self._lost)
        return [*(channel for channel in self._awaited if channel.peer not in self._lost), *sends]

    def take(self, peer: int) -> Tensor | None:
        """The content of an expected message, valid until the next `expect`; None if its sender is lost."""
        if peer in self._lost:
            return None
        try:
            header = self._channels[peer].recv_header()
        except PeerLost:
            self._lost.add(peer)
            return None
        if header.version != self._round:
            own, other = map(self._transport.rank_in_job, (self._transport.id, peer))
            raise TrainingError(
                f"graph: ranks {own} and {other} disagree on whether they are neighbours in round "
                f"{min(header.version, self._round)}: the function must give the same graphs on all ranks"
            )
        return self._channels[peer].incoming[HEADER_BYTES : self._end]


class _LazyValues(Sequence[Value]):
    """`count` values, each of which `read` gives only when it is asked for."""

    def __init__(self, read: Callable[[int], Value], count: int) -> None:
        self._read = read
        self._indices = range(count)

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: Any) -> Any:
        return self._read(self._indices[index])


class NeighbourTraffic(PeerTraffic):
    """Exchanges a node's update with its neighbours on the graph of each round.

    A round calls `begin_round`; `attach_estimate`, `attach_statistics` and `submit` once nothing is `unsent`; `send`;
    and `collect` and `mix_statistics` once nothing is `pending`. Until there is a graph without it, a lost neighbour
    counts as one that agrees with this node.

    `update` is the memory of this node's update, shape (vectors * n,), perhaps on a device.

    Attributes:
        own_index: Where this node's own value is among those that `collect` returns.
    """

    def __init__(
        self,
        transport: Transport,
        algorithm: GossipAlgorithm,
        init: InitContext,
        update: Tensor,
        lost: set[int],
        staging: Staging,
    ) -> None:
        self._staging = staging
        self._id = transport.id
        self._algorithm = algorithm
        self.reset_codec(init)
        nbytes = self._compressor.codec.nbytes if self._compressor else update.nbytes
        # A message has the update, and behind it the running statistics, if they follow the batches.
        self._statistics_dtype = init.layout.effect_dtype
        self._statistics_start = align_up(nbytes) if init.layout.norms else nbytes
        message_bytes = self._statistics_start + init.layout.summand_bytes
        self._channels = NeighbourChannels(transport, tags.NEIGHBOURS, message_bytes, lost)
        self._opened = [self._channels]
        self._payload = self._channels.outgoing[:nbytes]
        self._received: list[Tensor | None] = []  # the messages of the round, in the order of `_row`
        self._encoded = staging.mirror(self._payload) if self._compressor else update
        self._estimate = update[:0]
        self._estimate_channels: NeighbourChannels | None = None  # opened once the graph changes
        self._open_estimates = partial(
            NeighbourChannels, transport, tags.ESTIMATES, update.nbytes // algorithm.vectors, lost
        )
        self._reweighs = False
        self._reweighing: list[int] = []  # the neighbours that do
        self._decoded: dict[int, Tensor] = {}
        self._dtype = init.layout.dtype
        self._shape = (update.numel() // init.layout.numel, init.layout.numel)
        self._row: list[tuple[int, float]] = []  # the peer id and the weight of each value
        self._destinations: list[int] = []
        self.own_index = 0

    def reset_codec(self, init: InitContext) -> None:
        codec = self._algorithm.wire(init.layout)
        self._compressor = None
        if codec:
            self._compressor = Compressor(codec, False, init.stream, tells=True, device=self._staging.device)

    def begin_round(self, nodes: Sequence[int], number: int, mixing_of: Callable[[int], Mixing]) -> None:
        """Begin round `number` on its graph among `nodes`, and post the receives for the neighbours' updates."""
        node = nodes.index(self._id)
        before = mixing_of(number - 1) if self._algorithm.keeps_estimates and number else None
        mixing = mixing_of(number)
        sources = [nodes[other] for other in mixing.in_neighbours(node)]
        receivers = mixing.out_neighbours(node)
        self._row = [(nodes[other], weight) for other, weight in mixing.rows[node]]
        self.own_index = [peer for peer, _ in self._row].index(self._id)
        self._destinations = [nodes[other] for other in receivers]
        self._channels.expect(sources, number)
        self.bytes_up = len(self._channels.outgoing) * len(receivers)
        self.bytes_down = len(self._channels.outgoing) * len(sources)
        if before is None:
            return
        self._reweighs = before.rows[node] != mixing.rows[node]
        self._reweighing = [nodes[other] for other in receivers if before.rows[other] != mixing.rows[other]]
        if self._estimate_channels is None and (self._reweighs or self._reweighing):
            self._estimate_channels = self._open_estimates()
            self._opened.append(self._estimate_channels)
        if channels := self._estimate_channels:
            channels.expect(sources if self._reweighs else (), number)
            self.bytes_up += len(channels.outgoing) * len(self._reweighing)
            self.bytes_down += len(channels.outgoing) * len(sources) * self._reweighs

    def unsent(self) -> list[Waitable]:
        return [send for channels in self._opened for send in channels.unsent()]

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """Write the update to the message; returns whether it is finite.

        If it is not, a codec encodes zeros instead, since the neighbours wait for a message.
        """
        if not vector.is_cpu:
            flag = flag_finite(vector, buffers)
            if self._compressor:
                self._compressor.encode_if(flag, vector.masked_fill_(~flag, 0), self._encoded)
            host_flag = HostFlag(self._staging, flag)
            payload = self._encoded if self._compressor else vector
            self._staging.download((self._payload, payload.view(torch.uint8)))
            return bool(host_flag)
        is_finite = super().submit(vector, buffers, samples)
        if self._compressor:
            if not is_finite:
                vector.zero_()
            self._compressor.encode(vector, self._payload)
        else:
            self._payload.view(self._dtype).copy_(vector)
        return is_finite

    def attach_estimate(self, state: State) -> None:
        """Add the estimate in the algorithm's `state` to the next `submit`, if this node or a neighbour needs it."""
        if (channels := self._estimate_channels) and (self._reweighs or self._reweighing):
            outgoing = channels.outgoing.view(self._dtype)
            self._estimate = self._staging.mirror(outgoing).copy_(self._algorithm.estimate(state))
            self._staging.start_download(outgoing, self._estimate)

    def attach_statistics(self, summand: Tensor) -> None:
        """Add this node's `NormTracker.make_summand` to the message. `submit` completes its copy from a device."""
        self._staging.start_download(self._view_statistics(self._channels.outgoing), summand)

    def mix_statistics(self) -> Tensor:
        """After `collect`, the mean of this node's and its neighbours' summands, by the weights of the graph."""
        own = self._channels.outgoing
        mean = torch.zeros_like(self._view_statistics(own))
        for (_, weight), message in zip(self._row, self._received, strict=True):
            if weight:  # a summand may hold -inf
                mean.add_(self._view_statistics(own if message is None else message), alpha=weight)
        return self._to_device(mean)

    def _view_statistics(self, message: Tensor) -> Tensor:
        return message[self._statistics_start :].view(self._statistics_dtype)

    def send(self) -> None:
        """Send what was submitted and, to neighbours that need it, the estimate."""
        self._channels.send(self._destinations)
        if channels := self._estimate_channels:
            channels.send(self._reweighing)

    def pending(self) -> list[Waitable]:
        return [source for channels in self._opened for source in channels.pending()]

    def collect(self, vector: Tensor) -> tuple[Sequence[Value], Sequence[Value]]:
        """Take the messages of the round; `vector` is what this node has submitted.

        Returns:
            What this node and its neighbours have sent, in the order of nodes, and the estimates of the same nodes.
            There are no estimates unless this node has to `reweigh` them.
        """
        own = self._compressor.sent if self._compressor else vector  # as the neighbours decode it
        self._received = self._take(self._channels)
        values = self._read(self._received, own, self._decode)
        estimates = []
        if self._reweighs and (channels := self._estimate_channels):
            estimates = list(self._read(self._take(channels), self._estimate, self._read_plain))
        return values if self._algorithm.mixes_in_turn else list(values), estimates

    def _take(self, channels: NeighbourChannels) -> list[Tensor | None]:
        return [None if peer == self._id else channels.take(peer) for peer, _ in self._row]

    def _read(self, messages: list[Tensor | None], own: Tensor, decode: Callable[[Tensor, int], Tensor]) -> _LazyValues:
        def read(index: int) -> Value:
            received = messages[index]
            vectors = own if received is None else decode(received, index)
            return Value(self._row[index][1], vectors.view(-1, self._shape[1]))

        return _LazyValues(read, len(messages))

    def _to_device(self, received: Tensor) -> Tensor:
        memory = self._staging.mirror(received)
        if memory is not received:
            self._staging.upload(memory, received)
        return memory

    def _read_plain(self, payload: Tensor, index: int) -> Tensor:
        return self._to_device(payload).view(self._dtype)

    def _decode(self, message: Tensor, index: int) -> Tensor:
        payload = message[: len(self._payload)]
        if not self._compressor:
            return self._read_plain(payload, index)
        memory = self._to_device(payload)
        if self._algorithm.mixes_in_turn:
            index = 0
        if index not in self._decoded:
            self._decoded[index] = torch.zeros(self._shape, dtype=self._dtype, device=memory.device).view(-1)
        self._compressor.codec.decode(memory, self._decoded[index])
        return self._decoded[index]

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        own = dict(self._compressor.state) if self._compressor else {}
        return own, {}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        if self._compressor:
            self._compressor.state.update(own)
