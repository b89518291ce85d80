"""The store of a master that steps the centre weights on its accelerator (--master-gpu).

Updates are decoded there and replies encoded, so only their compressed bytes cross. The buffers stay on the host.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import InitContext, ServerAlgorithm
from nnlo.comm.base import Channel
from nnlo.comm.messages import Opening
from nnlo.compress import Codec
from nnlo.optim.groups import OptimizedModel
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.send_buffers import CopyOnWriteWeights, SendBuffer
from nnlo.roles.server.store import MasterStore
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import Arena
from nnlo.tensors.missing import MissingFinder
from nnlo.tensors.staging import Staging


class DeviceWeights(CopyOnWriteWeights):
    """The centre weights on a device, with a copy on the host that is brought up to date when it is read or sent.

    Until the first step, `arena` may also be written to.
    """

    def __init__(self, allocate: Callable[[], Arena], staging: Staging) -> None:
        super().__init__(allocate)
        self._staging = staging
        self._vector = staging.mirror(self._current.arena.vector)
        self._has_stepped = False
        self._needs_upload = False
        self._needs_download = False

    @property
    def arena(self) -> Arena:
        self._download()
        self._needs_upload = not self._has_stepped
        return self._current.arena

    @property
    def stepped(self) -> Arena:
        if self._needs_upload:
            self._staging.upload(self._vector, self._current.arena.vector)
            self._needs_upload = False
        arena = copy.copy(self._current.arena)
        arena.vector = self._vector
        return arena

    def make_writable(self) -> Arena:
        super().make_writable()
        self._has_stepped = self._needs_download = True
        return self.stepped

    def reserve(self, replies: int) -> SendBuffer:
        self._download()
        return super().reserve(replies)

    def send_current(self, channel: Channel, header: Opening) -> None:
        self._download()
        super().send_current(channel, header)

    def _download(self) -> None:
        """Bring the host's copy up to date. That is safe: nothing has been sent from it since `make_writable`."""
        if self._needs_download:
            self._staging.download((self._current.arena.vector, self._vector))
            self._needs_download = False


class DeviceStore(MasterStore):
    """A `MasterStore` whose algorithm and optimizer work on `device`."""

    def __init__(
        self,
        algorithm: ServerAlgorithm,
        plan: ExchangePlan,
        wire: WireFormat,
        init: InitContext,
        allocate: Callable[[int], Tensor],
        device: torch.device,
    ) -> None:
        assert isinstance(init.groups, OptimizedModel)
        self._staging = Staging(device)
        self._finder = MissingFinder(wire.layout.parameters, init.groups.missing)
        self._finder.log.is_complete = True  # it is told of every update
        super().__init__(algorithm, plan, wire, init, allocate)

    def _make_centre(self, allocate: Callable[[], Arena]) -> CopyOnWriteWeights:
        return DeviceWeights(allocate, self._staging)

    def _vector(self, update: ReceivedUpdate) -> Tensor:
        vector = super()._vector(update)
        if not vector.is_cpu:
            return vector
        if self._plan.sends_gradient and self._algorithm.keeps_missing:
            self._finder.log.note(slot.offset for slot in self._finder(vector))
        return self._upload(vector)

    def _decode(self, codec: Codec[Any], arena: Arena, slot: int) -> Tensor:
        if slot not in self._decoded:
            self._decoded[slot] = codec.room(self._staging.device)
        codec.decode(self._upload(arena.payload), self._decoded[slot])
        return self._decoded[slot]

    def _encode(self, codec: Codec[Any], reply: Tensor, payload: Tensor, state: dict[str, Any]) -> None:
        encoded = self._staging.mirror(payload)
        codec.encode(reply, encoded, state)
        self._staging.download((payload, encoded))

    def _upload(self, host: Tensor) -> Tensor:
        moved = torch.empty_like(host, device=self._staging.device)
        self._staging.upload(moved, host)
        return moved
