"""Runs in MLflow and in Weights & Biases, behind one interface. Only the sender's process imports these libraries."""

from __future__ import annotations

import os
import pickle
import shutil
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlparse

from nnlo.reporting.tracking.points import Point, choose_name, collides_as_path

#: The longest value of a parameter or a tag that every MLflow server takes.
_MAX_TEXT = 500
#: Begins the tags that mark nnlo's curves in a script's MLflow run. Their values say what the steps count.
_AXIS_TAG = "nnlo.axis."


class RunDescription(NamedTuple):
    """What opens a run.

    Attributes:
        params: The options, by flat names.
        axis: What its steps count.
        time: When it began.
        role: "training", "search" or "trial".
        borrowed: Identifies a run that the user's script has opened, and will end; None if there is none.
    """

    name: str
    params: dict[str, Any]
    axis: str
    time: float
    role: str
    borrowed: str | None


class TrackedRun(ABC):
    """An open run. A subclass is created with its description, its id if it exists already, and the run of its search.

    Attributes:
        id: What finds the run again.
        location: Where a user finds it.
    """

    id: str
    location: str

    @staticmethod
    def may_store_names_as_paths() -> bool:
        """Whether the tracker may make a file of each name, with a folder for each slash."""
        return False

    @abstractmethod
    def begin(self, params: Mapping[str, Any]) -> None:
        """Record the options, and that the run is running."""

    def read_last_steps(self) -> dict[str, int] | None:
        """The last step of each metric that the run has; None if the tracker cannot tell."""
        return None

    def read_offset(self) -> int:
        """The step at which a new job begins: the last step of nnlo's earlier jobs in this run."""
        return 0

    @abstractmethod
    def log(self, points: Sequence[Point]) -> None:
        """Add to the curves."""

    @abstractmethod
    def upload(self, path: str) -> None:
        """Add a file."""

    @abstractmethod
    def end(self, state: str, notes: Mapping[str, Any], time: float) -> None:
        """End the run as done, stopped, pruned, resting, preempted, killed or failed; `notes` say more."""


class MlflowRun(TrackedRun):
    """A run in MLflow. A trial is a child of its search."""

    _STATUS: Mapping[str, str] = {"done": "FINISHED", "stopped": "FINISHED", "resting": "SCHEDULED", "failed": "FAILED"}

    def __init__(self, description: RunDescription, run_id: str | None, search: TrackedRun | None) -> None:
        import mlflow

        os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")  # the sender reports a failure, and tries again
        self._client = mlflow.MlflowClient()
        self._axis = description.axis
        given = None if search else os.environ.get("MLFLOW_RUN_ID")
        self._run = self._find(description.borrowed or given or run_id) or self._create(description, search)
        self.id = self._run.info.run_id
        self.location = f"run {self.id} in experiment {self._run.info.experiment_id}"

    @staticmethod
    def may_store_names_as_paths() -> bool:
        """The file store does, and a server does not tell which store it has."""
        import mlflow

        return urlparse(mlflow.get_tracking_uri()).scheme in ("", "file", "http", "https")

    def _find(self, run_id: str | None) -> Any:
        """The run; None if the store does not have it, or it has been deleted."""
        from mlflow.exceptions import MlflowException

        if run_id is None:
            return None
        try:
            run = self._client.get_run(run_id)
        except MlflowException as error:
            if error.error_code == "RESOURCE_DOES_NOT_EXIST":
                return None
            raise
        return run if run.info.lifecycle_stage == "active" else None

    def _create(self, description: RunDescription, search: TrackedRun | None) -> Any:
        from mlflow.tracking.context.registry import resolve_tags
        from mlflow.tracking.fluent import _get_experiment_id

        tags = {}
        if isinstance(search, MlflowRun):
            tags["mlflow.parentRunId"] = search.id
            experiment = search._run.info.experiment_id
        else:
            # `set_experiment` hands on its choice as this id, which MLflow refuses beside another name.
            experiment = os.environ.get("MLFLOW_EXPERIMENT_ID") or _get_experiment_id()
        return self._client.create_run(experiment, round(1000 * description.time), resolve_tags(tags), description.name)

    def read_last_steps(self) -> dict[str, int]:
        curves = {name: self._client.get_metric_history(self.id, name) for name in self._run.data.metrics}
        return {name: max(metric.step for metric in curve) for name, curve in curves.items()}

    def read_offset(self) -> int:
        return max(self.read_last_steps().values(), default=0)

    def begin(self, params: Mapping[str, Any]) -> None:
        self._set_params(params)
        self._set_tags({"state": "running"})
        if self._run.info.status != "RUNNING":
            if "reason" in self._run.data.tags:  # why the job before has ended
                self._client.delete_tag(self.id, "reason")
            self._client.update_run(self.id, status="RUNNING")

    def _set_params(self, params: Mapping[str, Any]) -> None:
        """MLflow cannot change a parameter, so the new value of a later job is a tag."""
        from mlflow.entities import Param

        new = []
        changed = {}
        for name, value in params.items():
            text = str(value)[:_MAX_TEXT]
            if name not in self._run.data.params:
                new.append(Param(name, text))
            elif self._run.data.params[name] != text or f"changed.{name}" in self._run.data.tags:
                changed[f"changed.{name}"] = text
        self._client.log_batch(self.id, params=new, synchronous=True)
        self._set_tags(changed)

    def _set_tags(self, values: Mapping[str, Any]) -> None:
        from mlflow.entities import RunTag

        tags = [RunTag(name, str(value)[:_MAX_TEXT]) for name, value in values.items()]
        self._client.log_batch(self.id, tags=tags, synchronous=True)

    def log(self, points: Sequence[Point]) -> None:
        from mlflow.entities import Metric

        metrics = []
        for step, time, values in points:
            metrics += [Metric(name, value, round(1000 * time), step) for name, value in values.items()]
        self._client.log_batch(self.id, metrics=metrics, synchronous=True)

    def upload(self, path: str) -> None:
        self._client.log_artifact(self.id, path)

    def end(self, state: str, notes: Mapping[str, Any], time: float) -> None:
        self._set_tags({**notes, "state": state})
        self._client.set_terminated(self.id, self._STATUS.get(state, "KILLED"), round(1000 * time))


class BorrowedMlflowRun(MlflowRun):
    """An MLflow run of the user's script, whose status, parameters, tags and metrics stay as the script sets them."""

    def _create(self, description: RunDescription, search: TrackedRun | None) -> Any:
        raise LookupError(f"the store has no run {description.borrowed}: check MLFLOW_TRACKING_URI")

    def read_last_steps(self) -> dict[str, int]:
        steps = super().read_last_steps()
        own = [name for name in steps if self._run.data.tags.get(_AXIS_TAG + name) == self._axis]
        return {name.removeprefix("nnlo/"): steps[name] for name in own}

    def begin(self, params: Mapping[str, Any]) -> None:
        self._set_params(_mark_as_own(params))
        self._set_tags(_mark_as_own({"state": "running", "reason": ""}))

    def log(self, points: Sequence[Point]) -> None:
        data = self._client.get_run(self.id).data
        taken = {name for name in data.metrics if _AXIS_TAG + name not in data.tags}
        if self.may_store_names_as_paths():
            new = {name for point in points for name in point.metrics if _AXIS_TAG + name not in data.tags}
            taken = {name for name in new if collides_as_path(name, taken)}
        renamed = []
        for step, time, metrics in points:
            renamed.append(Point(step, time, {choose_name(name, taken): value for name, value in metrics.items()}))
        tags = {_AXIS_TAG + name for point in renamed for name in point.metrics}
        self._set_tags(dict.fromkeys(tags - data.tags.keys(), self._axis))
        super().log(renamed)

    def end(self, state: str, notes: Mapping[str, Any], time: float) -> None:
        self._set_tags(_mark_as_own({**notes, "state": state}))


class WandbRun(TrackedRun):
    """A run in Weights & Biases. A search and its trials form a group.

    W&B drops values whose step is lower than an earlier one, as those of a validation may be. So the step is a metric.
    """

    def __init__(self, description: RunDescription, run_id: str | None, search: TrackedRun | None) -> None:
        self._axis = description.axis
        self._defined = {self._axis}
        self._run = self._open(description, run_id, search)
        self.id = self._run.id
        self.group: str = self._run.group or self._run.name or self.id
        self.location = os.path.dirname(self._run.dir) if self._run.offline else self._run.url

    def _open(self, description: RunDescription, run_id: str | None, search: TrackedRun | None) -> Any:
        import wandb

        variables = os.environ if search is None else {}  # they describe the job's own run, and not its trials
        resume = variables.get("WANDB_RESUME", "allow")
        if "WANDB_RUN_ID" in variables:
            run_id = variables["WANDB_RUN_ID"]
        elif run_id is not None and resume == "allow":
            with suppress(wandb.errors.UsageError):  # the run has been deleted, and W&B refuses its id for a new run
                return self._init(description, run_id, search, "must")
            run_id = None
        return self._init(description, run_id or os.urandom(8).hex(), search, resume)

    @staticmethod
    def _init(description: RunDescription, run_id: str, search: TrackedRun | None, resume: Any) -> Any:
        import wandb

        name = os.environ.get("WANDB_NAME", description.name)
        group = os.environ.get("WANDB_RUN_GROUP")
        if isinstance(search, WandbRun):
            name = description.name
            group = search.group
        if description.role == "search":
            group = group or f"{name}-{run_id[:8]}"
        defaults: dict[str, Any] = {"console": "off", "program": sys.argv[0]}
        if search is not None:
            defaults["x_disable_stats"] = True
        settings = {key: value for key, value in defaults.items() if f"WANDB_{key.upper()}" not in os.environ}
        return wandb.init(
            id=run_id,
            name=name,
            group=group,
            job_type=os.environ.get("WANDB_JOB_TYPE", description.role),
            resume=resume,
            reinit="create_new",
            settings=wandb.Settings(**settings),
        )

    def begin(self, params: Mapping[str, Any]) -> None:
        self._run.config.update(params, allow_val_change=True)
        self._run.summary.update({"state": "running", "reason": None})

    def log(self, points: Sequence[Point]) -> None:
        for step, _, metrics in points:
            for name in metrics.keys() - self._defined:
                self._run.define_metric(name, step_metric=self._axis)
                self._defined.add(name)
            self._run.log({**metrics, self._axis: step})

    def upload(self, path: str) -> None:
        """W&B only links to a file outside the run's folder, and may read it after a later job has replaced it."""
        if self._run.disabled:
            return
        copy = Path(self._run.dir, os.path.basename(path))
        copy.unlink(missing_ok=True)  # it may be a link that the script has saved
        shutil.copy(path, copy)
        self._run.save(copy, base_path=copy.parent, policy="now", glob=False)

    def end(self, state: str, notes: Mapping[str, Any], time: float) -> None:
        self._run.summary.update({**notes, "state": state})
        if state == "preempted":
            self._run.mark_preempting()
        self._run.finish(exit_code=int(state in ("failed", "killed", "preempted")))


class BorrowedWandbRun(WandbRun):
    """A W&B run of the user's script. Its summary shows the latest values; `HeldCurves` adds the curves."""

    def _open(self, description: RunDescription, run_id: str | None, search: TrackedRun | None) -> Any:
        assert description.borrowed is not None
        return pickle.loads(bytes.fromhex(description.borrowed))  # as W&B shares a run between processes

    def begin(self, params: Mapping[str, Any]) -> None:
        self._run.config.update(_mark_as_own(params), allow_val_change=True)
        self._run.summary.update(_mark_as_own({"state": "running", "reason": None}))

    def log(self, points: Sequence[Point]) -> None:
        latest = {name: value for point in points for name, value in point.metrics.items()}
        self._run.summary.update(_mark_as_own(latest))

    def end(self, state: str, notes: Mapping[str, Any], time: float) -> None:
        self._run.summary.update(_mark_as_own({**notes, "state": state}))
        if state == "killed":  # the error keeps the outbox
            raise ProcessLookupError("the script has died before its run got the curves")


def _mark_as_own(values: Mapping[str, Any]) -> dict[str, Any]:
    """The values by names that a script does not use, neither now nor later."""
    return {f"nnlo.{name}": value for name, value in values.items()}


TRACKERS: dict[str, type[MlflowRun | WandbRun]] = {"mlflow": MlflowRun, "wandb": WandbRun}
BORROWED_RUNS: dict[str, type[MlflowRun | WandbRun]] = {"mlflow": BorrowedMlflowRun, "wandb": BorrowedWandbRun}
