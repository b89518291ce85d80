"""Collectives of vectors in a device's memory: on the devices themselves, or through the host and the transport.

Batches are uploaded without blocking, from pinned memory and on their own stream. The GPU waits for NCCL's sums, as in
DDP, and the host goes on. With split batches, `fit` reads the losses once for a window of steps (`peers/window.py`).
A custom loop reads a step's loss in the next collective call, such as `nnlo.gather`, `run.backward` or the forward pass
of a DDP or FSDP2 model, so the GPU computes while the next batch is fetched. On a device without streams, such as MPS,
it does so right after the fetch.

A custom loop waits before the fetch:

- in the first step of a pass, before a checkpoint, and after a skipped batch, a loss that is not finite, or a change of
  buffers that follows the step;
- if something acts on each step, such as a callback;
- under `--with-ft ulfm`, and where the sums go through MPI;
- with a codec: `fp16` on three workers has 3 waits;
- in `run.mean`, `run.sum` and `run.split` of tensors on the GPU, which go through the host.

In the other modes, the host waits once in each exchange. It waits once more for encoded slices, and for each BatchNorm
layer with `momentum=None`. `fit` waits more often with `--amp fp16`, `--compress powersgd`, `--n-processes`, a closure,
a model whose own loss is a mean over its labels, which it may have changed, and a step that calls its optimizers or
returns `samples` as a tensor. A single process of `downpour` with SGD or Adam waits only every 64 batches or once a
second, whichever comes first, unless something acts on each step, such as `--ema` or a callback.

A GPU's own work counts as its worker's time, for `batch_shares="auto"` and `stall_timeout`; its waits for the others do
not. So a worker whose GPU hangs is named after `stall_timeout`. Within the collectives of a DDP or FSDP2 model, nnlo
cannot tell the two apart.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from nnlo.comm.base import BackgroundProgress, CollectiveTransport, Waitable
from nnlo.comm.torch_group import TorchGroup
from nnlo.runtime.accelerator import use_device
from nnlo.tensors.staging import Staging


class DeviceLink(ABC):
    """Runs collectives on vectors that lie on a device.

    An exchange is any number of collectives, then `start`, and `finish` once all is ready.

    All ranks of `transport` make the same calls, and leave the tensors alone until `finish`.

    Attributes:
        background: Keeps the collectives moving during a backward pass, if it is given `is_done`.
    """

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        self.transport = transport
        self.staging = staging
        self.background = transport.background
        self._requests: list[Waitable] = []

    def alloc(self, nbytes: int) -> Tensor:
        """Memory for collectives: zeroed uint8 of shape (nbytes,) on the device."""
        return torch.zeros(nbytes, dtype=torch.uint8, device=self.staging.device)

    @abstractmethod
    def all_reduce(self, vector: Tensor) -> None:
        """Replace `vector`, which is contiguous, by its sum over all ranks."""

    @abstractmethod
    def all_gather_in_place(self, table: Tensor) -> None:
        """Fill `table`, shape (size, n), in which each rank has its own row, with the rows of the others."""

    @abstractmethod
    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> None:
        """Send row j of `outgoing` to rank j, and receive row i of `incoming` from rank i; shapes (size, n)."""

    def is_done(self) -> bool:
        """Before `start`, begin the collectives that can be begun; returns whether all so far are complete."""
        return all(request.ready for request in self._requests)

    def start(self) -> list[Waitable]:
        """Finish all downloads of `staging`, with the exchange's one blocking call; returns what to wait for."""
        self.staging.finish_downloads()
        requests, self._requests = self._requests, []
        return requests

    def finish(self) -> None:  # noqa: B027
        """End the exchange: kernels that are queued after this call see its results."""

    async def sum(self, vector: Tensor) -> None:
        """Replace `vector` by its sum over all ranks, in a whole exchange of its own."""
        self.all_reduce(vector)
        await self.complete()

    async def complete(self) -> None:
        """Start the exchange, wait for it, and finish it."""
        sources = self.start()
        while sources := [source for source in sources if not source.ready]:
            await self.transport.wait(sources)
        self.finish()


class DirectLink(DeviceLink):
    """A link through torch.distributed. Each collective begins at once, beside the kernels queued after it."""

    def __init__(
        self, transport: CollectiveTransport, staging: Staging, group: TorchGroup | CollectiveTransport
    ) -> None:
        super().__init__(transport, staging)
        self._group = group
        if isinstance(group, TorchGroup):  # which has threads of its own
            self.background = BackgroundProgress()

    @property
    def latest(self) -> Waitable:
        """The collective that was added last."""
        return self._requests[-1]

    def all_reduce(self, vector: Tensor) -> None:
        self._requests.append(self._group.all_reduce(vector))

    def all_gather_in_place(self, table: Tensor) -> None:
        self._requests.append(self._group.all_gather_in_place(table))

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> None:
        self._requests.append(self._group.all_to_all(outgoing, incoming))


class CpuLink(DirectLink):
    """A link for vectors on the CPU, which the transport reaches where they lie."""

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        super().__init__(transport, staging, transport)

    def alloc(self, nbytes: int) -> Tensor:
        return self.transport.alloc(nbytes)


class HostLink(DeviceLink):
    """A link through the host and the transport. With a single rank, nothing is copied.

    Downloads begin at once. During a backward pass, each collective follows when its download has arrived, which only a
    device with streams can tell. The other collectives follow at `start`.
    """

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        super().__init__(transport, staging)
        self._waiting = deque[tuple[int, Callable[[], Waitable]]]()  # each with the number of its last download
        self._overlaps = False  # whether this exchange has begun during a backward pass
        self._uploads: list[tuple[Tensor, Tensor]] = []
        self._memory: dict[tuple[int, int], Tensor] = {}

    def all_reduce(self, vector: Tensor) -> None:
        if self.transport.size == 1:
            return
        host = self._allocate(vector.nbytes).view(vector.dtype)
        self.staging.start_download(host, vector)
        self._add(partial(self.transport.all_reduce, host))
        self._uploads.append((vector, host))

    def all_gather_in_place(self, table: Tensor) -> None:
        if self.transport.size == 1:
            return
        own = self.transport.rank
        memory = self._allocate(table.nbytes).view(table.dtype).view(table.shape)
        self.staging.start_download(memory[own], table[own])
        self._add(partial(self.transport.all_gather_in_place, memory))
        self._uploads += [(table[:own], memory[:own]), (table[own + 1 :], memory[own + 1 :])]

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> None:
        sent, received = self._allocate(2 * outgoing.nbytes).view(outgoing.dtype).view(2, *outgoing.shape)
        self.staging.start_download(sent, outgoing)
        self._add(partial(self.transport.all_to_all, sent, received))
        self._uploads.append((incoming, received))

    def _add(self, collective: Callable[[], Waitable]) -> None:
        self._waiting.append((self.staging.started_downloads, collective))

    def _allocate(self, nbytes: int) -> Tensor:
        """Host memory for the next collective. Later exchanges reuse it for their collective at the same position."""
        key = (len(self._requests) + len(self._waiting), nbytes)
        if key not in self._memory:
            self._memory[key] = self.transport.alloc(nbytes)
        return self._memory[key]

    def is_done(self) -> bool:
        if not self.staging.has_streams:
            return True
        use_device(self.staging.device)  # each thread has its own, and CUDA would make a context on the first GPU
        self._overlaps |= bool(self._waiting)
        self._begin_collectives(self.staging.collect_downloads())
        return not self._waiting and super().is_done()

    def _begin_collectives(self, finished_downloads: int) -> None:
        while self._waiting and self._waiting[0][0] <= finished_downloads:
            self._requests.append(self._waiting[0][1]())
            self._waiting.popleft()

    def start(self) -> list[Waitable]:
        if self._overlaps:  # the host has only queued the backward pass, which the device is still computing
            wait_for_device = self.staging.prepare_wait()
            with self.background.running(self.is_done):
                wait_for_device()
            self._overlaps = False
        self.staging.finish_downloads()
        self._begin_collectives(self.staging.started_downloads)
        requests, self._requests = self._requests, []
        return requests

    def finish(self) -> None:
        for target, host in self._uploads:
            self.staging.upload(target, host)
        self._uploads.clear()


def make_link(transport: CollectiveTransport, staging: Staging, torch_group: TorchGroup | None) -> DeviceLink | None:
    """The link by which ranks sum their gradients; None if these are on the CPU, and the transport sums them."""
    if torch_group:
        return DirectLink(transport, staging, torch_group)
    return None if staging.device.type == "cpu" else HostLink(transport, staging)


class HostFlag:
    """A bool of a device that reaches the host with the next downloads, so that reading it makes nobody wait."""

    def __init__(self, staging: Staging, flag: Tensor) -> None:
        self._host = torch.zeros((), dtype=torch.bool, device="cpu")
        staging.start_download(self._host, flag)

    def __bool__(self) -> bool:
        return bool(self._host)
