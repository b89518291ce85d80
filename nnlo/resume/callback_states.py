"""Saves the states of a run's callbacks in a checkpoint's record, and gives them back to a resumed run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from nnlo.errors import TrainingError, describe_error
from nnlo.resume.state import RunRecord
from nnlo.storage.checkpoint.serialize import SerializedTree, Tree, load_object_state
from nnlo.training.callbacks import Callback
from nnlo.training.score_rules import (
    KERAS_CALLBACKS,
    FreshStart,
    ScoreKeeper,
    ScoreRule,
    find_shared_names,
    match_rules,
)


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
