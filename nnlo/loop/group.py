"""What the scripts tell each other outside the roles: the workers among themselves, and the first one the servers."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import CollectiveTransport, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.errors import PeerLost
from nnlo.loop.distributed.models import DistributedModels
from nnlo.loop.logs import Totals
from nnlo.roles.blob_channel import BlobChannel
from nnlo.storage.checkpoint.serialize import Tree, deserialize, serialize
from nnlo.tensors.flat import HEADER_BYTES

#: The calls of a worker that is about to run a model that torch distributes, with and without gradients.
FORWARD = "runs a model that torch distributes"
EVALUATE = "evaluates a model"
#: The call of `nnlo.gather` and of `Run.gather`.
GATHER = "gathers tensors"


class Answer(NamedTuple):
    """A worker's part in a call of all workers.

    Attributes:
        peer: The worker.
        call: What its script does, in words.
        value: What the call needs.
        loader: Stands for the loader whose batch it has; 0 without one.
        samples: The size of the batch: 0 for a padding batch, and 1 without a batch.
        is_resumable: Whether its script could go on from a checkpoint that is saved now.
        has_read: Whether it has gone through its share of a loader since the last call, other than to train.
        logs: What it has logged after the training.
    """

    peer: int
    call: str
    value: Tree
    loader: int
    samples: int
    is_resumable: bool
    has_read: bool
    logs: Totals

    def encode(self) -> bytes:
        return serialize(list(self))

    @classmethod
    def decode(cls, data: bytes) -> Answer:
        return cls(*deserialize(data, "a worker"))


class WorkerGroup:
    """The workers, before and after the training and at its sync points. It goes on without those that are lost.

    Attributes:
        peers: The workers that took part in the last call.
        expects_forward: Whether all workers have prepared a model that torch distributes.
    """

    def __init__(self, transport: Transport, distributed: DistributedModels) -> None:
        assert isinstance(transport, CollectiveTransport)
        self.transport = transport
        self._distributed = distributed
        self.peers = list(transport.peers)
        self.expects_forward = False
        self._is_first = transport.rank == 0
        others = self.peers[1:] if self._is_first else self.peers[:1]
        self._notices = [transport.channel(peer, tags.WAITING_STEP, HEADER_BYTES) for peer in others]
        self._calls = 0
        self._waiting: Header | None = None  # the last notice; None until this worker listens

    @property
    def index(self) -> int:
        """This worker's position in `peers`."""
        return self.peers.index(self.transport.id)

    async def exchange(self, own: Answer) -> list[Answer]:
        """Each worker's answer; only `own` if all are at the same forward pass.

        This worker first follows any evaluation that needs it.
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
        """Whether all workers are at the same forward pass: the codes of their calls then have no variance."""
        code = {EVALUATE: own.value, FORWARD: -1 - own.has_read}.get(own.call, 0)
        moments = torch.tensor([code, code**2], dtype=torch.float64, device="cpu")
        expected = moments * self.transport.size
        has_sum = len(self.peers) == self.transport.size and await self.add_up(moments)
        return has_sum and code != 0 and torch.equal(moments, expected)

    async def add_up(self, vector: Tensor) -> bool:
        """Replace `vector` by its sum over the workers; False if one is lost, which the others may not notice."""
        try:
            await self.transport.wait([self.transport.all_reduce(vector)])
        except PeerLost:
            return False
        return True

    async def wait(self, source: Waitable) -> None:
        """Wait for a collective that all workers have started."""
        await self.transport.wait([source])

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
        """On the first worker, tell the others that its next call belongs to a step, since they may not make it."""
        for channel in self._notices if self._is_first else ():
            if channel.peer in self.peers:
                channel.send_header(Header(Kind.IDLE, version=self._calls, first=step))

    def is_awaited(self, step: int) -> bool:
        """Whether the first worker is known to wait for this one in an earlier step than `step`."""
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
    """Lets the script of a parameter server follow the first worker's, up to the last `prepare` that it needs.

    Args:
        transport: All ranks.
        peers: On the first worker, the servers; on a server, the first worker; else nobody.
    """

    def __init__(self, transport: Transport, peers: Sequence[int]) -> None:
        self._channels = [BlobChannel(transport, peer, tag=tags.SCRIPT_CALLS) for peer in peers]
        self._received: deque[Tree] = deque()

    async def tell(self, call: str, value: Tree = None) -> None:
        """On a worker: its script makes this call."""
        for channel in self._channels:
            await channel.send_tree([call, value])

    def close(self) -> None:
        """On a worker: the servers serve, and their scripts have ended."""
        self._channels = []

    async def foresee(self, *calls: str) -> str:
        """On a server: wait until the first worker makes one of these calls, and return that."""
        while not (found := [call for call, _ in self._received if call in calls]):
            self._received.append(await self._channels[0].receive_tree("the first worker"))
        return str(found[0])

    def take(self, call: str) -> Tree:
        """On a server: the value of a call that it has foreseen."""
        while (received := self._received.popleft())[0] != call:
            pass
        return received[1]
