"""The options for callbacks: ready-made ones, and a user's own by name."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.adapter import is_keras_class
from nnlo.errors import OptionsError
from nnlo.model.user_code import load_object, user_code
from nnlo.options import Options, option
from nnlo.reporting.loggers import CSVLogger, JSONLinesLogger, LearningRateMonitor, TensorBoard
from nnlo.training.callbacks import Callback
from nnlo.training.save_best import SaveBest
from nnlo.training.snapshots import SnapshotKeeper


@dataclass(frozen=True, kw_only=True)
class CallbackArguments(Options):
    """Callbacks"""

    csv: bool = option(False, help="write metrics to a CSV file during the run, one row per epoch")
    jsonl: bool = option(
        False, help="write metrics to a JSON lines file during the run, one line per epoch and per validation"
    )
    tensorboard: Path | None = option(
        None,
        help="write learning curves for TensorBoard to a subfolder of this folder, named after the run",
        metavar="DIR",
    )
    save_best: tuple[str, ...] = option(
        (),
        help="save the weights with the best value of this metric, for example val_loss or val_acc,max",
        metavar="METRIC[,min|max]",
    )
    snapshots_per_epoch: int | None = option(
        None, help="keep the weights N times in each epoch, for nnlo landscape --snapshots", metavar="N", at_least=1
    )
    log_lr: bool = option(False, help="log every change of the learning rate")
    callback: tuple[str, ...] = option(
        (), help="callbacks of your own, as module:Class or file.py:Class", metavar="MODULE:CLASS,..."
    )

    def check(self) -> None:
        if len(self.save_best) > 2:
            raise OptionsError(f"--save-best takes METRIC, METRIC,min or METRIC,max, not {','.join(self.save_best)!r}")

    def recorded(self) -> dict[str, Any]:
        return {name: value for name, value in super().recorded().items() if value or name != "snapshots_per_epoch"}

    def build(self) -> list[Callback]:
        """The callbacks that are asked for. Raises OptionsError."""
        switches = [(CSVLogger, self.csv), (JSONLinesLogger, self.jsonl), (LearningRateMonitor, self.log_lr)]
        callbacks: list[Callback] = [kind() for kind, is_on in switches if is_on]
        callbacks += [TensorBoard(self.tensorboard)] if self.tensorboard else []
        callbacks += [SaveBest(*self.save_best)] if self.save_best else []
        callbacks += [SnapshotKeeper(self.snapshots_per_epoch)] if self.snapshots_per_epoch else []
        return callbacks + [load_callback(spec) for spec in self.callback]


def load_callback(spec: str) -> Callback:
    """An instance of the class that 'package.module:Class' or 'file.py:Class' names. Raises OptionsError."""
    flag = f"--callback {spec}"
    kind = load_object(spec, flag, "Class", fits=lambda value: isinstance(value, type))
    if not (issubclass(kind, Callback) or is_keras_class(kind, "Callback")):
        raise OptionsError(f"{flag}: {kind.__name__} is not a callback: make it a subclass of nnlo.Callback")
    with user_code(flag):
        callback: Callback = kind()
    return callback
