"""Collectives of vectors in a device's memory: on the devices themselves, or through the host and the transport."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Waitable
from nnlo.comm.torch_group import TorchGroup
from nnlo.tensors.staging import Staging


class DeviceLink(ABC):
    """Runs collectives on vectors that lie on a device.

    An exchange is any number of `all_reduce` and `all_gather`, then `start`, and `finish` once all is ready.

    All ranks of `transport` make the same calls, and leave the tensors alone until `finish`.
    """

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        self.transport = transport
        self.staging = staging

    @abstractmethod
    def all_reduce(self, vector: Tensor) -> None:
        """Replace `vector`, which is contiguous, by its sum over all ranks."""

    @abstractmethod
    def all_gather(self, own: Tensor, table: Tensor) -> None:
        """Fill `table`, shape (size, n), with each rank's `own`, shape (n,)."""

    @abstractmethod
    def start(self) -> list[Waitable]:
        """Finish all downloads of `staging`, with the exchange's one blocking call; returns what to wait for."""

    def finish(self) -> None:  # noqa: B027
        """End the exchange: kernels that are queued after this call see its results."""

    async def sum(self, vector: Tensor) -> None:
        """Replace `vector` by its sum over all ranks, in a whole exchange of its own."""
        self.all_reduce(vector)
        sources = self.start()
        while sources := [source for source in sources if not source.ready]:
            await self.transport.wait(sources)
        self.finish()


class DirectLink(DeviceLink):
    """A link through torch.distributed. Each collective begins at once, beside the kernels queued after it."""

    def __init__(self, transport: CollectiveTransport, staging: Staging, group: TorchGroup) -> None:
        super().__init__(transport, staging)
        self._group = group
        self._requests: list[Waitable] = []

    def all_reduce(self, vector: Tensor) -> None:
        self._requests.append(self._group.all_reduce(vector))

    def all_gather(self, own: Tensor, table: Tensor) -> None:
        self._requests.append(self._group.all_gather(own, table))

    def start(self) -> list[Waitable]:
        self.staging.finish_downloads()
        requests = self._requests
        self._requests = []
        return requests


class HostLink(DeviceLink):
    """A link through the host and the transport. Downloads begin at once, and the collectives follow at `start`.

    With a single rank, nothing is copied.
    """

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        super().__init__(transport, staging)
        self._collectives: list[Callable[[], Waitable]] = []
        self._uploads: list[tuple[Tensor, Tensor]] = []
        self._memory: dict[tuple[int, int], Tensor] = {}

    def all_reduce(self, vector: Tensor) -> None:
        if self.transport.size == 1:
            return
        host = self._allocate(vector.nbytes).view(vector.dtype)
        self.staging.start_download(host, vector)
        self._collectives.append(partial(self.transport.all_reduce, host))
        self._uploads.append((vector, host))

    def all_gather(self, own: Tensor, table: Tensor) -> None:
        size = self.transport.size
        table[self.transport.rank].copy_(own)
        if size == 1:
            return
        memory = self._allocate((1 + size) * own.nbytes).view(own.dtype).view(1 + size, -1)
        self.staging.start_download(memory[size], own)
        self._collectives.append(partial(self.transport.all_gather, memory[size], memory[:size]))
        self._uploads += [(table[rank], memory[rank]) for rank in range(size) if rank != self.transport.rank]

    def _allocate(self, nbytes: int) -> Tensor:
        """Host memory for the next collective. Later exchanges reuse it for their collective at the same position."""
        key = (len(self._collectives), nbytes)
        if key not in self._memory:
            self._memory[key] = self.transport.alloc(nbytes)
        return self._memory[key]

    def start(self) -> list[Waitable]:
        self.staging.finish_downloads()
        collectives = self._collectives
        self._collectives = []
        return [start() for start in collectives]

    def finish(self) -> None:
        for target, host in self._uploads:
            self.staging.upload(target, host)
        self._uploads.clear()


class HostFlag:
    """A bool of a device that reaches the host with the next downloads, so that reading it makes nobody wait."""

    def __init__(self, staging: Staging, flag: Tensor) -> None:
        self._host = torch.zeros((), dtype=torch.bool)
        staging.start_download(self._host, flag)

    def __bool__(self) -> bool:
        return bool(self._host)
