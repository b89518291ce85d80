"""Communication between the ranks' scripts: among the workers, and from the first worker to the servers."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.loop.distributed.models import DistributedModels
from nnlo.loop.logs import Totals
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.serialize import Tree, deserialize, serialize
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.topology import Topology

#: The calls that announce a forward pass of a DDP or FSDP model, with and without gradients.
FORWARD = "runs a model that torch distributes"
EVALUATE = "evaluates a model"
#: The call of `nnlo.gather` and of `Run.gather`.
GATHER = "gathers tensors"


class Answer(NamedTuple):
    """One worker's contribution to a collective call."""

    peer: int
    call: str  # what its script is doing, in words; workers compare this to detect mismatched calls
    value: Tree
    loader: int  # the `name_loader` of the loader of its current batch; 0 without a batch
    samples: int  # the size of its current batch: 0 for a padding (dummy) batch, and 1 without a batch
    is_resumable: bool  # whether its script could resume from a checkpoint that is saved now
    has_read: bool  # whether it has read its shard of a loader to the end since the last call, without training on it
    logs: Totals  # what it has logged after the training
    exit_code: int = 0  # the code with which its script is exiting, if any

    def encode(self) -> bytes:
        return serialize(list(self))

    @classmethod
    def decode(cls, data: bytes) -> Answer:
        return cls(*deserialize(data, "a worker"))


class WorkerGroup:
    """Collectives among the workers while none is training. They continue without workers that are lost."""

    def __init__(self, transport: Transport, distributed: DistributedModels) -> None:
        assert isinstance(transport, CollectiveTransport)
        self.transport = transport
        self._distributed = distributed
        self.peers = list(transport.peers)  # the workers that took part in the last call
        self.expects_forward = False  # whether all workers have prepared a DDP or FSDP model
        self._is_first = transport.rank == 0
        others = self.peers[1:] if self._is_first else self.peers[:1]
        self._notices = [transport.channel(peer, tags.WAITING_STEP, HEADER_BYTES) for peer in others]
        self._calls = 0
        self._waiting: Header | None = None  # the last notice; None until this worker listens

    async def exchange(self, own: Answer) -> list[Answer]:
        """All-gather the workers' answers. Return only `[own]` if all announce the same DDP or FSDP forward pass.

        If other workers evaluate such a model meanwhile, this worker first runs that forward pass with them.
        """
        while True:
            if self.expects_forward and await self._is_common_forward(own):
                return [own]
            answers = list(map(Answer.decode, await self._gather(own.encode())))
            numbers = [answer.value if answer.call == EVALUATE else 0 for answer in answers]
            if not await self._distributed.share_evaluation(self.transport, numbers):
                break
        self.peers = [answer.peer for answer in answers]
        self._calls += 1
        return answers

    async def _is_common_forward(self, own: Answer) -> bool:
        """Return whether all workers announce the same forward pass, by an all-reduce of a code and its square."""
        code = {EVALUATE: own.value, FORWARD: -1 - own.has_read}.get(own.call, 0)
        moments = torch.tensor([code, code**2], dtype=torch.float64, device="cpu")
        expected = moments * self.transport.size
        has_sum = len(self.peers) == self.transport.size and await self.add_up(moments)
        return has_sum and code != 0 and torch.equal(moments, expected)

    async def add_up(self, vector: Tensor) -> bool:
        """Sum `vector` over the workers in place. Return False if a worker is lost, which others may not notice."""
        try:
            await self.transport.wait([self.transport.all_reduce(vector)])
        except PeerLost:
            return False
        return True

    async def _gather(self, data: bytes) -> list[bytes]:
        lost: set[int] = set()
        while True:
            try:
                if lost:
                    self.transport = await self.transport.shrink(tuple(sorted(set(self.peers) - lost)))
                return await self.transport.all_gather_bytes(data)
            except PeerLost as error:  # the first worker, through which the others communicate
                if error.peer not in self.peers:
                    raise
                lost.add(error.peer)

    def announce_wait(self, step: int) -> None:
        """On the first worker, notify the others that it waits in a collective call in `step`, so that they join it."""
        for channel in self._notices if self._is_first else ():
            if channel.peer in self.peers:
                channel.send_header(Header(Kind.IDLE, version=self._calls, first=step))

    def is_awaited(self, step: int) -> bool:
        """Return whether the first worker has announced that it waits in a step before `step`. Does not block."""
        if self._is_first or not self._notices:
            return False
        channel = self._notices[0]
        try:
            while self._waiting is None or channel.ready:
                self._waiting = Header(Kind.IDLE, version=-1) if self._waiting is None else channel.recv_header()
                channel.post_recv()
        except PeerLost:
            self._notices = []
            return False
        return self._waiting.version == self._calls and self._waiting.first < step


class ScriptRelay:
    """Relays the first worker's set-up calls to the parameter servers, whose scripts run until they can serve."""

    def __init__(self, transport: Transport, topology: Topology) -> None:
        first = topology.leads[0]
        servers = [node.rank for node in topology.nodes if not node.worker]
        linked = []
        if transport.rank in servers:
            linked = [first]
        elif transport.rank == first and not transport.shares_process:
            linked = servers
        self._channels = [BlobChannel(transport, transport.peers[rank], tag=tags.SCRIPT_CALLS) for rank in linked]
        self._received: deque[Tree] = deque()

    async def tell(self, call: str, value: Tree = None) -> None:
        """On the first worker, send the name of a call and its value to every server. Other workers send nothing."""
        for channel in self._channels:
            await channel.send_tree([call, value])

    def close(self) -> None:
        """Stop relaying calls, because the servers have left their scripts and begun to serve."""
        self._channels = []

    async def foresee(self, *calls: str) -> str:
        """On a server, wait until the first worker has made one of `calls`, and return which. `take` consumes it."""
        while not (found := [call for call, _ in self._received if call in calls]):
            self._received.append(await self._channels[0].receive_tree("the first worker"))
        return str(found[0])

    def take(self, call: str) -> Tree:
        """On a server, return the value of a call that `foresee` has found, and discard all earlier calls."""
        while (received := self._received.popleft())[0] != call:
            pass
        return received[1]
