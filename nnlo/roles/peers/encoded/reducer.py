"""The `Reducer` for updates that a codec encodes, or that the algorithm merges in its own way."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from nnlo.compress import Compressor
from nnlo.roles.compute.device_link import HostFlag
from nnlo.roles.compute.device_reducers import (
    BufferSum,
    flag_summable,
)
from nnlo.roles.compute.reducers import (
    Reducer,
)
from nnlo.roles.peers.encoded.schemes import Scheme, aligned
from nnlo.tensors.ops import flag_finite, samples_per_unit


class EncodedReducer(Reducer):
    """Combines updates that cannot be summed in transit: encodes them, and has a `Scheme` exchange them.

    On a device, it also sums the `buffers`, and the device itself leaves out an update that is not finite.
    """

    def __init__(self, scheme: Scheme, feedback: bool, seed: int, buffers: BufferSum | None = None) -> None:
        self._scheme = scheme
        self._buffer_sum = buffers
        self._link = scheme.link
        self._compressor = Compressor(scheme.codec, feedback, seed, device=scheme.message.device, in_place=True)
        self.bytes_up = self.bytes_down = scheme.nbytes

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        memory = aligned(self._scheme.message)
        is_finite: HostFlag | bool
        if self._buffer_sum:
            factor = samples / samples_per_unit(vector) * self._link.transport.size
            flag = flag_summable(vector, factor if self._scheme.is_mean else 1) & flag_finite(buffers)
            flag = self._compressor.encode_if(flag, vector, memory)
            is_finite = HostFlag(self._link.staging, flag)
            self._buffer_sum.add(flag)
        else:
            is_finite = super().submit(vector, buffers, samples) and self._compressor.encode(vector, memory)
        self._start(memory)
        return bool(is_finite)

    def submit_empty(self, vector: Tensor) -> None:
        """Take part with whatever the message holds, which nobody reads."""
        if self._buffer_sum:
            self._buffer_sum.add(False)
        self._start(self._scheme.message)

    def _start(self, memory: Tensor) -> None:
        if memory is not self._scheme.message:
            self._scheme.message.copy_(memory)
        self._scheme.send()
        self.started = self._link.start()

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return await self._scheme.merge(vector, samples, version)

    def may_apply(self, merged: Tensor) -> bool:
        return (self._buffer_sum is not None and self._scheme.is_mean) or super().may_apply(merged)

    def set_lr_factor(self, factor: float) -> None:
        self._compressor.scale(factor)
        if second := self._scheme.slice_compressor:
            second.scale(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The keys are part of the file format, in which "slice" is optional."""
        own = dict(self._compressor.state)
        if second := self._scheme.slice_compressor:
            own["slice"] = {"workers": self._link.transport.size, "state": dict(second.state)}
        return own, {}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        """Load the residuals. With another number of workers the slices differ, so their residuals start at 0."""
        own = dict(own)
        saved = own.pop("slice", None)
        self._compressor.state.update(own)
        if (second := self._scheme.slice_compressor) and saved and saved["workers"] == self._link.transport.size:
            second.state.update(saved["state"])
