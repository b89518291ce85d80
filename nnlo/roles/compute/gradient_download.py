"""Copies a gradient from a device in parts, while the backward pass still computes the rest of it."""

from __future__ import annotations

from torch import Tensor

from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.tensors.staging import Staging
from nnlo.torch_compat import tensor_version

#: A part is a run of whole parameters of at least so many bytes.
PART_BYTES = 4 << 20


class GradientDownload:
    """Starts to copy each part of a gradient once it is complete.

    Args:
        gradients: Collects the gradient on the device.
        host: Where it is to arrive.
        staging: Makes the copies.
    """

    def __init__(self, gradients: FlatGradients, host: Tensor, staging: Staging) -> None:
        self._gradient = gradients.vector
        self._host = host
        self._staging = staging
        self._tracker = gradients.track(PART_BYTES, self._on_gradient)
        self._started: set[int] = set()
        self._version = 0

    def begin(self) -> None:
        """Prepare for a backward pass."""
        self._started.clear()

    def cancel(self) -> None:
        """Wait for the parts that have started, so that the gradient may change; they will be copied again."""
        self._staging.finish_downloads()
        self._started.clear()

    def end(self) -> None:
        """Note that the backward pass is over."""
        self._version = tensor_version(self._gradient)

    def start_rest(self) -> None:
        """Start the parts that are not on their way; all of them if the gradient has changed since they left."""
        if self._tracker.accumulates_twice or tensor_version(self._gradient) != self._version:
            self._started.clear()
        for number in range(len(self._tracker.parts)):
            if number not in self._started:
                self._start(number)

    def _on_gradient(self, index: int) -> None:
        number = self._tracker.part_of[index]
        if self._tracker.is_complete(number):
            self._start(number)

    def _start(self, number: int) -> None:
        part = self._tracker.parts[number]
        self._staging.start_download(self._host[part], self._gradient[part])
        self._started.add(number)
