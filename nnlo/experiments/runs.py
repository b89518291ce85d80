"""The runs in an experiment file: options of training, `workers` and `delays`; lists of values mean several runs.

Grid expansion: an entry with lists of values stands for one run per combination of their items.
"""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from nnlo.errors import OptionsError
from nnlo.experiments.delays import Delay, delay_of
from nnlo.experiments.file_names import slug
from nnlo.experiments.yaml_document import Document, Place
from nnlo.manager import MPIManager
from nnlo.options import build, plain
from nnlo.text.yaml_reader import convert_untyped, is_null
from nnlo.topology import Topology
from nnlo.training.config.applicable import fitted, lost
from nnlo.training.config.core import second_names
from nnlo.training.config.ranks import RanksArguments

Options = dict[str, Any]


def grid(
    name: str, options: Mapping[str, Any], fitted: Callable[[Options], Options] = dict
) -> list[tuple[str, Options]]:
    """The (name, options) of each run.

    fitted: leaves out what has no effect in a run. If others of the grid have all that is left, it is no run.
    """
    lists = [key for key, value in options.items() if isinstance(value, list)]
    combinations = [dict(zip(lists, one, strict=True)) for one in itertools.product(*(options[key] for key in lists))]
    runs = [fitted({**options, **picked}) for picked in combinations]
    left = [{key: run[key] for key in lists if key in run} for run in runs]
    covered = _find_covered(left)
    return [
        (" ".join([name, *(f"{key}={short(value)}" for key, value in left[place].items())]), run)
        for place, run in enumerate(runs)
        if left[place] == combinations[place] or place not in covered
    ]


def _find_covered(runs: Sequence[Options]) -> set[int]:
    """The places of the runs whose options an earlier run has too, or any run that has more besides them."""
    covered = set()
    for keys in {tuple(run) for run in runs}:
        seen = {repr([run[key] for key in keys]) for run in runs if run.keys() > set(keys)}
        for place, run in enumerate(runs):
            if tuple(run) == keys:
                values = repr(list(run.values()))
                if values in seen:
                    covered.add(place)
                seen.add(values)
    return covered


def short(value: Any) -> str:
    """A value as it appears in the name of a run, without spaces."""
    if isinstance(value, Mapping):
        return ",".join(f"{key}={short(one)}" for key, one in value.items()) or "none"
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(short, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value)


#: The limit of runs in one experiment, counted as the combinations of its lists.
MAX_RUNS = 10_000


@dataclass(frozen=True)
class Run:
    """One training: its `options` for TrainingDriver, and the `place` of its entry in the file.

    workers: their number; None for as many as the ranks allow.
    """

    name: str
    options: Mapping[str, Any]
    place: Place
    workers: int | None = None
    delay: Delay = field(default_factory=Delay)

    @property
    def file(self) -> str:
        return f"{slug(self.name)}.json"

    @property
    def shape(self) -> tuple[int, int]:
        """The number of masters, and of ranks in each worker."""
        asked = build(RanksArguments, self.options)
        return asked.n_masters, asked.n_processes

    @property
    def ranks(self) -> int:
        """How many ranks it takes; 0 if its number of workers is not set."""
        return 0 if self.workers is None else Topology.taken(self.workers, *self.shape)

    def filling(self, ranks: int) -> int:
        """How many workers it can have on so many ranks."""
        masters, processes = self.shape
        return (ranks - masters) // processes

    def recorded(self) -> dict[str, Any]:
        """The run in the format of the experiment file."""
        own = {"name": self.name, "workers": self.workers, "delays": self.delay.recorded()}
        return {name: value for name, value in {**own, **plain(self.options)}.items() if value is not None}


class Trains(ABC):
    """What experiments need to know about trainings: their options, and how to build a manager from them."""

    @abstractmethod
    def check(self, name: str, value: Any) -> Any:
        """The value converted to the type of the option. Raises OptionsError."""

    @abstractmethod
    def sweeps(self, name: str) -> bool:
        """Whether a list stands for several values of the option, because a single value is never a list."""

    @abstractmethod
    def bare(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """The options without the mode and those that only some modes read, with the optimizer settings in effect."""

    @abstractmethod
    def manager(self, options: Mapping[str, Any], comm: Any, **changes: Any) -> MPIManager:
        """The manager of a training on `comm`; `changes`: its arguments that override options. Raises OptionsError."""


def workers_of(given: Any) -> int:
    """Check a number of workers. Raises OptionsError."""
    if isinstance(given, str):
        with suppress(ValueError):
            given = int(given)
    if not isinstance(given, int) or isinstance(given, bool) or given < 1:
        raise OptionsError(f"workers must be a whole number, at least 1, not {given!r}")
    return given


def delays_of(given: Any) -> Delay:
    try:
        return delay_of(str(given) if isinstance(given, str) else convert_untyped(given))
    except OptionsError as error:
        raise OptionsError(f"delays: {error}") from None


#: The settings of a run that are not options of training, with their checks.
OWN: Mapping[str, Callable[[Any], Any]] = {"workers": workers_of, "delays": delays_of}
ALIASES = {"delay": "delays", **second_names()}


def entries(document: Document, given: Mapping[Any, Any], place: Place) -> Iterator[tuple[str, Any, Place]]:
    """Yield (option, value, place) for each entry, with normalised names. Raises OptionsError for a duplicate."""
    seen: set[str] = set()
    for key, value in given.items():
        plain = str(key).replace("-", "_")
        name, where = ALIASES.get(plain, plain), (*place, str(key))
        if name in seen:
            document.fail(where, f"'{name}' comes twice, under two spellings: drop one")
        seen.add(name)
        yield name, value, where


def checked(document: Document, trains: Trains, name: str, value: Any, place: Place) -> Any:
    """The checked value of an option, item by item if a list means several runs. Raises OptionsError with the line."""
    check = OWN.get(name, lambda one: trains.check(name, one))
    try:
        if isinstance(value, list) and (name in OWN or trains.sweeps(name)):
            if not value:
                raise OptionsError(f"{name}: an empty list stands for no run: name a value")
            return [check(one) for one in value]
        return check(value)
    except OptionsError as error:
        document.fail(place, str(error))


def runs_of(document: Document, given: Any, common: Mapping[str, Any], trains: Trains) -> tuple[Run, ...]:
    """All runs of the file. Raises OptionsError with the line.

    common: options for all runs; those that have no effect in a run are left out there.
    """
    if not isinstance(given, list) or not given:
        document.fail(("runs",), "expected a list of runs, each with a name")
    _check_run_count(document, given, common, trains)
    entered = [runs_in(document, one, ("runs", number), common, trains) for number, one in enumerate(given)]
    (_, first), *others = entered
    for name, complaint in first:
        if all((name, complaint) in idle for _, idle in others):
            document.fail(("experiment", name), complaint)
    return tuple(run for runs, _ in entered for run in runs)


def _check_run_count(document: Document, given: Sequence[Any], common: Mapping[str, Any], trains: Trains) -> None:
    """Raises OptionsError, before any list is expanded, if the entries stand for more than MAX_RUNS runs."""
    count = 0
    for number, entry in enumerate(given):
        place = ("runs", number)
        title_of(document, entry, place)
        options = {**common, **{name: value for name, value, _ in entries(document, entry, place)}}
        lists = {name: value for name, value in options.items() if isinstance(value, list)}
        count += math.prod(len(value) or 1 for name, value in lists.items() if name in OWN or trains.sweeps(name))
        if count > MAX_RUNS:
            problem = f"the lists up to here make {count:,} runs, more than the limit of {MAX_RUNS:,}"
            document.fail(place, f"{problem}: shorten them, or search with OptimizationDriver")


def runs_in(
    document: Document, given: Any, place: Place, common: Mapping[str, Any], trains: Trains
) -> tuple[list[Run], list[tuple[str, str]]]:
    """The runs of one entry, and a pair (option, complaint) for whatever in `common` has no effect in any of them."""
    title = title_of(document, given, place)
    said = list(entries(document, {key: value for key, value in given.items() if key != "name"}, place))
    own = {name: checked(document, trains, name, value, where) for name, value, where in said}
    runs = expanded(title, common, own)
    idle = list(lost({**common, **own}, [options for _, options in runs]))
    for name, _, where in said:
        for complaint in (complaint for other, complaint in idle if other == name):
            document.fail(where, complaint)
    return [run_of(name, options, place) for name, options in runs], idle


def title_of(document: Document, given: Any, place: Place) -> str:
    """The name in an entry. Raises OptionsError with the line."""
    name = given.get("name") if isinstance(given, Mapping) else None
    if isinstance(name, str) and name.strip() and not is_null(name):
        return str(name)
    if isinstance(name, list):
        fix = "give each run an entry of its own, or an option several values"
        document.fail((*place, "name"), f"name: a list of names does not stand for several runs: {fix}")
    if name is not None and not isinstance(name, str):
        document.fail((*place, "name"), f"name must be a text, not {name!r}: put it in quotes")
    document.fail(place, "a run needs a name: give 'name: ...' and options of training")


def expanded(name: str, common: Mapping[str, Any], own: Mapping[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """The (name, options) of each run that an entry expands to, first by `mode`."""
    given = {"mode": None, **common, **own}
    if given["mode"] is None:
        del given["mode"]
    varied = [key for key, value in given.items() if isinstance(value, list)]
    return grid(name, given, lambda options: fitted(options, own, varied))


def run_of(name: str, options: dict[str, Any], place: Place) -> Run:
    own = {"workers": options.pop("workers", None), "delay": options.pop("delays", Delay())}
    return Run(name, options, place, **own)


def check_names(document: Document, runs: Sequence[Run], taken: Sequence[Run] = ()) -> None:
    """Raises OptionsError if two runs have the same name, or a run that of one in `taken`, which `solo` adds."""
    seen, others = set[str](), {run.name for run in taken}
    for run in runs:
        if run.name in others:
            document.fail(run.place, f"the run '{run.name}' has the name of one that 'solo' adds: name it otherwise")
        if run.name in seen:
            document.fail(run.place, f"the run '{run.name}' has the name of another one: name it otherwise")
        seen.add(run.name)
