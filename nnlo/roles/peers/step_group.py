"""`SyncBatchNorm` among the workers of a collective: each layer normalises with the statistics of all their samples.

torch's own forward needs GPUs and its process group. Here the step pauses at each layer, in the forward and in the
backward pass, while the workers add up a few numbers for each channel. A worker that has no batch left adds zeros until
all are done. If a worker is lost, the sum raises `PeerLost` like any other collective of the round.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.comm.base import CollectiveTransport
from nnlo.errors import TrainingError
from nnlo.roles.compute.step_engines import PausingEngine
from nnlo.roles.peers.reducers import wait_for
from nnlo.torch_compat import BATCH_NORMS

#: The call of a worker that is done. The layer of number i, from 1, makes the call i forwards and -i backwards.
_DONE = 0


class PeerStepGroup:
    """The `StepGroup` of a worker of `fit`.

    Args:
        module: The model.
        engine: Runs its steps.
        workers: All workers.
    """

    is_in_step = True

    def __init__(self, module: nn.Module, engine: PausingEngine, workers: CollectiveTransport) -> None:
        layers = [layer for layer in module.modules() if isinstance(layer, BATCH_NORMS)]
        self._engine = engine
        self.workers = workers
        self._longest = 1 + 2 * max(layer.num_features for layer in layers)

    @property
    def is_counted(self) -> bool:
        return bool(self._engine.step_samples)

    def add_up(self, layer: int, vector: Tensor) -> Any:
        return self._engine.wait_for(partial(self._add_up, self.workers, layer, vector), is_device_idle=True)

    def add_up_gradients(self, layer: int, vector: Tensor) -> Any:
        # Each worker's gradient is later multiplied by the weight of its batch, and so must be this share of it.
        weight = self._engine.step_weight
        return self.add_up(-layer, vector * weight) / (weight or 1)

    async def finish(self, workers: CollectiveTransport) -> None:
        """Take part in the sums of the other workers until they are done with their steps of this round."""
        while await self._add_up(workers, _DONE, torch.zeros(0)) is not None:
            pass

    async def _add_up(self, workers: CollectiveTransport, call: int, values: Tensor) -> Tensor | None:
        """The sum of all workers' values; None if all are done. Raises TrainingError if they are at other layers."""
        own = torch.zeros(1 + self._longest, dtype=torch.float64)
        own[0] = call
        own[1 : 1 + len(values)] = values
        table = torch.zeros(workers.size, len(own), dtype=torch.float64)
        if workers.size == 1:  # the others are lost
            table[0] = own
        else:
            await wait_for(workers, workers.all_gather(own, table))
        calls = set(table[:, 0].tolist()) - {_DONE}
        if len(calls) > 1:
            raise TrainingError("workers are at different SyncBatchNorm layers: run the same layers for every batch")
        return table.sum(0)[1 : 1 + len(values)] if calls else None
