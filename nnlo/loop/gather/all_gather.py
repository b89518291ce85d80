"""Implements `Run.gather`, an all-gather of any tensors, whether or not they belong to a batch."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from nnlo.errors import OptionsError
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.iterators import Use
from nnlo.loop.gather.held_part import HeldPart
from nnlo.loop.gather.whole_batch import BatchGatherer
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.structure import map_leaves


class AllGather:
    """Implements `Run.gather` with the `gatherer`'s collectives, also outside the batches of prepared loaders."""

    def __init__(self, collectives: Collectives, gatherer: BatchGatherer) -> None:
        self._collectives = collectives
        self._gatherer = gatherer
        self._held = HeldPart(collectives)

    def __call__(self, value: Any) -> Any:
        if self._collectives.is_accumulating:
            raise OptionsError("run.gather() cannot join the micro-batches of run.accumulate(): write nnlo.gather()")
        own = [leaf if leaf.dim() else leaf[None] for leaf in _list_tensors(value)]
        is_padding = self._held.is_padding(own)
        exchanged = self._gatherer.exchange(Part([Piece(tuple(own), [], ListMemory())]), is_padding)
        is_in_batch = self._held.evaluation or (torch.is_grad_enabled() and self._held.has_training_batch)
        if not is_in_batch and exchanged.are_copies:
            self._collectives.progress.warnings.warn(
                "run.gather() has joined tensors that are the same on all workers, so each row counts several times: "
                "write nnlo.gather(), which leaves whole batches as they are"
            )
        joined = iter(self._gatherer.join(exchanged, self._keeps_padding(own) and is_padding))
        return map_leaves(value, _is_leaf, lambda _: next(joined))

    def _keeps_padding(self, own: list[Tensor]) -> bool:
        """Return whether a worker with a padding (dummy) batch needs its dummy rows in the result of the all-gather.

        A loss of a worker's own rows against all, as in `queries @ gather(keys).T`, looks for them there. An evaluation
        gets only the real rows.
        """
        iterator = self._collectives.fetcher.find_reading()
        if iterator is None or iterator.use is not Use.READING:
            return True
        needs_gradient = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in own)
        return needs_gradient and not (iterator.evaluates or iterator.current.index)  # so a backward pass will follow


def _is_leaf(part: Any) -> bool:
    return not (part is None or isinstance(part, tuple | list | Mapping) or dataclasses.is_dataclass(part))


def _list_tensors(value: Any) -> list[Tensor]:
    """Return the tensors in a nested structure. Raise OptionsError for a leaf that is neither a tensor nor None."""
    tensors = []

    def collect(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            raise OptionsError(f"run.gather() takes tensors, not a {type(leaf).__name__}: give torch.as_tensor() of it")
        tensors.append(leaf)
        return leaf

    map_leaves(value, _is_leaf, collect)
    return tensors
