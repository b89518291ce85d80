"""The workers of a step in an own loop, for layers that need the statistics of the global batch."""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.loop.collectives import Collectives


class LoopStepGroup:
    """The `StepGroup` of an own loop. Its forward passes belong to a step wherever the script may be training."""

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._fetcher = collectives.fetcher
        self._state = collectives.state

    @property
    def is_in_step(self) -> bool:
        fetcher = self._fetcher
        iterator = fetcher.find_reading() or fetcher.find_training()
        may_have_batch = iterator is not None or fetcher.first is None or bool(self._state.iterators.drawn.waiting)
        may_train = (iterator is not None and iterator.source.trains) or (may_have_batch and torch.is_grad_enabled())
        return self._collectives.rendezvous.is_lockstep and may_train

    @property
    def is_counted(self) -> bool:
        return not self._state.iterators.is_padding(self._fetcher.find_reading() or self._fetcher.find_training())

    def add_up(self, layer: int, vector: Tensor) -> Tensor:
        self._state.has_gathered = True
        answers = self._collectives.exchange("runs a SyncBatchNorm", vector)
        return torch.stack([answer.value for answer in answers]).sum(0)

    def add_up_gradients(self, layer: int, vector: Tensor) -> Tensor:
        return self.add_up(layer, vector)
