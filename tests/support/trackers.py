"""Keeps MLflow and Weights & Biases on this machine, and reads back what they have recorded."""

from __future__ import annotations

import json
import os
import socket
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

OFFLINE = {
    "DO_NOT_TRACK": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    # These collectors may ask a cloud's metadata service.
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_STATS": "true",
}
_CLOSED_PORT = socket.socket()


def keep_trackers_offline() -> None:
    """Also forgets the servers and the runs of whoever runs the tests."""
    for name in [name for name in os.environ if name.startswith(("MLFLOW_", "WANDB_"))]:
        del os.environ[name]
    os.environ.update(OFFLINE)
    _CLOSED_PORT.bind(("127.0.0.1", 0))
    for name in ("WANDB_BASE_URL", "WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL"):
        os.environ[name] = f"http://127.0.0.1:{_CLOSED_PORT.getsockname()[1]}"


@dataclass
class Recorded:
    """A run in either tracker: `curves` has (step, value) pairs, `parent` is the parent's id or the group."""

    id: str
    name: str = ""
    parent: str | None = None
    status: Any = None
    params: dict[str, Any] = field(default_factory=dict)
    notes: dict[str, Any] = field(default_factory=dict)
    curves: dict[str, list[tuple[int, float]]] = field(default_factory=lambda: defaultdict(list))
    files: set[str] = field(default_factory=set)


def read_mlflow(uri: str, experiment: str = "Default") -> list[Recorded]:
    from mlflow import MlflowClient

    client = MlflowClient(uri)
    runs = []
    for run in client.search_runs([client.get_experiment_by_name(experiment).experiment_id]):
        info, data = run.info, run.data
        parent = data.tags.get("mlflow.parentRunId")
        recorded = Recorded(info.run_id, info.run_name, parent, info.status, data.params, data.tags)
        for name in data.metrics:
            points = client.get_metric_history(info.run_id, name)
            recorded.curves[name] = sorted((point.step, point.value) for point in points)
        recorded.files = {file.path for file in client.list_artifacts(info.run_id)}
        runs.append(recorded)
    return sorted(runs, key=lambda run: run.name)


def read_wandb(folder: Path) -> list[Recorded]:
    """The offline runs below `folder`; the parts with one id are joined, as `wandb sync` does."""
    runs: dict[str, Recorded] = {}
    for path in sorted(folder.glob("wandb/offline-run-*/run-*.wandb"), key=lambda path: path.stat().st_mtime_ns):
        run_id = path.stem.removeprefix("run-")
        run = runs.setdefault(run_id, Recorded(run_id))
        axes = {}
        for record in _read_records(path):
            kind = record.WhichOneof("record_type")
            if kind == "run":
                run.name, run.parent = record.run.display_name, record.run.run_group or None
                run.params |= _decode(record.run.config.update)
            elif kind == "config":
                run.params |= _decode(record.config.update)
            elif kind == "summary":
                run.notes |= _decode(record.summary.update)
            elif kind == "metric":
                axes[record.metric.name] = record.metric.step_metric
            elif kind == "history":
                row = _decode(record.history.item)
                for name, value in row.items():
                    if axes.get(name) or not name.startswith("_"):
                        run.curves[name].append((row.get(axes.get(name), row["_step"]), value))
            elif kind == "files":
                run.files |= {file.path for file in record.files.files}
            elif kind == "exit":
                run.status = record.exit.exit_code
    return sorted(runs.values(), key=lambda run: run.name)


def _decode(items: Any) -> dict[str, Any]:
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def _read_records(path: Path) -> list[Any]:
    """The file is a log in LevelDB's format: blocks of 32 KiB, with records that may be cut into fragments."""
    from wandb.proto.wandb_internal_pb2 import Record

    data = path.read_bytes()
    block, header = 32768, 7
    records = []
    pending = b""
    at = header
    while at + header <= len(data):
        if block - at % block < header:
            at += block - at % block
            continue
        end = at + header + int.from_bytes(data[at + 4 : at + 6], "little")
        pending += data[at + header : end]
        if data[at + 6] in (1, 4):  # a whole record, or the last fragment
            records.append(Record.FromString(pending))
            pending = b""
        at = end
    return records
