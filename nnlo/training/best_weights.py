"""Keeps the best weights of a training in memory and in its checkpoints, for `restore_best_weights`.

They replace the model's weights only after the last checkpoint, so a finished run can still be extended exactly.
"""

from __future__ import annotations

import filecmp
import math
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from nnlo.logs import LOG, warn_once
from nnlo.storage.io.atomic import atomic_write, catch_write_errors
from nnlo.tensors.attributes import reset_constant_attributes
from nnlo.tensors.flat import Layout
from nnlo.tensors.loading.hooks import ENTRIES_KEY, describe_entries, run_load_hooks
from nnlo.tensors.module_state import encode_extra, list_tensors, read_extra, write_changed_tensors, write_encoded_extra
from nnlo.tensors.named import are_identical, list_persistent_buffers, named_buffers, saved_name
from nnlo.tensors.structure import map_tensors
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.history import History
from nnlo.training.metric_monitor import make_monitor
from nnlo.training.save_best import SaveBest
from nnlo.training.score_rules import BestWeights, ScoreKeeper
from nnlo.training.stopping import EarlyStopping, TargetMetric

FLAG = "--restore-best-weights"
#: Of frozen parameters, as many bytes are copied as of trained ones, or up to so many.
_FROZEN_BYTES = 64 << 20


class BestWeightsRestorer(ScoreKeeper):
    """Copies the weights whenever `metric` has a new best value. Checkpoints store its class name and its state.

    Attributes:
        targets: Weights that reach one of these targets count as the best.
        untrained: A custom loop's models that no optimizer trains, such as a moving average. They are kept too.
        scored_weights: By metric, the result of `copy_weights` for the moment at which a custom loop has logged it.
    """

    may_stop = False
    targets: Sequence[TargetMetric] = ()
    untrained: nn.ModuleList | None = None

    def __init__(self, metric: str, mode: str | None, rule: EarlyStopping | None = None) -> None:
        self.metric = metric
        self.scored_weights: Mapping[str, Any] = {}
        self._mode = mode
        self._rule = rule
        self._min_delta = rule.get_run_min_delta() if rule else 0.0
        self._names: Collection[str] = ()
        self._changing: Collection[str] = ()
        self._frozen: dict[str, Tensor] = {}
        self._state: dict[str, Any] = {}
        self._is_latest_best = False

    @classmethod
    def following(cls, callbacks: Sequence[Callback]) -> BestWeightsRestorer:
        """The callback for the metric of a `SaveBest`, else of an `EarlyStopping`, else for val_loss."""
        for callback in callbacks:
            if isinstance(callback, SaveBest):
                return cls(*callback.get_monitor_and_mode())
        for callback in callbacks:
            if isinstance(callback, EarlyStopping):
                return cls(callback.metric, "min" if "<" in callback.comparison else "max", callback)
        return cls("val_loss", None)

    def check(self, measured: Collection[str]) -> None:
        if self._rule:  # first, so that an error names the option that the user has given
            self._rule.check(measured)
        self._monitor = make_monitor(self.metric, self._mode, measured, FLAG)

    def select_tensors(self, model: nn.Module, layout: Layout) -> None:
        """Before the training, choose what to copy: all buffers, and the parameters that can change."""
        slots = (*layout.parameters, *layout.buffers, *layout.counters, *layout.mutated)
        self._changing = {saved_name(slot.name) for slot in slots}
        self._names = {*self._changing, *map(saved_name, named_buffers(model))}
        if self.manager.job.kind.is_loop:  # a script may change or unfreeze any parameter
            self._names = {*self._names, *list_tensors(model)}

    def watch_frozen(self, model: nn.Module, constants: Iterable[str]) -> None:
        """After `select_tensors`, copy the frozen parameters among `constants`, since training may yet change some.

        Not all of a large frozen model are copied. A target network comes first, as it has the trained shapes.
        """
        tensors = list_tensors(model)
        trained = [tensor for name, tensor in tensors.items() if name in self._changing]
        shapes = {tensor.shape for tensor in trained}
        room = max(_FROZEN_BYTES, sum(tensor.nbytes for tensor in trained))
        names = (tensors.keys() & map(saved_name, constants)).difference(self._names)
        for name in sorted(names, key=lambda name: (tensors[name].shape not in shapes, tensors[name].nbytes, name)):
            room -= tensors[name].nbytes
            if room >= 0:
                self._frozen[name] = tensors[name].to("cpu", copy=True)

    def _find_changed_frozen(self, model: nn.Module) -> dict[str, Tensor]:
        """The first values of the frozen parameters that have changed."""
        tensors = list_tensors(model) if self._frozen else {}
        first = {name: value for name, value in self._frozen.items() if name in tensors}
        return {name: value for name, value in first.items() if not are_identical(tensors[name], value)}

    def _complete_state(self) -> None:
        """Add the frozen parameters that have first changed after the best weights were copied."""
        if self._state and self._frozen:
            self._state["tensors"] = self._find_changed_frozen(self.manager.model) | self._state["tensors"]

    def on_train_begin(self, logs: Logs) -> None:
        self._state = {}
        self._is_latest_best = False

    def state_dict(self) -> dict[str, Any]:
        self._complete_state()
        return self._state

    def resume(self, states: Sequence[tuple[str, Any]], has_epochs: bool) -> None:
        """Take over the best weights among the callbacks' saved `states`, which are left without them."""
        saved = find_saved_best(states)
        if saved and (saved["best"]["metric"], saved["mode"]) == (self._monitor.name, self._monitor.mode):
            self._state = dict(saved)
        elif has_epochs:
            fault = f"the checkpoint has no best weights by {self._monitor.name}, so only later epochs count"
            files = self.manager.files  # where a finished run has written its best weights, and this run will too
            kept = keep_earlier_best([*files.weights, files.keras] if saved and files else [])
            is_unexpected = saved or self.manager.job.config.training.restore_best_weights
            (LOG.warning if is_unexpected else LOG.info)("%s: %s", FLAG, "; ".join([fault, *kept]))
        saved.clear()

    def find_best_weights(self) -> BestWeights | None:
        if not (self._state and self._monitor.is_validation_metric):
            return None
        best = self._state["best"]
        return BestWeights(self._monitor, best["value"], best["epoch"], self._load, partial(best.__setitem__, "value"))

    def _load(self, model: nn.Module) -> None:
        write_encoded_extra(model, self._state["extra"])
        write_changed_tensors(model, self._state["tensors"])

    def on_test_end(self, logs: Logs) -> None:
        if self._monitor.is_validation_metric:
            self._keep_if_best(logs)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if not self._monitor.is_validation_metric:
            self._keep_if_best(logs)
        if self._is_latest_best:  # asynchronous workers may have begun the next epoch before the validation
            self._state["best"]["epoch"] = epoch + 1
        self._is_latest_best = False

    def _keep_if_best(self, logs: Logs) -> None:
        value = logs.get(self._monitor.name, math.nan)  # a custom loop may end before it has logged the metric
        best_value = self._state["best"]["value"] if self._state else math.nan
        margin = self._min_delta if self._monitor.mode == "min" else -self._min_delta
        has_target = any(rule.is_reached(logs.get(rule.metric, math.nan)) for rule in self.targets)
        self._is_latest_best = has_target or self._monitor.is_better(value + margin, best_value)
        if not self._is_latest_best:
            return
        model = self.manager.model
        names = {*self._names, *list_persistent_buffers(model)}  # training may have created some
        names.update(self._find_changed_frozen(model))
        best = {"metric": self._monitor.name, "value": value, "epoch": logs["epoch"], "samples": logs["samples"]}
        self._state = {"best": best, "mode": self._monitor.mode}  # which frees the earlier copy first
        self._state |= self.scored_weights.get(self.metric) or copy_weights(model, self.untrained, names)
        self._state["tensors"] = {name: tensor for name, tensor in self._state["tensors"].items() if name in names}

    def restore(self, model: nn.Module, history: History) -> None:
        """Give the model the best weights, and name them in the history."""
        self._complete_state()
        if self._state:
            restore_best(self._state, model, history, self._changing, self.untrained)
        else:
            LOG.warning("%s: %s has had no finite value, so the last weights stay", FLAG, self._monitor.name)

    def close(self) -> None:
        self._state = {}
        self._frozen = {}


def find_saved_best(callbacks: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """The state of `BestWeightsRestorer` among the saved names and states of callbacks; empty if there is none."""
    states = (state for name, state in callbacks if name == BestWeightsRestorer.__name__)
    return next((state for state in states if state.keys() >= {"best", "mode", "tensors", "extra"}), {})


def restore_best(
    state: Mapping[str, Any],
    model: nn.Module,
    history: History,
    kept: Collection[str] = (),
    untrained: nn.ModuleList | None = None,
) -> None:
    """Load a state of `BestWeightsRestorer`. `kept` names further buffers that load hooks must not change."""
    _write_weights(state, model, kept)
    if untrained and "untrained" in state:
        _write_weights(state["untrained"], untrained, ())
    history["best_weights"] = state["best"]


def copy_weights(model: nn.Module, untrained: nn.ModuleList | None, names: Collection[str] | None = None) -> Any:
    """Copy the state of `model` and of the `untrained` models to the host; of `model`, only the tensors of `names`."""
    weights = _read_weights(model, names)
    if untrained:
        weights["untrained"] = _read_weights(untrained)
    return map_tensors(weights, lambda tensor: tensor.to("cpu", copy=True))


def _read_weights(model: nn.Module, names: Collection[str] | None = None) -> dict[str, Any]:
    tensors = {name: tensor for name, tensor in list_tensors(model).items() if names is None or name in names}
    weights: dict[str, Any] = {"tensors": tensors, "extra": encode_extra(read_extra(model))}
    if entries := describe_entries(model):
        weights[ENTRIES_KEY] = entries
    return weights


def _write_weights(state: Mapping[str, Any], model: nn.Module, kept: Collection[str]) -> None:
    reset_constant_attributes(model)
    write_encoded_extra(model, state["extra"])
    own = list_tensors(model)
    saved = state["tensors"]
    if lacking := sorted(list_persistent_buffers(model).keys() & own.keys() - saved.keys()):
        warn_once(
            f"{FLAG}: the best weights lack the buffer '{lacking[0]}', which training has created, so it keeps its "
            "last values: create it before the training"
        )
    write_changed_tensors(model, saved)
    run_load_hooks(model, state.get(ENTRIES_KEY), kept)


def keep_earlier_best(paths: Iterable[Path]) -> list[str]:
    """Keep copies of the best files and checkpoints of a run whose scores start anew.

    The copy of best.pt is earlier1_best.pt, or has the next number if that name is taken by other contents.

    Returns a remark for a warning if any of `paths` exist. Raises WriteError.
    """
    copies = [str(_copy_to_free_name(path)) for path in paths if path.exists()]
    return [f"the earlier best files are kept as {', '.join(copies)}"] if copies else []


def _copy_to_free_name(path: Path) -> Path:
    parts = [file.relative_to(path) for file in (path, *path.rglob("*")) if file.is_file()]

    def is_free(copy: Path) -> bool:
        present = [part for part in parts if (copy / part).exists()]
        return all(filecmp.cmp(path / part, copy / part, shallow=False) for part in present)

    copy = next(filter(is_free, (path.with_name(f"earlier{number}_{path.name}") for number in count(1))))
    for part in parts:
        with catch_write_errors(copy):
            (copy / part).parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(copy / part) as scratch:
            shutil.copyfile(path / part, scratch)
    return copy
