"""A learning rate that a callback sets at an epoch's end holds from a worker's next step, also from a local one."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Rows, Run, labelled, on_one_host, train_here
from tests.support.resuming import BATCH, algo_of, network
from tests.support.stops import AlternatingRate

MODES = {
    "gem": {"mode": "gem", "sync_every": 2},
    "easgd": {"mode": "easgd"},
    "easgd, compressed": {"mode": "easgd", "compress": "fp16"},
    "local_lr": {"lr": 0.05, "local_lr": 0.05, "sync_every": 2},
}


class AwaitedAfterEachStep(AlternatingRate):
    """With this hook, every step waits for rank 0, so no step can be late."""

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        pass


@pytest.mark.sampled(4)
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("mode", MODES)
def test_no_step_has_the_old_rate(mode: str, is_shared: bool) -> None:
    def learn(world: VirtualWorld, callback: AlternatingRate) -> Run:
        data = Rows(*labelled(6 * BATCH), BATCH)
        return train_here(world, data, algo_of(MODES[mode]), network, epochs=4, callbacks=[callback])

    run = learn(on_one_host(2) if is_shared else VirtualWorld(2), AlternatingRate())
    torch.testing.assert_close(run.state, learn(VirtualWorld(2), AwaitedAfterEachStep()).state)
