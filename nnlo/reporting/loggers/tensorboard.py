"""Logs curves for TensorBoard."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from nnlo.reporting.loggers.lines import LogFile
from nnlo.reporting.tracking.guard import TrackerGuard
from nnlo.storage.io.files import file_stem
from nnlo.training.callbacks import Logs, OutputCallback
from nnlo.training.config.monitoring import require_tracker
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import split_metrics


class TensorBoard(OutputCallback):
    """Writes scalars for TensorBoard to a folder for the run, `<log_dir>/<model>_<trial>`.

    `tensorboard --logdir LOG_DIR` then compares runs. The scalars are loss/train, loss/val, acc/train and so on, lr,
    samples_per_second, bytes/up and /down and, if updates can be stale, staleness/mean and /max; the validation
    scalars are also written within epochs. `--log-every` adds loss/steps, lr/steps and so on, and `--model-accuracy`
    loss/training_set. Steps are counted in samples, so that runs with different batch sizes and numbers of workers can
    be compared. Needs the package tensorboard.
    """

    retells = True

    def __init__(self, log_dir: str | os.PathLike[str] = "runs") -> None:
        self.log_dir = Path(log_dir)
        self.path = Path(log_dir)
        self._log: LogFile | None = None

    def check(self, measured: Collection[str]) -> None:
        require_tracker("tensorboard", "--tensorboard")
        files = self.manager.files
        self.path = self.log_dir / (files.stem if files else file_stem(self.manager.job.builder.name, None))
        self.reserve_path(self.path, f"--tensorboard {self.log_dir}", "give another --trial-name")

    def on_train_begin(self, logs: Logs) -> None:
        self._guard = TrackerGuard("--tensorboard")
        with self._guard:
            for old in self.path.glob("events.out.tfevents.*"):
                os.truncate(old, 0)  # an open TensorBoard would never leave a deleted file for the next one
        self._log = LogFile(self.path / f"events.out.tfevents.{time.time():.6f}.{socket.gethostname()}.{os.getpid()}")
        self._training_set_samples = -1
        self._add_event(file_version="brain.Event:2")
        for _ in range(2):  # TensorBoard drops the points that it has read at each start but the first that it sees
            self._add_event(step=0, session_log={"status": "START"})

    def on_steps_logged(self, logs: Logs) -> None:
        values = split_metrics(logs)[0] | {"lr": logs["lr"]}
        self._add({f"{name}/steps": value for name, value in values.items()}, logs["samples"])

    def on_test_end(self, logs: Logs) -> None:
        _, val_metrics = split_metrics(logs)
        self._add({f"{name.removeprefix('val_')}/val": value for name, value in val_metrics.items()}, logs["samples"])
        self._add_training_set(logs)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        train_metrics, _ = split_metrics(logs)
        scalars = {f"{name}/train": value for name, value in train_metrics.items()}
        scalars |= {"samples_per_second": logs["samples_per_second"]}
        if JobPlan.of(self.manager.job).has_staleness:
            scalars |= {f"staleness/{name}": logs["staleness"][name] for name in ("mean", "max")}
        scalars |= {f"bytes/{direction}": logs[f"bytes_{direction}"] for direction in ("up", "down")}
        scalars |= {} if logs["lr"] is None else {"lr": logs["lr"]}
        self._add(scalars, logs["samples"])
        self._add_training_set(logs)

    def _add_training_set(self, logs: Logs) -> None:
        """The results on the training set, once if both an epoch and its validation have them."""
        if "training_set" in logs and logs["samples"] != self._training_set_samples:
            self._training_set_samples = logs["samples"]
            self._add({f"{name}/training_set": value for name, value in logs["training_set"].items()}, logs["samples"])

    def _add(self, scalars: Mapping[str, float], step: int) -> None:
        values = [{"tag": tag, "simple_value": value} for tag, value in scalars.items()]
        self._add_event(step=step, summary={"value": values})

    def _add_event(self, **content: Any) -> None:
        with self._guard:
            from tensorboard.compat.proto.event_pb2 import Event
            from tensorboard.summary.writer.record_writer import RecordWriter

            RecordWriter(self._log).write(Event(wall_time=time.time(), **content).SerializeToString())

    def close(self) -> None:
        if self._log is not None:
            with self._guard:
                self._log.close()
            self._log = None
