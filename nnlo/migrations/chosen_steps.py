"""Converts runs up to version 0.14.0 whose Downpour steps nnlo had made synchronous for the user's learning rate.

Such a run goes on with synchronous steps, which its stored scale names, unless something counts its steps. For
--rounds, a scheduler by steps, a warm-up in steps and the moving average, it has counted every update as a step.
`--aggregate M` counts in the same way, and also steps with the mean of M updates. So a run that counts gets this
option, and keeps its length and its schedule.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_MARK = "is_for_recipe"


def upgrade_steps(fingerprint: Mapping[str, Any], counts_updates: bool) -> dict[str, Any]:
    """The fingerprint in today's form, for a job that `counts_updates`; see `JobPlan.counts_updates`."""
    if _MARK not in (fingerprint.get("scale") or {}):
        return dict(fingerprint)
    scale = {name: value for name, value in fingerprint["scale"].items() if name != _MARK}
    if counts_updates:
        return {**fingerprint, "synchronous": False, "scale": {**scale, "options": {"aggregate": scale["workers"]}}}
    return {**fingerprint, "scale": scale}


def upgrade_record(job_info: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of a record. A run with a single worker has left open whether its steps are synchronous."""
    return {"synchronous": False, **job_info}


def keep_recorded_steps(fingerprint: Mapping[str, Any], job_info: Mapping[str, Any]) -> dict[str, Any]:
    """The fingerprint with the unconverted scale of a record of such a run, which `counted_steps.py` replays."""
    scale = job_info.get("scale") or {}
    return {**fingerprint, "scale": scale} if _MARK in scale else dict(fingerprint)


def upgrade_version(master: dict[str, Any], history: Mapping[str, Any]) -> int:
    """Make the version of the centre weights count updates instead of steps; returns by how much it has grown."""
    if "applied_batches" not in master:
        return 0
    updates = master["applied_batches"] // history["arguments"]["sync_every"]
    growth: int = updates - master["stepper"]["version"]
    master["stepper"]["version"] = updates
    return growth
