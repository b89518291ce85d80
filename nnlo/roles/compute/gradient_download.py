"""Copies a gradient from a device in parts, while the backward pass still computes the rest of it."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.runtime.accelerator import use_device
from nnlo.tensors.staging import Staging
from nnlo.torch_compat import tensor_version

#: A part is a run of whole parameters of at least so many bytes.
PART_BYTES = 4 << 20


class GradientDownload:
    """Starts to copy each part of a device's gradient to `host` once the part is complete.

    Attributes:
        tracker: Knows which parts are complete.
        on_gradient: If it is set, it gets the index of each parameter with a gradient, and has to `start` the parts.
    """

    def __init__(self, gradients: FlatGradients, host: Tensor, staging: Staging) -> None:
        self._gradient = gradients.vector
        self._host = host
        self._staging = staging
        self.tracker = gradients.track(PART_BYTES, self._on_gradient)
        self.on_gradient: Callable[[int], None] | None = None
        self._started: dict[int, int] = {}  # for each part, the number of its last download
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
        if self.tracker.accumulates_twice or tensor_version(self._gradient) != self._version:
            self._started.clear()
        for number in range(len(self.tracker.parts)):
            if number not in self._started:
                self.start(number)

    def has_arrived(self, number: int) -> bool:
        """With streams, whether this part is on the host. This never waits, and another thread may call it."""
        use_device(self._staging.device)  # each thread has its own, and CUDA would make a context on the first GPU
        return number in self._started and self._started[number] <= self._staging.collect_downloads()

    def _on_gradient(self, index: int) -> None:
        number = self.tracker.part_of[index]
        if self.on_gradient:
            self.on_gradient(index)
        elif self.tracker.is_complete(number):
            self.start(number)

    def start(self, number: int) -> None:
        """Start the part with this number."""
        part = self.tracker.parts[number]
        self._staging.start_download(self._host[part], self._gradient[part])
        self._started[number] = self._staging.started_downloads
