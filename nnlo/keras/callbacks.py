"""Runs objects of `keras.callbacks` on rank 0, and keeps their state in checkpoints.

A Keras callback has no `state_dict`, so a checkpoint keeps the numbers in its attributes. Lists, dicts, strings, and
state in closures, Keras variables and other objects are lost. If a run resumes in the middle of an epoch, nnlo calls
`on_epoch_begin` for that epoch again, and then restores the callback's numbers. So a counter in that hook does not
count the epoch twice.
"""

from __future__ import annotations

import copy
import json
import math
import os
import warnings
from collections.abc import Collection, Sequence
from contextlib import nullcontext, suppress
from numbers import Integral, Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.adapter import KERAS_SUFFIXES, is_keras, restores_weights
from nnlo.errors import OptionsError, describe_error
from nnlo.keras.backend import import_keras, swap_values
from nnlo.keras.module import KerasModule
from nnlo.keras.optimizer import list_parts, read_settings, write_settings
from nnlo.logs import LOG, warn_once
from nnlo.model.weight_files import get_trained_names, read_provenance
from nnlo.runtime.trial_scope import note_trial_file
from nnlo.storage.io.weights import add_provenance
from nnlo.tensors.named import compute_checksum, named_tensors
from nnlo.torch_compat import tensor_version
from nnlo.training.best_weights import BestWeightsRestorer
from nnlo.training.callbacks import Logs, ModelView
from nnlo.training.metric_monitor import MeasuredNames, known_mode
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import RESTORED_EPOCH
from nnlo.training.score_rules import (
    FreshStart,
    ScoreKeeper,
    ScoreRule,
    find_shared_names,
    match_rules,
    read_saved_rules,
)

#: Hooks for batches that rank 0 does not see.
_IMPOSSIBLE_HOOKS = ("on_batch_begin", "on_train_batch_begin", "on_test_batch_begin", "on_test_batch_end")
#: Keras' callbacks that keep the `best` value of their `monitor`.
_MONITORING = ("EarlyStopping", "ReduceLROnPlateau", "ModelCheckpoint")
#: Keras' callbacks that save the optimizer's variables, and the hooks in which a callback gets them from a worker.
_SAVING = ("ModelCheckpoint", "BackupAndRestore", "OrbaxCheckpoint", "LambdaCallback")
_SAVING_HOOKS = ("on_test_end", "on_epoch_end", "on_train_end")
#: Keras' further names of metrics.
_ALIASES = {"acc": ("accuracy",), "binary_acc": ("binary_accuracy",)}
#: What Keras' classes work out anew in each training. They would turn the sign of a restored `min_delta` once more.
_DERIVED = {"EarlyStopping": "min_delta", "ReduceLROnPlateau": "min_delta", "CSVLogger": "append_header"}
#: The attributes by which Keras' `EarlyStopping` decides when to stop.
_PATIENCE = ("best", "wait", "stopped_epoch")


class _ModelView(ModelView):
    """A callback's `self.model`: rank 0's model, with the optimizer that stands for the workers'."""

    def __init__(self, model: Any, optimizer: Any) -> None:
        vars(self).update(viewed_model=model, optimizer=optimizer, stop_training=False)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.viewed_model)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.viewed_model, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "stop_training":
            vars(self)[name] = value
        else:
            setattr(self.viewed_model, name, value)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self.viewed_model(*arguments, **keywords)


class KerasCallbacks(ScoreKeeper):
    """Calls Keras callbacks in order, with one dict of logs as Keras does.

    They may stop the training, change the numbers of `model.optimizer` and, in `on_train_end`, set the weights.
    Numbers that they add to the logs of an epoch go into the history.

    Raises:
        OptionsError: For a callback that needs batches which rank 0 does not see.
    """

    changes_training = True

    def __init__(self, callbacks: Sequence[Any]) -> None:
        self._callbacks = callbacks
        self._names = {"loss"}
        self._aliases: set[str] = set()
        self._states: list[_CallbackState] = []
        self._fresh_starts: list[FreshStart] = []
        self._written: set[Path] = set()  # a file system's clock may be too coarse to show a second write
        self._epoch: int | None = None
        self._first_batch: int | None = None
        self.may_save_optimizer = any(map(_may_save_optimizer, callbacks))
        for callback in callbacks:
            name = type(callback).__name__
            if hook := next((hook for hook in _IMPOSSIBLE_HOOKS if _needs_hook(callback, hook)), None):
                fix = "give tensorboard='folder' in its place" if is_keras(callback, "TensorBoard") else "drop it"
                raise OptionsError(f"callback {name}: {hook} would never be called, as workers have the batches: {fix}")
            if getattr(callback, "save_freq", "epoch") != "epoch":
                raise OptionsError(f"callback {name}: rank 0 has the weights after each epoch: give save_freq='epoch'")

    def check(self, measured: Collection[str]) -> None:
        self._names |= {name.removeprefix("val_") for name in measured}
        self._aliases = set(measured.aliases if isinstance(measured, MeasuredNames) else ())
        for name in self._names & _ALIASES.keys():
            added = set(_ALIASES[name]) - self._names
            if name in self._aliases:
                self._aliases |= added
            elif added:
                self._aliases.add(name)
        modes = {alias: known_mode(name, measured) for name in measured for alias in _list_names(name)}
        for callback in self._callbacks:
            if getattr(callback, "mode", None) == "auto":  # Keras would ask the metrics of compile()
                callback.mode = modes.get(getattr(callback, "monitor", "")) or "auto"
        if not all(type(callback).__module__.startswith("keras.") for callback in self._callbacks):
            return  # a user's callback may add to the logs
        for callback in self._callbacks:
            monitor = getattr(callback, "monitor", None) if getattr(callback, "save_best_only", True) else None
            if monitor is not None and monitor not in modes:
                raise OptionsError(
                    f"callback {type(callback).__name__}: {monitor} is not measured: monitor one of {', '.join(modes)}"
                )

    def _warn_of_other_best(self) -> None:
        """`restore_best_weights` follows nnlo's `early_stopping`, which is easily taken for Keras' callback."""
        monitors = [callback.monitor for callback in self._callbacks if is_keras(callback, "EarlyStopping")]
        is_asked_for = self.manager.job.config.training.restore_best_weights
        for other in self.manager.callbacks if monitors and is_asked_for else ():
            if isinstance(other, BestWeightsRestorer) and monitors[0] not in _list_names(other.metric):
                LOG.warning(
                    "restore_best_weights goes by %s, and not by Keras' EarlyStopping: for that, pass save_best=%r",
                    other.metric,
                    monitors[0],
                )

    def on_train_begin(self, logs: Logs) -> None:
        self._warn_of_other_best()
        module = self.manager.model
        compiled = self._compiled = getattr(self.manager.optimizer, "compiled", None)
        self._optimizer = compiled.optimizer if compiled else import_keras().optimizers.SGD()
        model = module.shared_model if isinstance(module, KerasModule) else module
        self._final_state: dict[str, Any] | None = None
        self._view = _ModelView(model, self._optimizer)
        for callback in self._callbacks:
            callback.set_model(self._view)
            verbose = int(is_keras(callback, "ProgbarLogger"))  # which would show nothing otherwise
            callback.set_params({"epochs": self.manager.job.epochs, "steps": None, "verbose": verbose})
            if self.manager.restored and is_keras(callback, "CSVLogger"):
                callback.append = True
        self._epoch = None
        self._states = list(map(_CallbackState, self._callbacks))
        _, self._fresh_starts = match_rules(self._describe_rules(), [])  # unless a saved state is loaded
        self._call("on_train_begin", {})
        for state in self._states:
            state.note_start()

    def on_epoch_begin(self, epoch: int, logs: Logs) -> None:
        if epoch != self._epoch:
            self._epoch = epoch
            self._first_batch = None
            self._call("on_epoch_begin", epoch, {})
            return
        # The epoch had begun before the checkpoint. The hooks may set up objects for it, but must not count it twice.
        saved = [state.save() for state in self._states]
        self._call("on_epoch_begin", epoch, {})
        for state, numbers in zip(self._states, saved, strict=True):
            state.load_numbers(numbers)

    def on_test_begin(self, logs: Logs) -> None:
        self._call("on_test_begin", {})

    def on_test_end(self, logs: Logs) -> None:
        results = {name.removeprefix("val_"): value for name, value in logs.items() if name.startswith("val_")}
        self._call("on_test_end", self._select(results))

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        keras_logs = self._select(logs)
        given = set(keras_logs)
        for callback, state in zip(self._callbacks, self._states, strict=True):
            if self._gets_extra_score(callback, "EarlyStopping"):
                state.hold_patience()  # it still needs the score, to choose the best weights
        self._call("on_epoch_end", epoch, keras_logs)
        for callback in self._callbacks:
            if path := _find_replaced_path(callback, epoch, keras_logs):
                note_trial_file(callback, path)
        for name, value in keras_logs.items():
            if name not in given and (isinstance(value, Real) or getattr(value, "shape", None) == ()):
                logs.setdefault(name, float(value))
        for callback in filter(restores_weights, self._callbacks):
            if callback.best_weights is not None:
                logs[RESTORED_EPOCH] = callback.best_epoch + 1
        if self._view.stop_training and self._final_state is None:  # updates that are under way will still be applied
            self._final_state = copy.deepcopy(self.manager.model.state_dict())

    def on_train_end(self, logs: Logs) -> None:
        model = self.manager.model
        before = list(map(compute_checksum, named_tensors(model).values()))
        if self._final_state is not None:
            model.load_state_dict(self._final_state)
        self._call("on_train_end", self._select(logs))
        files = self.manager.files
        if files and files.written and before != list(map(compute_checksum, named_tensors(model).values())):
            files.write_selected_weights(model)

    def _gets_extra_score(self, callback: Any, kind: str) -> bool:
        """Whether `callback` is of that class of Keras, and the present logs have its score by an extra validation."""
        if not (self.has_extra_validation and is_keras(callback, kind)):
            return False
        return any(metric.startswith("val_") for metric in _describe_rule(callback).metrics)

    def _end_epoch_of(self, callback: Any, epoch: int, logs: Logs) -> None:
        if is_keras(callback, "CSVLogger"):  # which gets each metric once, under Keras' name if it has several
            distinct = {name: value for name, value in logs.items() if name.removeprefix("val_") not in self._aliases}
            callback.on_epoch_end(epoch, distinct)
        elif self._gets_extra_score(callback, "ReduceLROnPlateau"):
            training_logs = {name: value for name, value in logs.items() if not name.startswith("val_")}
            with warnings.catch_warnings():  # Keras would say that the epoch has no such score
                warnings.filterwarnings("ignore", "Learning rate reduction is conditioned on")
                callback.on_epoch_end(epoch, training_logs)
            logs.update(training_logs)  # it adds the learning rate
        elif is_keras(callback, "ModelCheckpoint"):
            self._save_with_names(callback, epoch, logs)
        else:
            callback.on_epoch_end(epoch, logs)

    def _save_with_names(self, callback: Any, epoch: int, logs: Logs) -> None:
        """Let a `ModelCheckpoint` end the epoch, and add the names of the columns to its file, for predictions."""
        path = Path(_find_replaced_path(callback, epoch, logs))
        names = get_trained_names(self.manager.model)
        before = _find_change_time(path)
        callback.on_epoch_end(epoch, logs)
        if not names or path.suffix not in KERAS_SUFFIXES or (after := _find_change_time(path)) is None:
            return
        if after != before:
            self._written.add(path)
        if path in self._written and not read_provenance(path):
            try:
                add_provenance(path, json.dumps({"names": names}))
            except OSError as error:
                warn_once(
                    f"the order of the columns cannot be stored in '{path}' ({describe_error(error)}): to predict "
                    "from this file, give the columns in the order of the training"
                )

    def _select(self, logs: Logs) -> Logs:
        """The loss and the metrics of an entry in the history, also under Keras' names."""
        selected = {key: value for key, value in logs.items() if key.startswith("val_") or key in self._names}
        return {alias: value for key, value in selected.items() for alias in _list_names(key)} | selected

    def _call(self, hook: str, *arguments: Any) -> None:
        if self._final_state is not None and hook != "on_train_end":
            return  # for Keras, the training is over
        manager = self.manager
        module = manager.model
        optimizer = self._optimizer
        parts = list_parts(optimizer)
        groups = manager.optimizer.param_groups[: len(parts)]
        binding = module.bound() if isinstance(module, KerasModule) else nullcontext()
        with binding:
            for part, group in zip(parts, groups, strict=True):
                write_settings(part, group)
            before = list(map(read_settings, parts))
            state = self._read_optimizer_state(hook)
            versions = [tensor_version(tensor) for tensor in state.values()]
            with swap_values([optimizer.variables[position] for position in state], list(state.values())):
                for callback in self._callbacks:
                    was_stopping = self._view.stop_training
                    if hook == "on_epoch_end":
                        self._end_epoch_of(callback, *arguments)
                    else:
                        getattr(callback, hook)(*arguments)
                    if self._view.stop_training and not was_stopping:
                        manager.stop(type(callback).__name__, at_once=True)
            after = list(map(read_settings, parts))
        if hook != "on_train_end" and versions != [tensor_version(tensor) for tensor in state.values()]:
            raise OptionsError("the optimizer's variables were changed, which would not reach the workers: leave them")
        for group, old, new in zip(groups, before, after, strict=True):
            self._change_group(group, {name: value for name, value in new.items() if value != old.get(name)})

    def _change_group(self, group: dict[str, Any], changed: dict[str, Any]) -> None:
        for name, value in changed.items():
            if name not in group or not isinstance(value, Real):
                raise OptionsError(f"the optimizer's {name} cannot become {value!r}: give it a number from the start")
            if name == "lr" and self._compiled is None:  # Keras' one rate stands for all groups of torch's optimizer
                self.manager.lr = value
            else:
                group[name] = value

    def _read_optimizer_state(self, hook: str) -> dict[int, Tensor]:
        """The optimizer's variables but the rates, by position: its steps so far, and the rest if rank 0 has them."""
        job = JobPlan.of(self.manager.job)
        variables = self._optimizer.variables
        steps = self.manager.recorder.total_steps
        if job.algorithm.worker_optimizer is not None:
            steps = steps * job.step_batches // job.topology.workers
        values = self._compiled and (self._compiled.stepped or self._fetch_variables(hook))
        values = values or [variable._value for variable in variables]
        owners = [self._optimizer, *list_parts(self._optimizer)]
        state = {}
        for position, variable in enumerate(variables):
            if any(variable is owner.variables[0] for owner in owners):
                state[position] = variable._value + steps
            elif not any(variable is owner._learning_rate for owner in owners):
                state[position] = values[position]
        return state

    def _fetch_variables(self, hook: str) -> list[Tensor]:
        """The values of the first worker's variables; none if no callback may save them, or if no worker gives them."""
        if not (self.may_save_optimizer and hook in _SAVING_HOOKS):
            return []
        states = self.manager.controller.idle.fetch_state().get("state", {})
        saved: dict[str, Tensor] = next(iter(states.values()), {})  # `KerasOptimizer` keeps all with one parameter
        variables = self._optimizer.variables
        if len(saved) != len(variables):
            return []
        return [saved[str(position)].to(variable._value.device) for position, variable in enumerate(variables)]

    def state_dict(self) -> dict[str, Any]:
        states = [[state.name, state.save()] for state in self._states]
        rules = [rule.save() for rule in self._describe_rules()]
        return {"callbacks": states, "rules": rules, "epoch": self._epoch, "first_batch": self._first_batch}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._epoch = state.get("epoch")  # releases up to 0.4.0 stored only the callbacks
        self._first_batch = state.get("first_batch")
        shared_names = find_shared_names(self._callbacks)
        matches, self._fresh_starts = match_rules(self._describe_rules(), read_saved_rules(state), shared_names)
        for position, number in sorted(matches.items()):
            _, saved = state["callbacks"][number]
            self._states[position].load(saved)

    def _describe_rules(self) -> list[ScoreRule]:
        return list(map(_describe_rule, self._callbacks))

    def list_fresh_starts(self) -> list[FreshStart]:
        return self._fresh_starts

    def list_best_files(self) -> list[Path]:
        watching = filter(_monitors_validation, self._callbacks)
        savers = [callback for callback in watching if is_keras(callback, "ModelCheckpoint")]
        return [Path(saver.filepath) for saver in savers if saver.save_best_only]

    def forget_validation_scores(self) -> None:
        for callback in filter(_monitors_validation, self._callbacks):
            callback.best = None
            if callback.monitor_op is not None:  # otherwise Keras sets both at the end of the first epoch
                callback.best = math.inf if callback.monitor_op(0.0, math.inf) else -math.inf
            if is_keras(callback, "EarlyStopping"):
                callback.best_weights = None
            if not is_keras(callback, "ModelCheckpoint"):
                callback.wait = 0


class KerasBatchCallbacks(KerasCallbacks):
    """Runs Keras' callbacks with `on_train_batch_end` too, for which each update waits. Batches count per epoch."""

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        if self._first_batch is None:
            self._first_batch = batch
        self._call("on_train_batch_end", batch - self._first_batch, self._select(logs))


def _may_save_optimizer(callback: Any) -> bool:
    is_users = not type(callback).__module__.startswith("keras.")
    return is_users or any(is_keras(callback, kind) for kind in _SAVING)


def _monitors_validation(callback: Any) -> bool:
    return any(is_keras(callback, kind) for kind in _MONITORING) and callback.monitor.startswith("val_")


def _describe_rule(callback: Any) -> ScoreRule:
    name = type(callback).__name__
    is_monitoring = any(is_keras(callback, kind) for kind in _MONITORING)
    if not (is_monitoring and hasattr(callback, "monitor") and getattr(callback, "save_best_only", True)):
        return ScoreRule(name)
    mode = callback.mode if callback.mode in ("min", "max") else None
    files = [callback.filepath] if is_keras(callback, "ModelCheckpoint") else []
    return ScoreRule.of(name, callback.monitor, mode, files)


def _find_replaced_path(callback: Any, epoch: int, logs: Logs) -> str:
    """The file or folder that one of Keras' callbacks may replace after this epoch; empty if there is none."""
    if is_keras(callback, "ModelCheckpoint"):
        with suppress(LookupError, TypeError, ValueError):  # a subclass may fill in other fields
            return str(callback.filepath).format(epoch=epoch + 1, **logs)
    if is_keras(callback, "CSVLogger") and not callback.append:
        return str(callback.filename)
    if is_keras(callback, "BackupAndRestore"):
        return str(callback.backup_dir)
    if is_keras(callback, "OrbaxCheckpoint"):
        return str(callback.directory)
    return ""


def _list_names(name: str) -> list[str]:
    bare = name.removeprefix("val_")
    return [name, *(name.removesuffix(bare) + alias for alias in _ALIASES.get(bare, ()))]


def _overrides(callback: Any, hook: str, base: str = "Callback") -> bool:
    inherited = getattr(getattr(import_keras().callbacks, base), hook)
    return getattr(getattr(callback, hook), "__func__", None) is not inherited


def _needs_hook(callback: Any, hook: str) -> bool:
    """Whether the hook may do anything in a training. `ProgbarLogger` shows test batches only in Keras' `evaluate`."""
    return _overrides(callback, hook) and _overrides(callback, hook, "ProgbarLogger")


def join_callbacks(callbacks: Sequence[Any]) -> KerasCallbacks:
    """Keras' callbacks as one callback of nnlo's."""
    sees_batches = any(
        _overrides(callback, hook) and not is_keras(callback, "ModelCheckpoint")
        for callback in callbacks
        for hook in ("on_train_batch_end", "on_batch_end")
    )
    return KerasBatchCallbacks(callbacks) if sees_batches else KerasCallbacks(callbacks)


class _CallbackState:
    """Saves and restores the numbers that a callback's hooks have set in its attributes.

    Numbers that no hook has changed, such as a patience, are settings: a resumed run may change them.
    Create this object before the callback's `on_train_begin`, and call `note_start` after that hook.
    """

    def __init__(self, callback: Any) -> None:
        self.name = type(callback).__name__
        self._callback = callback
        self._settings = self._read_numbers()
        self._held: dict[str, Any] | None = None

    def note_start(self) -> None:
        """Count the numbers that `on_train_begin` has set as state."""
        self._settings = dict(self._settings.items() & self._read_numbers().items())

    def hold_patience(self) -> None:
        """Let later checkpoints have the patience of an `EarlyStopping` as it is now, whatever its hooks do next."""
        self._held = {name: value for name, value in self.save().items() if name in _PATIENCE}

    def save(self) -> dict[str, Any]:
        """The changed numbers by name, and the `best_weights` of early stopping."""
        numbers = self._read_numbers()
        state: dict[str, Any] = {name: value for name, value in numbers.items() if value != self._settings.get(name)}
        if self._held is not None:
            state = {name: value for name, value in state.items() if name not in _PATIENCE} | self._held
        if weights := getattr(self._callback, "best_weights", None):
            state["best_weights"] = [torch.as_tensor(array, device="cpu") for array in weights]
        return state

    def load(self, state: dict[str, Any]) -> None:
        """Restore a result of `save`."""
        self.load_numbers(state)
        if "best_weights" in state:
            self._callback.best_weights = [tensor.numpy() for tensor in state["best_weights"]]

    def load_numbers(self, state: dict[str, Any]) -> None:
        """Restore only the numbers in a result of `save`."""
        for name, value in state.items():
            if isinstance(value, Real):
                vars(self._callback)[name] = value
                self._settings.pop(name, None)

    def _read_numbers(self) -> dict[str, float]:
        derived = [name for kind, name in _DERIVED.items() if is_keras(self._callback, kind)]
        numbers = {name: _as_number(value) for name, value in vars(self._callback).items() if name not in derived}
        return {name: number for name, number in numbers.items() if number is not None}


def _as_number(value: object) -> float | None:
    """A number of any library as Python's bool, int or float; None for other values."""
    if isinstance(value, np.generic | np.ndarray | torch.Tensor) and value.ndim == 0:
        value = value.item()
    if isinstance(value, Integral):
        return value if isinstance(value, bool) else int(value)
    return float(value) if isinstance(value, Real) else None


def _find_change_time(path: Path) -> int | None:
    """When the file was last written; None if there is no such local file."""
    return path.stat().st_mtime_ns if os.path.isfile(path) else None
