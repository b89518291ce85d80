"""Reads rank 0's part of a checkpoint of an earlier release: its training state and its record."""

from __future__ import annotations

from collections.abc import Mapping

from nnlo.storage.serialize import Tree
from nnlo.training.score_rules import KERAS_CALLBACKS, ScoreRule, find_scored_metrics


def upgrade_master(master: Tree, history: Tree) -> None:
    """Add the keys that `master` lacks. See `nnlo.migrations.schedules` for the controller's "schedule"."""
    if "rate" not in master:  # up to version 0.7.0
        groups = master["control"]["groups"] if "control" in master else ()
        master["rate"] = next((entry.get("lr") for entry in [*groups, *history["epochs"][-1:]]), None)
    if "control" in master:
        defaults: Tree = {"further_schedulers": [], "schedulers_waited": [], "attributes": {}}
        master["control"] = {**defaults, "optimizer_use": None, **master["control"]}


def add_score_rules(record: Tree) -> None:
    """Give a record, and the state of Keras' callbacks in it, the "rules" that they lack up to version 0.10.0.

    A saved score is a value in the history, and that names its metric. The direction stays unknown.
    """
    if "rules" in record:
        return
    keras_states = [state for name, state in record["callbacks"] if name in KERAS_CALLBACKS]
    for saved in (record, *keras_states):
        saved["rules"] = [_infer_rule(name, state, record["history"]).save() for name, state in saved["callbacks"]]


def _infer_rule(name: str, state: object, history: Tree) -> ScoreRule:
    if not isinstance(state, Mapping):
        return ScoreRule(name)
    latest_scores = state.get("seen")  # of an `EarlyStopping` that compares means
    scores = [state.get("best"), *(latest_scores if isinstance(latest_scores, list) else ())]
    return ScoreRule(name, find_scored_metrics(scores, history))
