"""Records each step of the centre in the statistics of its epoch, and reports it to callbacks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from nnlo.roles.server.store import ReceivedUpdate
from nnlo.training.callbacks import Callbacks
from nnlo.training.recorder import Recorder


class StepRecorder:
    """Adds steps to `recorder` and reports them to `callbacks`; `samples`: the size of an epoch."""

    def __init__(self, recorder: Recorder, callbacks: Callbacks, samples: int) -> None:
        self._recorder, self._callbacks, self._samples = recorder, callbacks, samples

    def add(self, arrived: Sequence[ReceivedUpdate], step: int, clock: int) -> None:
        """Record step number `step` (from 0) and the updates that it applied; `clock`: the master's clock after it."""
        for one in arrived:
            peer, _, delay, samples = one.lineage
            self._recorder.update(peer, samples, one.sums, delay, one.header.busy_us * 1e-6)
        self._recorder.step()
        if self._callbacks.wants_updates:
            self._callbacks.on_train_batch_end(step, self._logs(arrived, clock))

    def _logs(self, arrived: Sequence[ReceivedUpdate], clock: int) -> dict[str, Any]:
        _, _, staleness, samples = arrived[0].lineage
        sums = arrived[0].sums
        for one in arrived[1:]:
            staleness, samples = max(staleness, one.lineage.delay), samples + one.lineage.samples
            sums = [mine + theirs for mine, theirs in zip(sums, one.sums, strict=True)]
        position = {"samples": clock, "epoch": clock / self._samples, "staleness": staleness}
        return self._recorder.step_logs(position, samples, sums)
