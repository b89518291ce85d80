"""Adds a job's curves to a W&B run of the user's script when the script finishes the run.

A W&B run has one step counter, which every row advances, and W&B drops what is logged at a lower step. So any row
that nnlo added earlier could cost the script a later `wandb.log(..., step=n)`.
"""

from __future__ import annotations

import atexit
import json
import os
from collections.abc import Mapping
from typing import Any

from nnlo.reporting.tracking.guard import TrackerGuard
from nnlo.reporting.tracking.points import AcceptedNames, Point, choose_name, drop_repeats, shift_steps

#: The entry of a run's summary that says which curves are nnlo's, and where they end.
_RECORD = "nnlo.curves"


class HeldCurves:
    """The curves of one job, which `run` gets just before it finishes.

    Args:
        run: The script's run.
        axis: What the steps count.
        source: Names the folder of the job's checkpoints; empty if it has none.
        resumes: Whether the job continues the curves of the last job with that folder.
    """

    def __init__(self, run: Any, axis: str, source: str, resumes: bool) -> None:
        from wandb.sdk.wandb_run import TeardownHook, TeardownStage

        self._run = run
        self._axis = axis
        self._source = source
        self._resumes = resumes
        self._names = AcceptedNames()
        self._points: list[Point] = []
        self._pid = os.getpid()
        run._teardown_hooks.append(TeardownHook(self.release, TeardownStage.EARLY))
        _HELD.append(self)
        atexit.unregister(_release_all)
        atexit.register(_release_all)  # after W&B's handler, so that it runs first

    def add(self, step: int, time: float, metrics: Mapping[str, float]) -> None:
        """Hold the metrics of a step."""
        self._points.append(self._names.make_point(step, time, metrics))

    def release(self) -> None:
        """Log the curves, unless that has happened. A failure is only a warning."""
        if self not in _HELD or os.getpid() != self._pid:
            return
        _HELD.remove(self)
        with TrackerGuard("--track wandb"):
            self._log_points()

    def _log_points(self) -> None:
        run = self._run
        run.log({}, commit=True)  # the script's last row may be open
        record = json.loads(run.summary.get(_RECORD) or "{}")
        own = set(record.get("names", ()))
        taken = set(run.summary.keys()) - own
        ends = record.setdefault("ends", {})
        jobs = record.setdefault("jobs", {})
        if not self._resumes or self._source not in jobs:
            jobs[self._source] = {"offset": ends.get(self._axis, 0), "steps": {}}
        job = jobs[self._source]
        axis = choose_name(self._axis, taken)
        own.add(axis)
        for step, _, metrics in drop_repeats(shift_steps(self._points, job["offset"]), job["steps"]):
            row = {choose_name(name, taken): value for name, value in metrics.items()}
            for name in row.keys() - own:
                run.define_metric(name, step_metric=axis)
                own.add(name)
            run.log({**row, axis: step})
            ends[self._axis] = max(step, ends.get(self._axis, 0))
        run.summary[_RECORD] = json.dumps(record | {"names": sorted(own)})


_HELD: list[HeldCurves] = []


def _release_all() -> None:
    for curves in list(_HELD):
        curves.release()
