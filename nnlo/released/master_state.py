"""Upgrades rank 0's part of a checkpoint, as far as that needs nothing of the resuming job."""

from __future__ import annotations

from nnlo.storage.checkpoint.serialize import Tree


def upgrade_master(master: Tree, history: Tree) -> None:
    """Add the keys that `master` lacks. See `nnlo.released.schedules` for the controller's "schedule"."""
    if "rate" not in master:  # up to version 0.7.0
        groups = master["control"]["groups"] if "control" in master else ()
        master["rate"] = next((entry.get("lr") for entry in [*groups, *history["epochs"][-1:]]), None)
    if "control" in master:
        defaults: Tree = {"further_schedulers": [], "schedulers_waited": [], "attributes": {}}
        master["control"] = {**defaults, "optimizer_use": None, **master["control"]}
