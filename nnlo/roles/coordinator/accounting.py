"""Records each step of the centre in the statistics of its epoch, and reports it to callbacks.

Decides which updates are applied: not those that hold inf or nan, nor those that are too stale.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.comm.messages import Flag
from nnlo.logs import LOG
from nnlo.roles.server.store import ParameterStore, ReceivedUpdate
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


class UpdateFilter:
    """Counts refused updates; after `most_bad` non-finite ones in a row, `failure` is the reason to end the job.

    `rate_flag`: the option of the learning rate, which that message advises to lower.
    """

    def __init__(self, recorder: Recorder, most_bad: int, rate_flag: str) -> None:
        self._recorder, self._most_bad, self._rate_flag = recorder, most_bad, rate_flag
        self._in_a_row = self._bad = 0
        self.failure: str | None = None

    def state_dict(self) -> dict[str, int]:
        return {"in_a_row": self._in_a_row, "bad": self._bad}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._in_a_row, self._bad = state["in_a_row"], state["bad"]

    def accepts(self, one: ReceivedUpdate, stepper: ParameterStore) -> bool:
        """Whether this update may be applied; if not, it is recorded why."""
        if one.header.flags & Flag.UNREAD:
            self._recorder.skipped(one.peer, one.header.samples)
            return False
        if not one.finite:
            self.refuse(one.peer, one.header.samples)
            return False
        if not one.header.samples:
            return False
        self.good()
        if stepper.accepts(one.lineage):
            return True
        header = one.header
        self._recorder.late(one.peer, header.samples, header.busy_us * 1e-6)
        return False

    def good(self) -> None:
        """An update was finite, which ends a row of bad ones."""
        self._in_a_row = 0

    def refuse(self, peer: int, samples: int) -> None:
        """Record that an update of rank `peer` is not finite."""
        self._recorder.refused(peer, samples)
        self._count(peer)

    def drop(self, samples: Mapping[int, int], counts: bool) -> None:
        """Record that the sum of these ranks' updates, with their samples, is not finite and was dropped.

        counts: whether that counts as one bad update, since none of them has been counted by itself.
        """
        for peer, lost in samples.items():
            self._recorder.refused(peer, lost)
        if counts:
            self._count(max(samples))

    def _count(self, peer: int) -> None:
        self._in_a_row += 1
        self._bad += 1
        if self._bad.bit_count() == 1:  # only the 1st, 2nd, 4th, 8th, ..., not to flood the log
            LOG.warning("an update of rank %d is inf or nan and refused: %d until now", peer, self._bad)
        if self._in_a_row == self._most_bad:
            self.failure = (
                f"{self._in_a_row} updates in a row were inf or nan, the last from rank {peer}: "
                f"lower {self._rate_flag}, or look for such values in the data"
            )
