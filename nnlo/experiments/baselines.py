"""The baselines that `solo` adds to an experiment: each worker alone on its own samples, and one process on all."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.errors import OptionsError
from nnlo.experiments.runs import GRAPH_CHOICES, RunFactory, RunSpec, format_value
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.training.config.core import DataArguments, ModelArguments, option_names
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import WeightsArguments

#: A baseline is comparable with runs that agree in these options, whatever their optimizer.
CONDITIONS = {"seed", "workers"}.union(
    *map(option_names, (ModelArguments, WeightsArguments, DataArguments, DataLoadingArguments))
)
ALONE = "each alone"
ISOLATED_WORKERS = {"mode": "dsgd", "graph": "none"}
#: With one worker, this exchanges nothing.
SINGLE_PROCESS = {"mode": "allreduce"}


def create_baselines(
    document: YamlDocument,
    runs: Sequence[RunSpec],
    solo_options: Mapping[str, Any],
    factory: RunFactory,
    has_data: bool = False,
) -> tuple[RunSpec, ...]:
    """Create a pair of baselines for each set of runs with the same CONDITIONS.

    A baseline has the options of the first run of its set, without its mode, masters, teams and delays.

    Args:
        document: The experiment's file, for error messages.
        runs: The runs of the experiment.
        solo_options: Options of the baselines, which override those of the runs.
        factory: Tells which options depend on the mode.
        has_data: Whether the experiment brings the data.

    Raises:
        OptionsError: If the options of a run cannot be combined.
    """
    options = [
        {"workers": run.workers, **_baseline_options(document, run, solo_options, factory, has_data)} for run in runs
    ]
    single_worker = [
        {**{name: run_options[name] for name in run_options if name not in ("data_split", "results")}, "workers": 1}
        for run_options in options
    ]
    return (
        *_distinct_runs(ALONE, runs, options, ISOLATED_WORKERS),
        *_distinct_runs("one process, all data", runs, single_worker, SINGLE_PROCESS),
    )


def _baseline_options(
    document: YamlDocument, run: RunSpec, solo_options: Mapping[str, Any], factory: RunFactory, has_data: bool
) -> dict[str, Any]:
    try:
        common = factory.mode_independent_options(run.options, has_data)
    except OptionsError as error:
        document.fail(run.place, f"run '{run.name}': {error}")
    dropped = option_names(RanksArguments) | {*GRAPH_CHOICES, "cycle_data"}
    dropped |= {"rounds"} if "epochs" in solo_options else set()
    return {**{name: value for name, value in common.items() if name not in dropped}, **solo_options}


def _distinct_runs(
    name: str, runs: Sequence[RunSpec], options: Sequence[Mapping[str, Any]], mode: Mapping[str, Any]
) -> list[RunSpec]:
    """One run for each set of conditions in `options`; if there are several, the names tell in what they differ."""
    condition_sets: list[dict[str, Any]] = []
    first_runs = []
    for run, run_options in zip(runs, options, strict=True):
        conditions = {key: value for key, value in run_options.items() if key in CONDITIONS}
        if conditions not in condition_sets:
            condition_sets.append(conditions)
            first_runs.append((run, run_options))
    keys = dict.fromkeys(key for conditions in condition_sets for key in conditions)
    differing = [
        key for key in keys if any(conditions.get(key) != condition_sets[0].get(key) for conditions in condition_sets)
    ]
    baselines = []
    for conditions, (run, run_options) in zip(condition_sets, first_runs, strict=True):
        words = [f"{key}={format_value(conditions[key])}" for key in differing if conditions.get(key) is not None]
        own = {**run_options, **mode}
        workers = own.pop("workers")
        baselines.append(RunSpec(" ".join([name, *words]), own, run.place, workers))
    return baselines
