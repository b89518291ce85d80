"""The master's fast path for routine updates changes nothing: no bit, no figure, no time on the virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nnlo import Callback
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted, TrainingError
from nnlo.roles.server.master import Master
from tests.support.callbacks import Told
from tests.support.jobs import Batches, Delays, Rows, labelled, train_here
from tests.support.resuming import algo_of, kept_in, network, sgd


class Stops(Callback):
    changes_training = False

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        if batch == 40:
            self.manager.stop("enough", at_once=True)


class StopsAfterAnEpoch(Callback):
    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        self.manager.stop("enough")


#: Options of the algorithm, and those of `outcome`.
WAYS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "schedule": (sgd(validate_every=7), {"schedule": "linear"}),
    "pipeline": (sgd(pipeline=True), {}),
    "local steps": (sgd(sync_every=2, local_lr=0.02), {"schedule": "linear"}),
    "compressed": (sgd(compress="topk:ratio=0.3", compress_down="qsgd"), {}),
    "late": (sgd(staleness="inverse", max_staleness=2), {}),
    "compensated": (sgd(delay_compensation=0.5), {}),
    "rounds": (sgd(), {"rounds": 41, "schedule": "linear"}),
    "not finite": (sgd(), {"spoiled": 3, "max_bad_updates": 3}),
    "lost worker": (sgd(), {"faults": [Fault(2, 5, FaultKind.DIE)]}),
    "short patience": (sgd(), {"stall_timeout": 0.015}),
    "checkpoints": (sgd(), {"checkpoint_every": "0.05s", "keep": 99}),
    "signal": (sgd(), {"callbacks": [Told(50)], "keep": 99}),
    "servers": (sgd(max_staleness=2, validate_every=7), {"num_servers": 3, "checkpoint_every": "0.2s", "keep": 99}),
    "stop": (sgd(), {"callbacks": [StopsAfterAnEpoch()]}),
    "stop at once": (sgd(), {"callbacks": [Stops()]}),
}


def outcome(folder: Path, options: dict[str, Any], spoiled: int = 0, faults: Any = (), **more: Any) -> list[Any]:
    """What three workers of unlike speeds leave behind."""
    folder.mkdir()
    costs = Costs(compute=lambda rank, samples: 1e-3 * rank * samples, jitter=0.2, notice=0.01)
    world, (x, y) = VirtualWorld(3 + more.get("num_servers", 1), costs=costs, faults=faults), labelled(130)
    x[:spoiled] = np.nan
    more |= {"checkpoint": folder} if "keep" in more else {}
    try:
        run = train_here(world, Rows(x, y, 4), algo_of(options), network, epochs=3, **more)
        found = [repr(run.history["epochs"]), run.delays, [value.tolist() for value in run.state.values()]]
    except Preempted:
        found = []
    return [*found, [path.name for path in kept_in(folder)]]


def noting(serves: Callable[..., bool], served: list[bool]) -> Callable[..., bool]:
    def noted(*arguments: Any) -> bool:
        served.append(serves(*arguments))
        return served[-1]

    return noted


@pytest.mark.parametrize("way", WAYS)
def test_the_fast_path_equals_the_general_one(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (options, more), served = WAYS[way], list[bool]()
    monkeypatch.setattr(Master, "_try_fast_path", noting(Master._try_fast_path, served))
    short = outcome(tmp_path / "short", options, **more)
    monkeypatch.setattr(Master, "_try_fast_path", lambda *_: False)
    assert short == outcome(tmp_path / "long", options, **more)
    assert sum(served) > len(served) / 2


def test_a_generator_that_yields_far_too_much_is_stopped_at_once() -> None:
    class TooMany(Batches):
        def count_data(self) -> int:
            return 8

    seen = Delays()
    with pytest.raises(TrainingError, match="far more than count_data"):
        train_here(VirtualWorld(2), TooMany([labelled(4)] * 50), algo_of(sgd()), network, callbacks=[seen])
    assert len(seen.seen) == 5
