"""Copies a gradient from a device in parts, while the backward pass still computes the rest of it."""

from __future__ import annotations

from functools import partial

from torch import Tensor, nn

from nnlo.tensors.flat import Layout
from nnlo.tensors.staging import Staging

#: A part is a run of whole parameters of at least so many bytes.
PART_BYTES = 4 << 20


class GradientDownload:
    """Hooks into the backward pass, behind the hooks that write to `gradient`, and starts each part once it is whole.

    A parameter may get its gradient in several steps, as with some kinds of activation checkpointing. So the first
    pass is only watched, and once a pass has shown such steps, the gradient is copied whole.

    Args:
        module: The model.
        layout: Its layout.
        gradient: The memory of its gradients on the device, shape (layout.numel,).
        host: Where they are to arrive.
        staging: Makes the copies.
    """

    def __init__(self, module: nn.Module, layout: Layout, gradient: Tensor, host: Tensor, staging: Staging) -> None:
        self._gradient = gradient
        self._host = host
        self._staging = staging
        self._parts: list[slice] = []
        self._members: list[set[int]] = []
        self._missing: list[set[int]] = []
        self._started: set[int] = set()
        self._undefined: set[int] = set()
        self._is_watching = True
        self._accumulates_twice = False
        self._version = 0
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._hooks = []
        for index, (parameter, slot) in enumerate(zip(trained, layout.parameters, strict=True)):
            if not self._parts or gradient[self._parts[-1]].nbytes >= PART_BYTES:
                self._parts.append(slice(slot.offset, slot.offset))
                self._members.append(set())
            self._parts[-1] = slice(self._parts[-1].start, slot.offset + slot.size)
            self._members[-1].add(index)
            self._hooks.append(parameter.register_hook(partial(self._note_undefined, index)))  # type: ignore[no-untyped-call]
            hook = partial(self._on_gradient, len(self._parts) - 1, index)
            self._hooks.append(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]

    def begin(self) -> None:
        """Prepare for a backward pass."""
        self._missing = [set(members) for members in self._members]
        self._started.clear()

    def cancel(self) -> None:
        """Wait for the parts that have started, so that the gradient may change; they will be copied again."""
        self._staging.finish_downloads()
        self._started.clear()

    def end(self) -> None:
        """Note that the backward pass is over."""
        self._is_watching = False
        self._version = self._gradient._version

    def start_rest(self) -> None:
        """Start the parts that are not on their way; all of them if the gradient has changed since they left."""
        if self._accumulates_twice or self._gradient._version != self._version:
            self._started.clear()
        for number in range(len(self._parts)):
            if number not in self._started:
                self._start(number)

    def close(self) -> None:
        """Remove the hooks from the module."""
        for hook in self._hooks:
            hook.remove()

    def _note_undefined(self, index: int, gradient: Tensor | None) -> None:
        if gradient is None:  # as a user's own autograd function may return
            self._undefined.add(index)

    def _on_gradient(self, number: int, index: int, parameter: Tensor) -> None:
        if index in self._undefined:
            return  # it may be marked as missing once the pass is over, so its part has to wait
        missing = self._missing[number]
        self._accumulates_twice |= index not in missing
        missing.discard(index)
        if not (missing or self._is_watching or self._accumulates_twice):
            self._start(number)

    def _start(self, number: int) -> None:
        part = self._parts[number]
        self._staging.start_download(self._host[part], self._gradient[part])
        self._started.add(number)
