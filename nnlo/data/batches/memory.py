"""Reuses the memory of large batches, since copying into fresh pages takes up to five times as long as into old ones.

A tensor borrows a block through a NumPy array that only the tensor's storage refers to. The block returns when that
array dies, and so only after the last view, `detach()`, `numpy()` or saved tensor of autograd.
"""

from __future__ import annotations

import weakref
from collections import deque
from math import prod

import torch
from torch import Tensor

from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import HostBlock

#: Smaller tensors, such as labels, get memory from torch.
_LEAST_BYTES = 256 << 10
#: The most blocks for one kind of sample that wait for reuse, as after a step has dropped many batches that it kept.
_MOST_SPARES = 8


class BatchMemory:
    """Lends memory to the tensors of batches. Any thread may allocate tensors, and any thread may drop them.

    Attributes:
        device: Where the batches go. Blocks are pinned if that device has streams.
    """

    def __init__(self) -> None:
        self.device = HOST
        # By the bytes of a sample. A block may return during a garbage collection, where a lock could deadlock.
        self._spares: dict[int, deque[HostBlock]] = {}

    def allocate(self, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """Like `torch.empty` on the CPU, with the samples along axis 0; the storage may not be resizable."""
        sample_bytes = prod(shape[1:]) * dtype.itemsize
        nbytes = shape[0] * sample_bytes
        if nbytes < _LEAST_BYTES:
            return torch.empty(shape, dtype=dtype, device=HOST)
        spares = self._spares.setdefault(sample_bytes, deque(maxlen=_MOST_SPARES))
        block = _take_block(spares, nbytes) or HostBlock(nbytes, self.device)
        loan = block.memory.numpy()[:nbytes]
        weakref.finalize(loan, _return_block, weakref.ref(spares), block)
        view = torch.from_numpy(loan).view(dtype).view(shape)
        return view.new_empty(0).set_(view.untyped_storage(), 0, shape, view.stride())  # a view refuses `detach_()`

    def clear(self) -> None:
        """Free the spare blocks now, and those on loan when they return."""
        self._spares = {}


def _take_block(spares: deque[HostBlock], nbytes: int) -> HostBlock | None:
    """A spare block that no upload reads. Blocks that are too small are freed."""
    for _ in range(len(spares)):
        try:
            block = spares.popleft()
        except IndexError:  # another thread has taken the last block
            break
        if block.is_being_uploaded():
            spares.append(block)
        elif block.memory.nbytes >= nbytes:
            return block
    return None


def _return_block(home: weakref.ref[deque[HostBlock]], block: HostBlock) -> None:
    if (spares := home()) is not None:
        spares.append(block)
