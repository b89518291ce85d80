"""Records one training in the trackers of `--track`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from nnlo.reporting.files import OutputFiles
from nnlo.reporting.tracking.client import TrackerClient
from nnlo.reporting.tracking.sender import MAIN
from nnlo.reporting.traits import shown_arguments
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.history import History
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import split_metrics


class TrackingCallback(Callback):
    """Records the options and curves of a training by samples and, when it is closed, its outcome and files.

    A run belongs to its folder of checkpoints: a job that starts from another folder is a new run.
    `rate` is the learning rate before any schedule; NaN if there is none.
    """

    retells = True
    may_stop = False

    def __init__(
        self, job: JobPlan, history: History, provenance: Mapping[str, Any], files: OutputFiles | None, rate: float
    ) -> None:
        self._history = history
        self._files = files
        self._has_staleness = job.has_staleness
        source = job.config.checkpoints.source
        folder = job.config.checkpoints.checkpoint
        resumes = bool(folder and source and source.resolve().is_relative_to(folder.resolve()))
        self._client = TrackerClient(job.config.tracking.track, folder, resumes)
        name = "_".join(filter(None, (history["model"], job.config.output.trial_name)))
        facts = {key: history[key] for key in ("nnlo", "ranks", "parameters", "train_samples", "val_samples")}
        facts |= {key: provenance[key] for key in ("model", "loss")}  # for a user's objects, the options have defaults
        if not math.isnan(rate):  # the options lack the rate of a user's optimizer
            facts["optimizer"] = {"lr": rate, **(history["arguments"].get("optimizer") or {})}
        self._client.open(MAIN, name, "training", "samples", {**shown_arguments(history), **facts})

    def on_steps_logged(self, logs: Logs) -> None:
        values = {**split_metrics(logs)[0], **_pick(logs, "lr", "epoch", "updates")}
        self._client.log(MAIN, logs["samples"], _prefix("steps/", values))

    def on_test_end(self, logs: Logs) -> None:
        values = split_metrics(logs)[1] | _prefix("training_set/", logs.get("training_set", {}))
        self._client.log(MAIN, logs["samples"], values)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        values = split_metrics(logs)[0] | _prefix("training_set/", logs.get("training_set", {}))
        values |= _pick(logs, "epoch", "lr", "samples_per_second")
        if self._has_staleness:
            values["staleness"] = logs["staleness"]["mean"]
        self._client.log(MAIN, logs["samples"], values)

    def close(self) -> None:
        state, _, error = self._history.get("outcome", "failed").partition(": ")
        paths: list[Path] = self._files.existing_paths if self._files else []
        self._client.end(MAIN, state, {"reason": error or self._history.get("stop_reason")}, paths)
        self._client.close()


def _pick(logs: Logs, *names: str) -> dict[str, float]:
    return {name: logs[name] for name in names if logs[name] is not None}


def _prefix(prefix: str, values: Mapping[str, Any]) -> dict[str, float]:
    return {prefix + name: value for name, value in values.items()}
