"""The lists of a report: options, data, machine and versions, seeds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from nnlo.algos import MODES
from nnlo.optim import Schedule
from nnlo.options import fields_of, flag_of
from nnlo.reporting.plots.series import History, read_number
from nnlo.reporting.traits import shown_arguments
from nnlo.text.formatting import DASH, format_duration, format_occurrences, format_size
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import (
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    OutputArguments,
    ScheduleArguments,
    TrainingArguments,
)
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.monitoring import MonitoringArguments, TrackingArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import WeightsArguments
from nnlo.training.replay import ReplayArguments

#: The options of a training, except those of its mode and those of callbacks, which are off by default.
_SECTIONS = (
    ModelArguments,
    WeightsArguments,
    DataArguments,
    DataLoadingArguments,
    TrainingArguments,
    OptimizerArguments,
    ScheduleArguments,
    RanksArguments,
    DeviceArguments,
    FaultToleranceArguments,
    CheckpointArguments,
    ReplayArguments,
    OutputArguments,
    MonitoringArguments,
    TrackingArguments,
)

#: The entries of a history that the report shows elsewhere.
_SHOWN_ELSEWHERE = (
    "model",
    "model_class",
    "trial",
    "outcome",
    "stop_reason",
    "started",
    "arguments",
    "seeds",
    "epochs",
    "validations",
    "steps",
    "workers",
    "warnings",
    "lost",
    "restored",
    "monitor",
    "metric_aliases",
    "nnlo",
    "versions",
    "hosts",
    "peak_memory_bytes",
    "time_spent",
)

_LABELS = {
    "seconds": "time in all",
    "train_data": "training data",
    "val_data": "validation data",
    "train_samples": "training samples",
    "val_samples": "validation samples",
}


Pairs = list[tuple[str, str]]


def option_lists(history: History) -> tuple[Pairs, Pairs]:
    """The options that have a value, by flag: first those that differ from their defaults, then the others."""
    recorded = shown_arguments(history)
    default_values = default_options(recorded.get("mode"))
    pairs = [
        (default_values.get(name, False) == value, (flag_of(str(name)), _format_value(value, name)))
        for name, value in recorded.items()
        if value not in (None, {}, [], "") and name != "metric_modes"
    ]
    return [pair for same, pair in pairs if not same], [pair for same, pair in pairs if same]


def default_options(mode: str | None) -> dict[str, Any]:
    """The default options of a training in this mode, in the form in which its history records them."""
    registered = MODES[mode] if mode is not None and mode in MODES else None
    of_mode = [registered.options] if registered else []
    records = [
        *(section().recorded() for section in (*_SECTIONS, *of_mode)),
        {field.name: field.default for field in fields_of(RanksArguments)},  # some are recorded only if they are given
        {"schedule": Schedule.of().recorded()},
        registered.defaults if registered else {},
    ]
    return {name: value for record in records for name, value in record.items()}


def seed_list(history: History) -> Pairs:
    """The seeds of the run, by what they were used for."""
    recorded = history.get("seeds") or {}
    ranks = recorded.get("ranks") or {}
    rest = [(str(name), str(seed)) for name, seed in recorded.items() if name != "ranks"]
    return [*rest, *((f"rank {rank}", str(seed)) for rank, seed in ranks.items())]


def environment_list(history: History) -> Pairs:
    """Data, machine and versions, and every other entry of the history that is not shown elsewhere."""
    if processes := history.get("processes"):  # rank 0 has no process of its own
        by_process = {key: history[key][-processes:] for key in ("hosts", "threads", "devices") if key in history}
        history = {**history, **by_process, "ranks": None}
    hosts = history.get("hosts") or ()
    versions = history.get("versions") or {}
    rest = [(str(key), value) for key, value in history.items() if key not in _SHOWN_ELSEWHERE]
    return [
        *([("hosts", format_occurrences(hosts))] if hosts else []),
        *(
            (_LABELS.get(key, key.replace("_", " ")), _format_value(value, key))
            for key, value in rest
            if value not in (None, {}, [])
        ),
        ("peak memory, rank 0", format_size(read_number(history, "peak_memory_bytes", "0"))),
        ("nnlo", str(history.get("nnlo", DASH))),
        *((str(name), str(version)) for name, version in versions.items()),
    ]


def _format_value(value: Any, key: str = "") -> str:
    """A value as text: numbers with separators and units, lists and dictionaries without brackets."""
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, Mapping):
        return ", ".join(f"{name} {_format_value(item)}".removeprefix("name ") for name, item in value.items())
    if isinstance(value, list):
        return format_occurrences(_format_value(item) for item in value)
    if key == "seconds":
        return format_duration(value)
    if isinstance(value, float):
        return f"{value:.10g}"
    return f"{value:,}" if isinstance(value, int) and key != "seed" else str(value)
