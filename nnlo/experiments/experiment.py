"""An experiment as described by its file: settings common to all runs, and the runs."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from nnlo.comm.costs import Costs
from nnlo.errors import OptionsError
from nnlo.experiments.baselines import baselines_of
from nnlo.experiments.runs import Run, Trains, check_names, checked, entries, runs_of
from nnlo.experiments.yaml_document import Document
from nnlo.options import Options, fields_of, hints_of, option, plain
from nnlo.text.yaml_reader import convert_option, is_null

EVALUATE_ON, FIGURES = ("validation", "train"), ("together", "separate")
EVERY = re.compile(r"[1-9]\d*( rounds?)?")
COSTS = ("compute", "jitter", "latency", "bandwidth")


@dataclass(frozen=True, kw_only=True)
class ExperimentOptions(Options):
    """The options of an experiment itself, as opposed to those of its trainings."""

    name: str | None = option(None, help="its name, in that of its folder (default that of the file)")
    folder: Path = option(Path("experiments"), help="where its folder is made")
    virtual: bool = option(False, help="run in one process, on the virtual clock")
    solo: bool = option(False, help="also train each worker alone on its own samples, and one process on all of them")
    evaluate_on: str = option("validation", help="which samples are validated on", choices=lambda: EVALUATE_ON)
    evaluate_every: str | None = option(
        None, help="batches between two validations, or as '20 rounds' (default an epoch)"
    )
    show: tuple[str, ...] = option((), help="metrics in the table and in pictures (default all)", metavar="NAME,...")
    keep_batches: bool = option(False, help="keep the loss and metrics of each update as well")
    writeout: bool = option(True, help="leave files, and not the table on the terminal alone")
    verbose: bool = option(False, help="show how each run gets on")
    figures: str = option("together", help="one picture a metric, or one for each axis too", choices=lambda: FIGURES)

    def check(self) -> None:
        if self.evaluate_every is not None and not EVERY.fullmatch(self.evaluate_every):
            given = self.evaluate_every
            raise OptionsError(f"--evaluate-every must be batches, such as 100, or '20 rounds', not {given!r}")

    def batches_between(self, round_batches: int) -> int | None:
        """The number of batches between validations, given that of a round; None to validate only after each epoch."""
        if self.evaluate_every is None:
            return None
        number, _, unit = self.evaluate_every.partition(" ")
        return int(number) * (round_batches if unit else 1)


@dataclass(frozen=True)
class Experiment:
    """An experiment: its own options, its runs and the costs on the virtual clock.

    `references`: the baseline runs that `solo` adds. `alone`: the options that `solo` sets for them.
    """

    options: ExperimentOptions
    runs: tuple[Run, ...]
    costs: Costs = field(default_factory=Costs)
    references: tuple[Run, ...] = ()
    alone: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def read(cls, document: Document, trains: Trains) -> Experiment:
        """Read an experiment. Raises OptionsError, with file and line, for anything unknown, invalid or duplicate."""
        content = document.content
        if not isinstance(content, Mapping) or not {"experiment", "runs"} >= content.keys() or "runs" not in content:
            document.fail((), "expected 'experiment:' and 'runs:', and nothing else beside them")
        given = {} if is_null(content.get("experiment")) else content["experiment"]
        if not isinstance(given, Mapping):
            document.fail(("experiment",), "expected lines of the form 'option: value'")
        own, common, others = divided(document, given, trains)
        options = made(document, ExperimentOptions, own)
        if options.name is None:
            options = replace(options, name=document.path.stem)
        runs = runs_of(document, content["runs"], common, trains)
        alone = alone_in(document, others.get("solo", {}), trains)
        references = baselines_of(document, runs, alone, trains) if options.solo else ()
        check_names(document, runs, references)
        return cls(options, runs, costs_in(document, others.get("costs", {})), references, alone)

    def changed(self, **options: Any) -> Experiment:
        """A copy with some of the experiment's own options replaced."""
        return replace(self, options=replace(self.options, **options))

    def with_workers(self, workers: Callable[[Run], int]) -> Experiment:
        """A copy in which `workers` tells the number of workers of each run that does not set it."""
        runs, references = (
            tuple(replace(one, workers=one.workers or workers(one)) for one in some)
            for some in (self.runs, self.references)
        )
        return replace(self, runs=runs, references=references)

    def recorded(self) -> dict[str, Any]:
        """The experiment in plain values, in the format of its file, but for what leaves the results as they are."""
        own = {name: value for name, value in self.options.recorded().items() if name not in ("folder", "verbose")}
        own["solo"] = plain(self.alone) or own["solo"]
        own["costs"] = {name: getattr(self.costs, name) for name in COSTS}
        return {
            "experiment": {name: value for name, value in own.items() if value is not None},
            "runs": [run.recorded() for run in self.runs],
        }


def divided(
    document: Document, given: Mapping[str, Any], trains: Trains
) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Divide settings into the experiment's own options, those common to all runs, and the mappings solo and costs."""
    names = [one.name for one in fields_of(ExperimentOptions)]
    own: dict[str, Any] = {}
    common: dict[str, Any] = {}
    others: dict[str, Any] = {}
    for name, value, place in entries(document, given, ("experiment",)):
        if name == "solo" and isinstance(value, Mapping):
            own[name], others[name] = True, value
        elif name in names:
            own[name] = value
        elif name == "costs":
            others[name] = value
        else:
            common[name] = checked(document, trains, name, value, place)
    return own, common, others


def made(document: Document, section: type[ExperimentOptions], own: Mapping[str, Any]) -> ExperimentOptions:
    """Build the options; each is first checked by itself, so that an error can name its line."""
    lists = [one.name for one in fields_of(section) if one.default == ()]
    converted = {}
    for name, value in own.items():
        if isinstance(value, list) and name not in lists:
            document.fail(("experiment", name), f"{name} is the same for all runs: give a single value, not a list")
        try:
            converted[name] = convert_option(name, value, hints_of(section)[name])
            section(**{name: converted[name]})
        except OptionsError as error:
            document.fail(("experiment", name), str(error).removeprefix("--").replace("-", "_", 1))
    return section(**converted)


def alone_in(document: Document, given: Mapping[str, Any], trains: Trains) -> dict[str, Any]:
    """The options that `solo` sets for its runs, checked."""
    found = {}
    for name, value, place in entries(document, given, ("experiment", "solo")):
        found[name] = checked(document, trains, name, value, place)
        if isinstance(found[name], list):
            document.fail(place, f"solo: {name} is the same for all its runs: give a single value, not a list")
    return found


def costs_in(document: Document, given: Any) -> Costs:
    """The costs that the virtual clock simulates, from the setting `costs`. Raises OptionsError, with the line."""
    if not isinstance(given, Mapping):
        document.fail(("experiment", "costs"), f"costs: expected settings such as {{compute: 1e-4}}, not {given!r}")
    found = {}
    for name, said in given.items():
        place = ("experiment", "costs", str(name))
        if name not in COSTS:
            document.fail(place, f"costs: unknown setting '{name}': it has {', '.join(COSTS)}")
        try:
            value = math.inf if said == ".inf" else float(said)
        except (TypeError, ValueError):
            value = math.nan
        if not value >= 0:
            document.fail(place, f"costs: {name} must be a number, at least 0, not {said!r}")
        found[str(name)] = value
    if found.get("bandwidth") == 0:
        document.fail(("experiment", "costs", "bandwidth"), "costs: bandwidth must be above 0")
    return Costs(**found)
