"""The runs in an experiment's file: options of training, `workers` and `delays`.

An entry with lists of values is a sweep: it stands for one run per combination of their items.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.experiments.delays import BatchDelay, parse_delay
from nnlo.experiments.dinno_results import ResultsOptions
from nnlo.experiments.file_names import slug
from nnlo.experiments.options import RunFactory
from nnlo.experiments.yaml_document import YamlDocument, convert_setting, flags_as_keys, normalized_entries
from nnlo.options import Options, build_options, fields_of, option, to_plain_value
from nnlo.text.redaction import mask, redact
from nnlo.text.yaml_reader import KeyPath, convert_untyped, is_null
from nnlo.topology import Topology
from nnlo.training.config.applicable import drop_inapplicable, find_unused_options, warn_of_dropped_optimizer
from nnlo.training.config.core import TrainingArguments, modes_with_option
from nnlo.training.config.ranks import RanksArguments

RunOptions = dict[str, Any]


def expand_grid(
    name: str, options: Mapping[str, Any], drop_unused: Callable[[RunOptions], RunOptions] = dict
) -> list[tuple[str, RunOptions]]:
    """Expand the lists in `options` into the (name, options) of a run for each combination of their items.

    The values of the swept options follow `name`. `drop_unused` removes the options that have no effect in a run, and a
    run that is redundant after that is left out.
    """
    swept = [key for key, value in options.items() if isinstance(value, list)]
    combinations = [
        dict(zip(swept, values, strict=True)) for values in itertools.product(*(options[key] for key in swept))
    ]
    runs = [drop_unused({**options, **picked}) for picked in combinations]
    swept_values = [{key: run[key] for key in swept if key in run} for run in runs]
    covered = _find_covered(swept_values)
    shown = mask(swept_values)
    if len(set(map(repr, shown))) < len(set(map(repr, swept_values))):  # only digests tell the runs apart
        shown = redact(swept_values)
    return [
        (" ".join([name, *(f"{key}={format_value(value)}" for key, value in shown[index].items())]), run)
        for index, run in enumerate(runs)
        if swept_values[index] == combinations[index] or index not in covered
    ]


def _find_covered(runs: Sequence[RunOptions]) -> set[int]:
    """The indices of the runs whose options an earlier run has too, or any run that has more besides them."""
    covered = set()
    for keys in {tuple(run) for run in runs}:
        seen = {repr([run[key] for key in keys]) for run in runs if run.keys() > set(keys)}
        for index, run in enumerate(runs):
            if tuple(run) == keys:
                values = repr(list(run.values()))
                if values in seen:
                    covered.add(index)
                seen.add(values)
    return covered


def format_value(value: Any) -> str:
    """A value as it appears in the name of a run, without spaces."""
    if isinstance(value, Mapping):
        return ",".join(f"{key}={format_value(item)}" for key, item in value.items()) or "none"
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(format_value, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value)


#: The limit of runs in one experiment, counted as the combinations of its lists.
MAX_RUNS = 10_000


@dataclass(frozen=True)
class RunSpec:
    """One training of an experiment.

    Attributes:
        name: Its name, which is unique in the experiment.
        options: Its options for TrainingDriver, and its `RunSettings`.
        place: The entry in the file that it comes from.
        workers: The number of workers; None for as many as the ranks allow.
        delay: The artificial delay of its batches.
    """

    name: str
    options: Mapping[str, Any]
    place: KeyPath
    workers: int | None = None
    delay: BatchDelay = field(default_factory=BatchDelay)

    @property
    def settings(self) -> RunSettings:
        """Those of its options that the experiment applies."""
        return build_options(RunSettings, self.options)

    @property
    def training_options(self) -> dict[str, Any]:
        """All other options."""
        return {name: value for name, value in self.options.items() if name not in RUN_SETTINGS}

    @property
    def file_name(self) -> str:
        """The name of its result's file, unless that needs a hash (see `file_stems`)."""
        return f"{slug(self.name)}.json"

    @property
    def rank_counts(self) -> tuple[int, int, int]:
        """The number of masters, of ranks in each worker, and of servers."""
        ranks = build_options(RanksArguments, self.options)
        return ranks.n_masters, ranks.n_processes, ranks.n_servers

    @property
    def ranks(self) -> int:
        """How many ranks it takes; 0 if its number of workers is not set."""
        return 0 if self.workers is None else Topology.taken(self.workers, *self.rank_counts)

    def max_workers(self, ranks: int) -> int:
        """The largest number of workers that fit into `ranks` ranks."""
        masters, processes, servers = self.rank_counts
        return (ranks - Topology.taken(0, masters, processes, servers)) // processes

    def recorded(self) -> dict[str, Any]:
        """The run in the format of the experiment file."""
        own = {"name": self.name, "workers": self.workers, "delays": self.delay.recorded()}
        return {name: value for name, value in {**own, **to_plain_value(self.options)}.items() if value is not None}


def _parse_workers(value: Any) -> int:
    """Check a number of workers. Raises OptionsError."""
    if isinstance(value, str):
        with suppress(ValueError):
            value = int(value)
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise OptionsError(f"workers must be a whole number, at least 1, not {value!r}")
    return value


def _parse_delays(spec: Any) -> BatchDelay:
    try:
        return parse_delay(str(spec) if isinstance(spec, str) else convert_untyped(spec))
    except OptionsError as error:
        raise OptionsError(f"delays: {error}") from None


@dataclass(frozen=True, kw_only=True)
class RunSettings(Options):
    """The settings among a run's options that the experiment applies, not TrainingDriver."""

    val_batch: int | None = option(None, help="samples in a batch of validation", at_least=1)
    radio_range: float | None = option(None, help="link robots up to this many pixels apart", at_least=0)
    fiedler: float | None = option(None, help="link the nodes by a random graph of this Fiedler value", above=0)
    results: dict[str, Any] | None = option(None, help="what to record of each node; see ResultsOptions")


def _parse_run_setting(name: str, value: Any) -> Any:
    try:
        value = convert_setting(RunSettings, name, value)
        if isinstance(value, dict):
            value = to_plain_value({key: convert_setting(ResultsOptions, key, item) for key, item in value.items()})
            ResultsOptions(**value)
    except OptionsError as error:
        raise OptionsError(flags_as_keys(error)) from None
    return value


#: The settings of a run that are not options of training, with their checks.
RUN_SETTINGS: Mapping[str, Callable[[Any], Any]] = {
    "workers": _parse_workers,
    "delays": _parse_delays,
    **{setting.name: partial(_parse_run_setting, setting.name) for setting in fields_of(RunSettings)},
}
#: Each of these settings chooses the graph.
GRAPH_CHOICES = ("graph", "radio_range", "fiedler")


def check_setting(document: YamlDocument, factory: RunFactory, name: str, value: Any, place: KeyPath) -> Any:
    """The checked value of an option, item by item if a list means several runs. Raises OptionsError with the line."""
    check = RUN_SETTINGS.get(name, lambda item: factory.check_option(name, item))
    try:
        if isinstance(value, list) and (name in RUN_SETTINGS or factory.can_sweep(name)):
            if not value:
                raise OptionsError(f"{name}: an empty list stands for no run: name a value")
            return [check(item) for item in value]
        return check(value)
    except OptionsError as error:
        document.fail(place, str(error))


def parse_runs(
    document: YamlDocument, run_entries: Any, common: Mapping[str, Any], factory: RunFactory
) -> tuple[RunSpec, ...]:
    """All runs of the file. Raises OptionsError with the line.

    common: options for all runs; those that have no effect in a run are left out there.
    """
    if not isinstance(run_entries, list) or not run_entries:
        document.fail(("runs",), "expected a list of runs, each with a name")
    _check_run_count(document, run_entries, common, factory)
    expansions = [
        _parse_entry(document, entry, ("runs", number), common, factory) for number, entry in enumerate(run_entries)
    ]
    (_, first), *others = expansions
    for name, problem in first:
        if all((name, problem) in unused for _, unused in others):
            document.fail(("experiment", name), problem)
    return tuple(run for runs, _ in expansions for run in runs)


def _check_run_count(
    document: YamlDocument, run_entries: Sequence[Any], common: Mapping[str, Any], factory: RunFactory
) -> None:
    """Raises OptionsError, before any list is expanded, if the entries stand for more than MAX_RUNS runs."""
    count = 0
    for number, entry in enumerate(run_entries):
        place = ("runs", number)
        _entry_name(document, entry, place)
        options = {**common, **{name: value for name, value, _ in normalized_entries(document, entry, place)}}
        lists = {name: value for name, value in options.items() if isinstance(value, list)}
        count += math.prod(
            len(value) or 1 for name, value in lists.items() if name in RUN_SETTINGS or factory.can_sweep(name)
        )
        if count > MAX_RUNS:
            problem = f"the lists up to here make {count:,} runs, more than the limit of {MAX_RUNS:,}"
            document.fail(place, f"{problem}: shorten them, or search with OptimizationDriver")


def _parse_entry(
    document: YamlDocument, entry: Any, place: KeyPath, common: Mapping[str, Any], factory: RunFactory
) -> tuple[list[RunSpec], list[tuple[str, str]]]:
    """The runs of one entry, and a pair (option, message) for whatever in `common` has no effect in any of them."""
    title = _entry_name(document, entry, place)
    settings = list(normalized_entries(document, {key: value for key, value in entry.items() if key != "name"}, place))
    own = {name: check_setting(document, factory, name, value, where) for name, value, where in settings}
    merged = {"mode": None, **common, **own}  # so that the entry expands by `mode` first
    if merged["mode"] is None:
        del merged["mode"]
    varied = [key for key, value in merged.items() if isinstance(value, list)]
    if own.keys() & GRAPH_CHOICES:
        merged = {key: value for key, value in merged.items() if key in own or key not in GRAPH_CHOICES}
    runs = expand_grid(title, merged, lambda options: _drop_graph_settings(drop_inapplicable(options, own, varied)))
    for _, options in runs:
        warn_of_dropped_optimizer({**common, **own}, options)
    unused = list(find_unused_options({**common, **own}, [options for _, options in runs]))
    for name, _, where in settings:
        for other, problem in unused:
            if other == name:
                document.fail(where, problem)
    specs = []
    for name, options in runs:
        workers = options.pop("workers", None)
        delay = options.pop("delays", BatchDelay())
        specs.append(RunSpec(name, options, place, workers, delay))
    return specs, unused


def _entry_name(document: YamlDocument, entry: Any, place: KeyPath) -> str:
    """The name in an entry. Raises OptionsError with the line."""
    name = entry.get("name") if isinstance(entry, Mapping) else None
    if isinstance(name, str) and name.strip() and not is_null(name):
        return str(name)
    if isinstance(name, list):
        fix = "give each run an entry of its own, or an option several values"
        document.fail((*place, "name"), f"name: a list of names does not stand for several runs: {fix}")
    if name is not None and not isinstance(name, str):
        document.fail((*place, "name"), f"name must be a text, not {name!r}: put it in quotes")
    document.fail(place, "a run needs a name: give 'name: ...' and options of training")


def _drop_graph_settings(options: RunOptions) -> RunOptions:
    """The options without the experiment's settings for graphs, unless the mode has one."""
    if MODES.canonical(options.get("mode", TrainingArguments.mode)) in modes_with_option("graph"):
        return options
    return {name: value for name, value in options.items() if name not in ("radio_range", "fiedler", "results")}


def check_names(document: YamlDocument, runs: Sequence[RunSpec], baselines: Sequence[RunSpec] = ()) -> None:
    """Raises OptionsError if two runs have the same name, or a run has that of a baseline."""
    seen = set[str]()
    baseline_names = {run.name for run in baselines}
    for run in runs:
        if run.name in baseline_names:
            document.fail(run.place, f"the run '{run.name}' has the name of a run that 'solo' adds: rename it")
        if run.name in seen:
            document.fail(run.place, f"the run '{run.name}' has the name of another run: rename it")
        seen.add(run.name)
