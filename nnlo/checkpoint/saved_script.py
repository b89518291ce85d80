"""What rank 0 sends a worker of a custom loop from a checkpoint."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from nnlo.checkpoint.schedule_changes import SavedScheduler, read_position
from nnlo.logs import LOG
from nnlo.loop.optimizer_state import read_saved_groups
from nnlo.storage.serialize import Tree


@dataclass
class SavedScript:
    """The saved state of one worker's script. Its methods read the state in place, and copy nothing."""

    loop: Tree  # a result of `LoopState.state_dict`
    weights: dict[str, Tensor]
    local: Tree  # a result of `LocalState.state_dict`
    entries: Tree  # a result of `describe_entries`
    shards: Tree  # a result of `index_shards`
    all_passes: list[Tree]  # the passes over loaders that were under way, of all workers
    has_same_workers: bool
    step: int  # the steps that the saved run has taken
    skipped_passes: int  # the passes over loaders that the resumed epoch has done already
    contents: Tree  # describes the training data
    epochs: int  # that the saved run has completed
    step_ratio: float  # the steps of the resumed run for each saved step; not 1 if the workers have changed
    is_first_worker: bool  # which alone warns
    place: str  # a result of `describe_place`
    is_finished: bool  # whether nothing is left to train
    rates: list[float | None] = field(default_factory=list)  # of the saved optimizers, before `follow_script`

    @property
    def objects(self) -> Tree:
        """The saved result of `LoopObjects.state_dict`, which `follow_script` edits."""
        return self.loop["objects"]

    @property
    def position(self) -> Tree:
        return self.loop["position"]

    @property
    def initial_settings(self) -> dict[str, str]:
        """The numbers in the optimizers' groups when the saved run began, by `name_setting`."""
        settings: dict[str, str] = self.objects["initial_settings"]
        return settings

    def warn(self, text: str) -> None:
        """Warn of a change to the schedule: on the first worker only, and only if something is left to train."""
        if self.is_first_worker and not self.is_finished:
            LOG.warning("restore: %s", text)

    def read_groups(self, number: int) -> list[dict[str, Any]]:
        """Return the parameter groups of optimizer `number`."""
        _class_name, state = self.objects["optimizers"][number]
        return read_saved_groups(state)

    def list_schedulers(self, number: int) -> list[SavedScheduler]:
        """Return the schedulers of optimizer `number` that were prepared before the training."""
        pairs = zip(self.objects["others"], self.objects["schedulers"], strict=True)
        return [SavedScheduler(state, start) for (_, state), start in pairs if drives(start, number)]

    def list_non_schedulers(self) -> list[Tree]:
        """Return [class name, state] of each prepared object that is no model, optimizer or scheduler."""
        pairs = zip(self.objects["others"], self.objects["schedulers"], strict=True)
        return [entry for entry, start in pairs if not start]

    def has_late_scheduler(self) -> bool:
        """Whether a scheduler that was prepared during the training has taken steps."""
        for states_by_moment, _ in self.objects["late"].values():
            for states in states_by_moment.values():
                if any(read_position(state) for state in states):
                    return True
        return False


def drives(start: Tree | None, number: int) -> bool:
    """Whether an entry of `LoopObjects.scheduler_starts` describes a scheduler of optimizer `number`."""
    return bool(start and start["optimizer"] == number)
