"""The files of a checkpoint as typed state, and the saving and loading of the callbacks' states in its record.

A `Tree` in it is the `state_dict` of one owner, which loads it. Before you change a tree's keys, see its other readers:

- `MasterState.controller`: `checkpoint.fit_schedule` and `optim.instances`.
- `MasterState.scheduler`: `checkpoint.restored`.
- `MasterState.recorder`: `roles.shards.master`, which renumbers the ranks in it.
- The states of the algorithm: `roles.server.master` and `manager.setup.instances`.
- `RunRecord.callbacks`: `training.best_weights`.
- `WorkerState.tree`: `checkpoint.restored`, `checkpoint.script_states` and `roles.peers.coordinator`.
- `WorkerState.local`: `manager.result`, `checkpoint.load` and `validation.worker_state`.
- `WorkerState.generator`: `manager.order.generator_state`.

The classes below pick their fields from within the trees, and `migrations` upgrades those of old releases.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from nnlo.errors import TrainingError, describe_error
from nnlo.model.inspect.step_state import OWN_KEY, SHARED_KEY
from nnlo.storage.serialize import SerializedTree, Tree, load_object_state
from nnlo.tensors.extra_state import EXTRA_KEY
from nnlo.tensors.loss_modules import is_of_loss
from nnlo.training.callbacks import Callback
from nnlo.training.score_rules import (
    KERAS_CALLBACKS,
    FreshStart,
    ScoreKeeper,
    ScoreRule,
    find_shared_names,
    match_rules,
    read_saved_rules,
)

_WEIGHTS = ("vector", "buffers", "counters")


class MasterState:
    """Rank 0's training state, parsed from a result of `Coordinator.state_dict`."""

    def __init__(self, tree: Tree) -> None:
        self.samples_done: int = tree["clock"]
        self.batches_done: int = tree["batches"]
        self.seconds: float = tree["seconds"]
        self.rate: float | None = tree["rate"]
        self.epochs_closed: int = tree["marks"]["epochs_closed"]  # including an epoch whose validation was postponed
        self.announced_epoch: int | None = tree["epoch_begun"] if "control" in tree else None
        self.loop_step: int = tree["marks"].get("step", 0)
        self.weights: dict[str, Tensor] = {name: tree.get("stepper", tree)[name] for name in _WEIGHTS}
        self.average: Tensor | None = tree.get("ema")
        self.sync_points: Tree = tree["marks"]
        self.recorder: Tree = tree["recorder"]
        self.update_filter: Tree = tree["judge"]
        self.random: Tree = tree["random"]
        self.controller: Tree = tree.get("control")
        self.attributes: dict[str, str] = tree.get("control", {}).get("attributes", {})  # that callbacks have set
        self.initial_rates: list[Any] = tree.get("control", {}).get("initial_lrs", [])
        self.step_log: Tree = tree.get("step_log")
        self.deferred_validation: Tree = tree.get("validation")

        # With a parameter server.
        self.store: Tree = tree.get("stepper")
        self.algorithm: Tree = self.store and self.store["algorithm"]
        self.has_deltas = bool(self.store and self.store.get("moves"))
        self.scheduler: Tree = tree.get("dealer")
        self.awaiting_weights: list[int] = tree["owed"] if self.store else []

        self.workers: int = (tree["dealer"] if self.store else tree)["workers"]
        self.peer_steps: int = 0 if self.store else tree["steps"]
        self.script_steps: int = tree.get("script_steps", self.peer_steps)


class RunRecord:
    """The history, the callbacks' states and any request to stop, parsed from a result of `Checkpointer._record`."""

    def __init__(self, tree: Tree) -> None:
        self.history: dict[str, Any] = tree["history"]
        self.callbacks: list[tuple[str, Tree]] = tree["callbacks"]  # each with the name of its class
        self.rules = read_saved_rules(tree)
        self.is_stopping: bool = tree["stopping"]
        self.outcome = "stopped" if self.is_stopping else "done"  # if the run has nothing left to train
        self.stop_reason: str = tree["stop"] or ""
        self.best_metric: str = tree.get("keep_best") or ""  # of --keep-best, like the next two
        self.best_mode: str | None = tree.get("keep_best_mode")
        self.best_score: float = tree["best"] if self.best_metric else math.nan


class WorkerState:
    """A worker's state, with the parts that rank 0 needs. The worker loads the whole `tree`."""

    def __init__(self, tree: Tree) -> None:
        self.tree = tree
        self.algorithm: Tree = tree.get("algorithm")
        self.local: Tree = tree.get("computing", {}).get("local", {})
        # What a worker that the saved run did not have takes over from the first.
        keys = (EXTRA_KEY, SHARED_KEY, OWN_KEY)
        self.inherited: Tree = {name: one for name, one in self.local.items() if name in keys or is_of_loss(name)}
        self.generator: Tree = tree.get("computing", {}).get("generator")

        # Without a parameter server.
        self.epoch: int = tree.get("epoch")
        self.spans: list[list[int]] = tree.get("ranges")  # the batches that are left: [epoch, first, count]
        self.replicated: Tree = tree.get("alike")
        self.replicated_algorithm: Tree = self.replicated and self.replicated["algorithm"]
        self.has_own_weights = bool(tree.get("weights"))


def save_callback_states(callbacks: Sequence[Callback]) -> Tree:
    """The record's entries for the callbacks. Raises TrainingError if a state cannot be saved."""
    states = []
    for callback in callbacks:
        name = type(callback).__name__
        try:
            SerializedTree(state := callback.state_dict())
        except Exception as error:
            raise TrainingError(f"callback {name}, state_dict: {describe_error(error)}") from error
        states.append([name, state])
    return {"callbacks": states, "rules": [_describe_rule(callback).save() for callback in callbacks]}


def load_callback_states(callbacks: Sequence[Callback], record: RunRecord) -> list[FreshStart]:
    """Restore each callback from a saved state of its class and its metric; returns the rules that start anew."""
    rules = [_with_common_name(_describe_rule(callback)) for callback in callbacks]
    saved_rules = [_with_common_name(rule) for rule in record.rules]
    matches, fresh_starts = match_rules(rules, saved_rules, find_shared_names(callbacks))
    for position, callback in enumerate(callbacks):
        if position in matches:
            _, state = record.callbacks[matches[position]]
            load_object_state(callback, state)
        if isinstance(callback, ScoreKeeper):
            fresh_starts += callback.list_fresh_starts()
    return fresh_starts


def _describe_rule(callback: Callback) -> ScoreRule:
    return callback.describe_rule() if isinstance(callback, ScoreKeeper) else ScoreRule(type(callback).__name__)


def _with_common_name(rule: ScoreRule) -> ScoreRule:
    return replace(rule, name=KERAS_CALLBACKS[0]) if rule.name in KERAS_CALLBACKS else rule
