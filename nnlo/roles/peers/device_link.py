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

    An exchange is any number of collectives, then `start`, and `finish` once all is ready.

    All ranks of `transport` make the same calls, and leave the tensors alone until `finish`.
    """

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        self.transport = transport
        self.staging = staging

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

    @abstractmethod
    def start(self) -> list[Waitable]:
        """Finish all downloads of `staging`, with the exchange's one blocking call; returns what to wait for."""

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
        self._requests: list[Waitable] = []

    def all_reduce(self, vector: Tensor) -> None:
        self._requests.append(self._group.all_reduce(vector))

    def all_gather_in_place(self, table: Tensor) -> None:
        self._requests.append(self._group.all_gather_in_place(table))

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> None:
        self._requests.append(self._group.all_to_all(outgoing, incoming))

    def start(self) -> list[Waitable]:
        self.staging.finish_downloads()
        requests = self._requests
        self._requests = []
        return requests


class CpuLink(DirectLink):
    """A link for vectors on the CPU, which the transport reaches where they lie."""

    def __init__(self, transport: CollectiveTransport, staging: Staging) -> None:
        super().__init__(transport, staging, transport)

    def alloc(self, nbytes: int) -> Tensor:
        return self.transport.alloc(nbytes)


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

    def all_gather_in_place(self, table: Tensor) -> None:
        if self.transport.size == 1:
            return
        own = self.transport.rank
        memory = self._allocate(table.nbytes).view(table.dtype).view(table.shape)
        self.staging.start_download(memory[own], table[own])
        self._collectives.append(partial(self.transport.all_gather_in_place, memory))
        self._uploads += [(table[:own], memory[:own]), (table[own + 1 :], memory[own + 1 :])]

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> None:
        sent, received = self._allocate(2 * outgoing.nbytes).view(outgoing.dtype).view(2, *outgoing.shape)
        self.staging.start_download(sent, outgoing)
        self._collectives.append(partial(self.transport.all_to_all, sent, received))
        self._uploads.append((incoming, received))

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
        self._host = torch.zeros((), dtype=torch.bool, device="cpu")
        staging.start_download(self._host, flag)

    def __bool__(self) -> bool:
        return bool(self._host)
