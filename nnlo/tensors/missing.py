"""Marks the parameters that got no gradient, within the flat gradient: all their elements are -0.0.

x + -0.0 is x for every x, +0.0 included, and a positive factor keeps the sign. A sum or a weighted mean of gradients
therefore has the mark exactly where all of them have it, and messages need no room for it. Code that knows nothing of
the mark sees zeros. A sum has to start from its first term or from the mark, never from +0.0.

Reading marks on an accelerator makes the host wait. A `MissingLog` has what the host knows without that.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from nnlo.tensors.flat import TensorSlot


def mark_missing(gradient: Tensor) -> Tensor:
    """Mark a gradient, or a view of a part of it, as missing; returns it."""
    if gradient.device.type in ("cpu", "cuda"):
        return gradient.fill_(-0.0)
    return gradient.zero_().neg_()  # Apple's GPUs fill with +0.0 for any value that equals zero, and others may


def mark_present(gradient: Tensor) -> None:
    """Make sure that a parameter's gradient is not taken for a missing one; its value stays the same."""
    gradient.as_strided((), ()).add_(0.0)


def is_missing(gradient: Tensor) -> bool:
    """Whether all of `gradient` is marked."""
    return bool(gradient.signbit().all()) and not gradient.any()


def find_missing(gradients: Sequence[Tensor]) -> list[bool]:
    """`is_missing` of each, with a single wait for an accelerator."""
    if all(gradient.is_cpu for gradient in gradients):  # where the first element mostly settles it
        return [not gradient.as_strided((), ()) and is_missing(gradient) for gradient in gradients]
    flags = [gradient.signbit().logical_and_(gradient == 0).all() for gradient in gradients]
    return torch.stack(flags).tolist()


class MissingLog:
    """Which parameters got no gradient from this rank's backward passes since its optimizer's last step.

    Only those can be marked in a sum that this rank's gradients are part of. While nothing is noted, any can.

    Attributes:
        is_summed: whether a step uses all gradients since the one before, rather than the last.
        is_complete: whether it uses none of other ranks, so that exactly the noted parameters are marked.
    """

    def __init__(self) -> None:
        self.is_summed = True
        self.is_complete = False
        self._offsets: set[int] | None = None
        self._is_void = False

    def note(self, offsets: Iterable[int]) -> None:
        """Note the offsets of the parameters that a backward pass has left without a gradient."""
        earlier = self._offsets if self.is_summed else None
        self._offsets = set(offsets) if earlier is None else earlier.intersection(offsets)

    def void(self) -> None:
        """Trust no note until the next step, since a gradient was dropped or changed."""
        self._is_void = True

    def take(self) -> set[int] | None:
        """For a step: the offsets at which marks are possible, or None for all."""
        offsets = None if self._is_void else self._offsets
        self._offsets = None
        self._is_void = False
        return offsets


class MissingFinder:
    """Finds the marked ones among `slots`.

    Of a parameter with a gradient it normally reads one element, and on an accelerator nothing that `log` tells.
    """

    def __init__(self, slots: Sequence[TensorSlot], log: MissingLog | None = None) -> None:
        self.log = log or MissingLog()
        self.slots = tuple(slot for slot in slots if slot.size)
        self._offsets = torch.tensor([slot.offset for slot in self.slots], dtype=torch.int64, device="cpu")

    def __call__(self, gradient: Tensor, frozen: Sequence[Sequence[int]] = ()) -> list[TensorSlot]:
        """The slots that are marked in `gradient`, shape (n,), after marking the ranges [start, stop) of `frozen`."""
        for start, stop in frozen:
            mark_missing(gradient[start:stop])
        if not gradient.is_cpu:
            return self._find_on_device(gradient, frozen)
        firsts = gradient.take(self._offsets).tolist()
        if all(firsts):
            return []
        return [
            slot
            for slot, first in zip(self.slots, firsts, strict=True)
            if not first and math.copysign(1.0, first) < 0 and is_missing(slot.view(gradient))
        ]

    def _find_on_device(self, gradient: Tensor, frozen: Sequence[Sequence[int]]) -> list[TensorSlot]:
        offsets = self.log.take()
        known = [slot for slot in self.slots if any(start <= slot.offset < stop for start, stop in frozen)]
        possible = [slot for slot in self.slots if (offsets is None or slot.offset in offsets) and slot not in known]
        if offsets is not None and self.log.is_complete:
            return known + possible
        flags = find_missing([slot.view(gradient) for slot in possible])
        return known + [slot for slot, is_marked in zip(possible, flags, strict=True) if is_marked]
