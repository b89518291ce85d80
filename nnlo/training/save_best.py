"""Saves the best weights of a training, in addition to the final ones."""

from __future__ import annotations

import math
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.model.weight_files import load_weights, read_weights_file
from nnlo.storage.io.atomic import atomic_write, remove_if_possible
from nnlo.storage.io.weights import WeightFiles, write_keras, write_weights
from nnlo.tensors.attributes import read_attributes
from nnlo.tensors.module_state import (
    keep_state,
    list_tensors,
    write_changed_tensors,
    write_encoded_extra,
    write_tensors,
)
from nnlo.tensors.named import are_identical
from nnlo.tensors.pt_files import choose_readable
from nnlo.training.callbacks import Logs, OutputCallback
from nnlo.training.metric_monitor import check_mode, make_monitor
from nnlo.training.score_rules import BestWeights, ScoreKeeper, ScoreRule

_FLAG = "--save-best"


class SaveBest(OutputCallback, ScoreKeeper):
    """Writes `<model>_<trial>_best.safetensors` and `.pt` whenever a monitored metric reaches a new best value.

    A Keras model is also written as `.keras`.
    The files hold the weights with which the value was measured (for a training metric, the weights at the end of the
    epoch) and are replaced atomically. `best` is the best value so far, and `epoch` the epoch in which it was reached,
    with a fraction within epochs; both are NaN before the first value.

    Args:
        monitor: A loss or metric of the history, for example val_loss, which is compared at every validation, or loss,
            which is compared at the ends of epochs.
        mode: "min" or "max"; None if the metric's name determines it.
    """

    #: Set if the training has failed, although it has written final weights.
    has_failed = False

    def __init__(self, monitor: str = "val_loss", mode: str | None = None) -> None:
        check_mode(mode, _FLAG)
        self._metric = monitor
        # By metric, a copy of the model's state at the moment at which a custom loop has logged it.
        self.scored_weights: Mapping[str, Any] = {}
        self._mode = mode
        self.best = math.nan
        self.epoch = math.nan
        self._is_rescored = False
        self._has_value = False
        self._has_finite_value = False
        self._interrupted: list[str] = []  # the prefixes of the files of earlier jobs, which this job replaces

    def get_monitor_and_mode(self) -> tuple[str, str | None]:
        """The arguments `monitor` and `mode`."""
        return self._metric, self._mode

    def check(self, measured: Collection[str]) -> None:
        self._monitor = make_monitor(self._metric, self._mode, measured, _FLAG)
        self.weights = WeightFiles(self.reserve_output("best.safetensors"), self.reserve_output("best.pt"))
        self.reserve_output("best.keras")

    @property
    def _paths(self) -> tuple[Path, ...]:
        return (*self.weights, self.weights.keras)

    def on_train_begin(self, logs: Logs) -> None:
        self.best = math.nan
        self.epoch = math.nan
        if not self.manager.restored:
            self._interrupted = []
            self.manager.files.set_aside(self._paths)

    def state_dict(self) -> dict[str, Any]:
        """The optional key "unnamed" has the prefixes of the training's files that are named by a time stamp."""
        files = [str(path.absolute()) for path in self._paths]
        unnamed = [*self._interrupted, self.manager.files.prefix] if self.manager.files.is_unnamed else []
        return {"best": self.best, "epoch": self.epoch, "files": files, "unnamed": unnamed}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the best value with its files, which are copied if this run's have other names.

        If the files are gone, the best value is forgotten with a warning, so that the run still ends with best files.
        """
        self.best = state["best"]
        self.epoch = state["epoch"]
        for path, saved_path in zip(self._paths, state.get("files", ()), strict=False):
            self._take_over(Path(saved_path), path)
        if not (math.isnan(self.best) or all(path.exists() for path in self.weights)):
            pairs = zip(self.weights, state.get("files") or self._paths, strict=False)
            names = " and ".join(Path(saved_path).name for path, saved_path in pairs if not path.exists())
            LOG.warning(
                "%s: the best weights so far (%s %.6g, in epoch %.4g) are gone, so only later epochs count: to keep "
                "them, bring %s along with the checkpoints, into the folder %s",
                _FLAG, self._monitor.name, self.best, self.epoch, names, self.manager.files.folder.absolute(),
            )  # fmt: skip
            self.best = math.nan
            self.epoch = math.nan

        files = self.manager.files
        if not files.is_unnamed:
            return
        checkpoints = self.manager.job.config.checkpoints
        if checkpoints.source == checkpoints.checkpoint:
            prefixes = (str(files.folder.absolute() / Path(prefix).name) for prefix in state.get("unnamed", ()))
            self._interrupted = [prefix for prefix in prefixes if not _has_final_weights(prefix)]

    def _take_over(self, saved_path: Path, path: Path) -> None:
        """Copy a best file of the saved run to `path`. The run may have moved, so the output folder comes first."""
        places = (path.with_name(saved_path.name), saved_path)
        source = next((place for place in places if place.exists()), None)
        if source is None or path.exists():
            return
        if math.isnan(self.best) and self.manager.files.is_start(source):
            return
        with atomic_write(path) as scratch:
            shutil.copyfile(source, scratch)

    def describe_rule(self) -> ScoreRule:
        return ScoreRule.of(type(self).__name__, self._monitor.name, self._monitor.mode, self._paths)

    def find_best_weights(self) -> BestWeights | None:
        if math.isnan(self.best) or not self._monitor.is_validation_metric:
            return None
        return BestWeights(self._monitor, self.best, self.epoch, self._load, self._set_score, may_be_newer=True)

    def _load(self, model: nn.Module) -> None:
        path = choose_readable(self.weights.pt)
        state = read_weights_file(path)
        if state.keys() <= list_tensors(model).keys() and not read_attributes(model, for_file=True):
            write_changed_tensors(model, state)
        else:  # the model has extra state, or a `state_dict` of its own
            load_weights(model, path)

    def _set_score(self, score: float) -> None:
        self.best = score
        self._is_rescored = True

    def on_test_end(self, logs: Logs) -> None:
        if self._monitor.is_validation_metric:
            self._save_if_best(logs)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if not self._monitor.is_validation_metric:
            self._save_if_best(logs)

    def on_train_end(self, logs: Logs) -> None:
        if math.isfinite(self.epoch):
            LOG.info("best %s %.6g, in epoch %.4g", self._monitor.name, self.best, self.epoch)
            # Until the training is complete, a checkpoint may need the best weights of interrupted jobs.
            if _has_final_weights(self.manager.files.prefix) and not self.has_failed:
                for prefix in self._interrupted:
                    for path in self._paths:
                        remove_if_possible(Path(f"{prefix}_best{path.suffix}"))
        elif self._has_value and not self._has_finite_value:
            LOG.warning("%s: %s was never a finite number, so no weights were saved", _FLAG, self._monitor.name)

    def _save_if_best(self, logs: Logs) -> None:
        value = logs[self._monitor.name]
        self._has_value = True
        self._has_finite_value = self._has_finite_value or math.isfinite(value)
        if self._monitor.is_better(value, self.best):
            with self.manager.span_trace.span("saving"), self._use_scored_weights():
                self._save(value, logs["epoch"])
        elif self._is_rescored and value == self.best:  # the files were newer than the checkpoint
            self.epoch = logs["epoch"]
            self._is_rescored = False

    @contextmanager
    def _use_scored_weights(self) -> Iterator[None]:
        """A context in which the model is as a custom loop has validated it, since the loop may have trained on."""
        scored = self.scored_weights.get(self._metric)
        if scored is None:
            yield
            return
        model = self.manager.model
        own, tensors = list_tensors(model), scored["tensors"]
        changed = {name: tensors[name] for name in own.keys() & tensors if not are_identical(own[name], tensors[name])}
        with keep_state(model, changed):
            write_encoded_extra(model, scored["extra"])
            write_tensors(model, changed)
            yield

    def _save(self, value: float, epoch: float) -> None:
        """Write the weights. If that fails, as on a full disk, training goes on, and the best value stays as it was."""
        try:
            write_weights(self.weights, self.manager.model)
            has_keras = write_keras(self.weights.keras, self.manager.model)
            if not (has_keras or self.manager.files.is_start(self.weights.keras)):
                remove_if_possible(self.weights.keras)  # it would have other weights than the new files
        except DataError as error:
            LOG.error("%s; training goes on, without the best weights so far", error)
        else:
            self.manager.files.remove_earlier(self._paths)
            self.best = value
            self.epoch = epoch


def _has_final_weights(prefix: str) -> bool:
    return Path(f"{prefix}_weights.pt").exists()
