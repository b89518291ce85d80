"""An experiment as described by its file: settings common to all runs, the runs, and their baselines.

`solo` adds the baselines: each worker alone on its own samples, and one process on all samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from nnlo.comm.costs import Costs
from nnlo.errors import OptionsError
from nnlo.experiments.mapping import check_runs, parse_lidar
from nnlo.experiments.minima import MinimaOptions
from nnlo.experiments.options import ExperimentOptions, RunFactory
from nnlo.experiments.runs import GRAPH_CHOICES, RunSpec, check_names, check_setting, format_value, parse_runs
from nnlo.experiments.yaml_document import YamlDocument, normalized_entries, parse_section
from nnlo.lidar import LidarOptions
from nnlo.options import fields_of, hints_of, to_plain_value
from nnlo.text.yaml_reader import convert_option, is_null
from nnlo.training.config.core import DataArguments, ModelArguments, option_names
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import WeightsArguments

COSTS = ("compute", "jitter", "latency", "bandwidth")
#: A baseline is comparable with runs that agree in these options, whatever their optimizer.
CONDITIONS = {"seed", "workers"}.union(
    *map(option_names, (ModelArguments, WeightsArguments, DataArguments, DataLoadingArguments))
)
ALONE = "each alone"
ISOLATED_WORKERS = {"mode": "dsgd", "graph": "none"}
#: With one worker, this exchanges nothing.
SINGLE_PROCESS = {"mode": "allreduce"}


@dataclass(frozen=True)
class Experiment:
    """An experiment, as read from its file.

    Attributes:
        runs: The runs that the file lists, with sweeps expanded.
        baselines: The runs that `solo` adds.
        solo_options: The options that `solo` sets for them.
        landscape: What to measure of the minimum of each run; None for nothing.
        lidar: The robots whose scans all runs train on; None if the runs name their data.
    """

    options: ExperimentOptions
    runs: tuple[RunSpec, ...]
    costs: Costs = field(default_factory=Costs)
    baselines: tuple[RunSpec, ...] = ()
    solo_options: Mapping[str, Any] = field(default_factory=dict)
    landscape: MinimaOptions | None = None
    lidar: LidarOptions | None = None

    @property
    def all_runs(self) -> tuple[RunSpec, ...]:
        """The runs, followed by the baselines."""
        return (*self.runs, *self.baselines)

    @classmethod
    def read(cls, document: YamlDocument, factory: RunFactory) -> Experiment:
        """Read an experiment. Raises OptionsError, with file and line, for anything unknown, invalid or duplicate."""
        content = document.content
        if not isinstance(content, Mapping) or not {"experiment", "runs"} >= content.keys() or "runs" not in content:
            document.fail((), "expected 'experiment:' and 'runs:', and nothing else beside them")
        settings = {} if is_null(content.get("experiment")) else content["experiment"]
        if not isinstance(settings, Mapping):
            document.fail(("experiment",), "expected lines of the form 'option: value'")
        own_names = [option_field.name for option_field in fields_of(ExperimentOptions)]
        own: dict[str, Any] = {}
        others: dict[str, Any] = {}  # its own mappings
        common: dict[str, Any] = {}  # the options of all runs
        for name, value, place in normalized_entries(document, settings, ("experiment",)):
            if name == "solo" and isinstance(value, Mapping):
                own[name] = True
                others[name] = value
            elif name in own_names:
                own[name] = value
            elif name in ("costs", "landscape", "lidar"):
                others[name] = value
            else:
                common[name] = check_setting(document, factory, name, value, place)
        options = _build_options(document, own)
        if options.name is None:
            options = replace(options, name=document.path.stem)
        lidar = parse_lidar(document, others.get("lidar", False), common.get("workers"))
        if lidar:
            common = {"model": "density", "workers": lidar.robots, **common}
        runs = parse_runs(document, content["runs"], common, factory)
        check_runs(document, runs, lidar is not None)
        solo_options = _parse_solo_options(document, others.get("solo", {}), factory)
        baselines = _create_baselines(document, runs, solo_options, factory, lidar is not None) if options.solo else ()
        check_runs(document, baselines, lidar is not None)
        check_names(document, runs, baselines)
        landscape = parse_section(document, "landscape", others.get("landscape", False), MinimaOptions, "{probes: 50}")
        costs = _parse_costs(document, others.get("costs", {}))
        return cls(options, runs, costs, baselines, solo_options, landscape, lidar)

    def with_options(self, **options: Any) -> Experiment:
        """A copy with some of the experiment's own options replaced."""
        return replace(self, options=replace(self.options, **options))

    def with_workers(self, workers: Callable[[RunSpec], int]) -> Experiment:
        """A copy in which `workers` tells the number of workers of each run that does not set it."""
        runs = tuple(replace(run, workers=run.workers or workers(run)) for run in self.runs)
        baselines = tuple(replace(run, workers=run.workers or workers(run)) for run in self.baselines)
        return replace(self, runs=runs, baselines=baselines)

    def recorded(self) -> dict[str, Any]:
        """The experiment in plain values, in the format of its file, without options that do not affect results."""
        own = {name: value for name, value in self.options.recorded().items() if name not in ("folder", "verbose")}
        own["solo"] = to_plain_value(self.solo_options) or own["solo"]
        own["costs"] = {name: getattr(self.costs, name) for name in COSTS}
        own["landscape"] = self.landscape and self.landscape.recorded()
        own["lidar"] = self.lidar and self.lidar.recorded()
        own["time_in_name"] = own["time_in_name"] or None
        return {
            "experiment": {name: value for name, value in own.items() if value is not None},
            "runs": [run.recorded() for run in self.runs],
        }


def _build_options(document: YamlDocument, own: Mapping[str, Any]) -> ExperimentOptions:
    """Build the options; each is first checked by itself, so that an error can name its line."""
    list_options = [option_field.name for option_field in fields_of(ExperimentOptions) if option_field.default == ()]
    converted = {}
    for name, value in own.items():
        if isinstance(value, list) and name not in list_options:
            document.fail(("experiment", name), f"{name} is the same for all runs: give a single value, not a list")
        try:
            converted[name] = convert_option(name, value, hints_of(ExperimentOptions)[name])
            ExperimentOptions(**{name: converted[name]})
        except OptionsError as error:
            document.fail(("experiment", name), str(error).removeprefix("--").replace("-", "_", 1))
    return ExperimentOptions(**converted)


def _parse_solo_options(document: YamlDocument, settings: Mapping[str, Any], factory: RunFactory) -> dict[str, Any]:
    """The options that `solo` sets for its runs, checked."""
    options = {}
    for name, value, place in normalized_entries(document, settings, ("experiment", "solo")):
        options[name] = check_setting(document, factory, name, value, place)
        if isinstance(options[name], list):
            document.fail(place, f"solo: {name} is the same for all its runs: give a single value, not a list")
    return options


def _parse_costs(document: YamlDocument, settings: Any) -> Costs:
    """The costs that the virtual clock simulates, from the setting `costs`. Raises OptionsError, with the line."""
    if not isinstance(settings, Mapping):
        document.fail(("experiment", "costs"), f"costs: expected settings such as {{compute: 1e-4}}, not {settings!r}")
    costs = {}
    for name, raw in settings.items():
        place = ("experiment", "costs", str(name))
        if name not in COSTS:
            document.fail(place, f"costs: unknown setting '{name}': it has {', '.join(COSTS)}")
        try:
            value = math.inf if raw == ".inf" else float(raw)
        except (TypeError, ValueError):
            value = math.nan
        if not value >= 0:
            document.fail(place, f"costs: {name} must be a number, at least 0, not {raw!r}")
        costs[str(name)] = value
    if costs.get("bandwidth") == 0:
        document.fail(("experiment", "costs", "bandwidth"), "costs: bandwidth must be above 0")
    return Costs(**costs)


def _create_baselines(
    document: YamlDocument,
    runs: Sequence[RunSpec],
    solo_options: Mapping[str, Any],
    factory: RunFactory,
    has_data: bool,
) -> tuple[RunSpec, ...]:
    """Create a pair of baselines for each set of runs with the same CONDITIONS. Raises OptionsError.

    A baseline has the options of the first run of its set, without its mode, masters, teams and delays, and with the
    `solo_options`. `has_data`: whether the experiment brings the data.
    """
    dropped = option_names(RanksArguments) | {*GRAPH_CHOICES, "cycle_data"}
    dropped |= {"rounds"} if "epochs" in solo_options else set()
    options = []
    for run in runs:
        try:
            common = factory.mode_independent_options(run.options, has_data)
        except OptionsError as error:
            document.fail(run.place, f"run '{run.name}': {error}")
        kept = {name: value for name, value in common.items() if name not in dropped}
        options.append({"workers": run.workers, **kept, **solo_options})
    single_worker = [
        {**{name: run_options[name] for name in run_options if name not in ("data_split", "results")}, "workers": 1}
        for run_options in options
    ]
    return (
        *_distinct_runs(ALONE, runs, options, ISOLATED_WORKERS),
        *_distinct_runs("one process, all data", runs, single_worker, SINGLE_PROCESS),
    )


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
    differing = [key for key in keys if any(one.get(key) != condition_sets[0].get(key) for one in condition_sets)]
    baselines = []
    for conditions, (run, run_options) in zip(condition_sets, first_runs, strict=True):
        words = [f"{key}={format_value(conditions[key])}" for key in differing if conditions.get(key) is not None]
        own = {**run_options, **mode}
        workers = own.pop("workers")
        baselines.append(RunSpec(" ".join([name, *words]), own, run.place, workers))
    return baselines
