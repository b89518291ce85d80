"""Keeps small training files on the device, so that a step neither gathers its batch on the host nor uploads it.

The batches are those of the loader, whose order and cut still choose their samples. The data are copied piece by piece
between the first steps, which go on with the loader's own batches meanwhile. Labels stay on the host too, where they
are checked and counted without a wait for the device.

The user's arrays are never copied: a step may write to them, as for pseudo-labels, and NumPy's writes leave no trace.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.data.batches.base import EMPTY_PART, Batch, BatchLoader, Submit
from nnlo.data.cut import ALL_ROWS
from nnlo.errors import DataError
from nnlo.tensors.placement import remember_host_values, upload
from nnlo.tensors.structure import list_arrays, list_non_tensors, map_tensors

#: The data may take this share of a device's free memory, for all ranks on it together.
MOST_SHARE = 0.05
#: So many bytes are read and uploaded at a time.
PIECE_BYTES = 32 << 20


class ResidentData:
    """A copy of all samples of a loader on a device.

    Args:
        loader: Has `fixed_samples`.
        batch: One of its batches, which shows the types and the shapes.
        device: A device with streams.

    Attributes:
        is_complete: Whether all samples are there, so that `read` may be called.
    """

    def __init__(self, loader: BatchLoader, batch: Batch, device: torch.device, submit: Submit) -> None:
        def allocate(side: Any, place: torch.device | str) -> Any:
            return map_tensors(side, lambda part: part.new_empty(loader.fixed_samples, *part.shape[1:], device=place))

        self._loader = loader
        self._device = device
        self._submit = submit
        self._x = allocate(batch.x, device)
        self._y = allocate(batch.y, device)
        self._host_y = allocate(batch.y, "cpu")
        self._piece_size = max(1, PIECE_BYTES // _count_sample_bytes(batch))
        self._pieces = 0
        self._reading = submit(partial(loader.read_piece, 0, self._piece_size))
        self.is_complete = False

    @staticmethod
    def fits(loader: BatchLoader, batch: Batch, free_bytes: float, passes: float) -> bool:
        """Whether to keep the data of such a batch, of which this rank is going to read so many whole `passes`."""
        if not loader.fixed_samples or batch.y is None or list_non_tensors((batch.x, batch.y)):
            return False
        if not all(part.is_cpu and part.is_contiguous() for part in list_arrays((batch.x, batch.y))):
            return False
        nbytes = loader.fixed_samples * _count_sample_bytes(batch)
        return nbytes <= MOST_SHARE * free_bytes and (nbytes <= PIECE_BYTES or passes >= 2)

    def advance(self) -> bool:
        """Upload the next piece if it has been read. Returns False if it cannot be read."""
        if self.is_complete or not self._reading.ready:
            return True
        try:
            piece = self._reading.result()
        except (DataError, OSError):  # which the loader explains when it comes to these samples
            return False
        rows = slice(self._pieces * self._piece_size, self._pieces * self._piece_size + piece.samples)
        targets = list_arrays((self._x, self._y, self._host_y))
        for target, source in zip(targets, list_arrays((piece.x, piece.y, piece.y)), strict=True):
            target[rows].copy_(source if target.is_cpu else source.pin_memory(), non_blocking=True)
        self._pieces += 1
        self.is_complete = rows.stop == self._loader.fixed_samples
        self._reading = None
        if not self.is_complete:
            self._reading = self._submit(partial(self._loader.read_piece, self._pieces, self._piece_size))
        return True

    def read(self, epoch: int, k: int) -> Batch:
        """This worker's rows of batch k of an epoch, on the device. The host only queues kernels."""
        keys = self._loader.list_keys(epoch, k)
        cut = self._loader.cut
        rows = cut.rows(epoch, k, len(keys), keys) if cut else ALL_ROWS
        own = torch.from_numpy((keys[cut.sizes.argsort(keys)] if cut and cut.sizes else keys)[rows])
        if not len(own):
            return EMPTY_PART
        on_device = upload(own.pin_memory(), self._device)
        on_host = iter(list_arrays(self._host_y))

        def take_labels(labels: Tensor) -> Tensor:
            return remember_host_values(labels.index_select(0, on_device), next(on_host).index_select(0, own))

        x = map_tensors(self._x, lambda features: features.index_select(0, on_device))
        return Batch(x, map_tensors(self._y, take_labels), len(own), first_row=rows.start)


def _count_sample_bytes(batch: Batch) -> int:
    nbytes: int = sum(part.nbytes for part in list_arrays((batch.x, batch.y)))
    return max(1, nbytes // batch.samples)
