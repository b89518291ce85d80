"""What the loops of the workers tell each other: means, gathered tensors, and whether they go on."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.errors import PeerLost, TrainingError
from nnlo.logs import LOG
from nnlo.storage.checkpoint.serialize import Tree, deserialize, serialize

#: The calls that may meet each other between two epochs.
NEXT_EPOCH = "goes on with the training"
FINISH = "ends its training"


class WorkerGroup:
    """The workers, for all that their loops do together outside a batch. It goes on without those that are lost.

    Attributes:
        peers: The workers that took part in the last call.
        passes: How often this worker has gone through its share of a loader since then, other than to train.
    """

    def __init__(self, transport: Transport) -> None:
        assert isinstance(transport, CollectiveTransport)
        self.transport = transport
        self.peers = list(transport.peers)
        self.passes = 0
        self._has_warned = False

    @property
    def index(self) -> int:
        """This worker's position in `peers`."""
        return self.peers.index(self.transport.id)

    async def exchange(self, call: str, value: Tree = None) -> list[tuple[str, Tree]]:
        """Each worker's call and value. Raises TrainingError unless the calls, which are in words, fit together."""
        parts = await self._gather(serialize([self.transport.id, call, value, self.passes]))
        answers = [deserialize(part, "a worker") for part in parts]
        self.peers, calls, values, passes = map(list, zip(*answers, strict=True))
        if self.passes and not min(passes) and not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "worker %d has gone through a prepared loader and worker %d has not, so it has seen only its share of "
                "the data: evaluate on all workers with run.mean(), or use a loader that is not prepared",
                self.index,
                passes.index(0),
            )
        self.passes = 0
        for other, other_call in enumerate(calls):
            if other_call != calls[0] and {other_call, calls[0]} != {NEXT_EPOCH, FINISH}:
                raise TrainingError(
                    f"worker 0 {calls[0]} where worker {other} {other_call}: call run.mean() and run.gather() on all "
                    "workers, not only if run.is_main"
                )
        return list(zip(calls, values, strict=True))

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


class GatheredRows(torch.autograd.Function):
    """The rows of all workers as a function of this one's: each gets the sum of all gradients for its own rows."""

    @staticmethod
    def forward(ctx: Any, own: Tensor, parts: list[Tensor], index: int, counts: list[bool], add_up: Any) -> Tensor:
        """Join `parts`, of which number `index` is `own`. Only those that `counts` marks are seen by all workers."""
        ctx.sizes = [len(part) for part in parts]
        ctx.index = index
        ctx.counts = counts
        ctx.add_up = add_up
        return join_rows(parts, index, counts).to(own.device)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        add_up: Callable[[Tensor], None] = ctx.add_up
        sizes = [size * counts for size, counts in zip(ctx.sizes, ctx.counts, strict=True)]
        if ctx.counts[ctx.index]:
            total = gradient.clone(memory_format=torch.contiguous_format)
            add_up(total.view(-1))
            return torch.split(total, sizes)[ctx.index], None, None, None, None
        add_up(gradient.new_zeros(sum(sizes), *gradient.shape[1:]).view(-1))
        return gradient.new_zeros(ctx.sizes[ctx.index], *gradient.shape[1:]), None, None, None, None


def join_rows(parts: list[Tensor], index: int, counts: list[bool]) -> Tensor:
    """The rows of the workers whose batch counts. One with a filler batch gets all, since its loop expects its own."""
    if counts[index]:
        parts = [part for part, is_counted in zip(parts, counts, strict=True) if is_counted]
    return torch.cat(parts)


class NormForward:
    """Stands for the `forward` of a prepared `SyncBatchNorm`. A copy or a pickle of the layer gets torch's own."""

    def __init__(self, layer: nn.SyncBatchNorm, normalize: Callable[[nn.SyncBatchNorm, Tensor], Tensor]) -> None:
        self._layer = layer
        self._normalize = normalize

    def __call__(self, x: Tensor) -> Tensor:
        return self._normalize(self._layer, x)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (type(self._layer).forward, self._layer)
