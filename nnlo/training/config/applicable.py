"""Which options of a run have an effect, given its choices: some belong to one mode, optimizer, graph or schedule."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import combinations
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.optim import OPTIMIZERS
from nnlo.optim.flat_optimizer import WITH_FLAG
from nnlo.optim.schedules import having, parameters
from nnlo.options import build, fields_of
from nnlo.topology.graphs import GRAPH, OF_GRAPH
from nnlo.training.config.core import ScheduleArguments, TrainingArguments, optimizer_names, readers

Options = dict[str, Any]


def fitted(options: Mapping[str, Any], own: Mapping[str, Any], varied: Sequence[str]) -> Options:
    """The options without those that the run's choices leave without effect.

    own: those of the run's entry in the file. They are kept, to be refused later, unless the choice is among `varied`,
    of which the entry has several values.
    """
    left = dict(options)
    for name, choice, rest in unread(options):
        if name not in own or choice in varied:
            del left[name]
            left |= {name: rest} if rest else {}
    return left


def consistent(mode: str, defaults: Mapping[str, Any], given: Mapping[str, Any]) -> Options:
    """The defaults without the fewest that contradict the `given` options, as `local_lr` does `--sync-every 1`.

    If they contradict one another, they are unchanged, to be refused later.
    """
    section = MODES[mode].options
    names = [field.name for field in fields_of(section) if field.name in defaults.keys() - given.keys()]
    with suppress(OptionsError):
        build(section, defaults)
        for count in range(len(names) + 1):
            for dropped in combinations(names, count):
                left = {name: value for name, value in defaults.items() if name not in dropped}
                with suppress(OptionsError):
                    build(section, given, left)
                    return left
    return dict(defaults)


def unread(options: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield (option, choice, rest) for all that `choice` (mode, optimizer, ...) does not read, or not wholly.

    rest: the settings that it does read.
    """
    mode = MODES.canonical(options.get("mode", TrainingArguments.mode))
    unused = set[str]() if MODES[mode].needs_optimizer else optimizer_names()
    unused |= set() if MODES[mode].clips else {"clip_norm", "clip_value"}
    optimizer = str(options.get("optimizer")).lower()
    missing = WITH_FLAG - set(OPTIMIZERS[optimizer].parameters()) if optimizer in OPTIMIZERS else set[str]()
    graph = options.get("graph", GRAPH)
    known = parameters(options.get("schedule", ScheduleArguments.schedule))
    for name, value in options.items():
        modes = readers(name)
        if (modes and mode not in modes) or name in unused:
            yield name, "mode", None
        elif name in missing:
            yield name, "optimizer", None
        elif OF_GRAPH.get(name, graph) != graph:
            yield name, "graph", None
        elif name == "schedule_params" and not value.keys() <= set(known):
            yield name, "schedule", {key: one for key, one in value.items() if key in known}


def lost(given: Mapping[str, Any], runs: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield (option, complaint) for each of the `given` values, or settings in it, that none of the `runs` has."""
    for name, value in given.items():
        had = [part for run in runs if name in run for part in parts(run[name])]
        for one in value if isinstance(value, list) else [value]:
            for part in parts(one):
                if part not in had:
                    yield name, complaint(name, part)


def parts(value: Any) -> list[Any]:
    """The single settings in a mapping, as pairs; any other value as a whole."""
    return list(value.items()) if isinstance(value, Mapping) else [value]


def complaint(name: str, part: Any) -> str:
    if name == "schedule_params":
        what, kind, who = f"{name}: '{part[0]}'", "schedule", having(part[0])
    elif name in OF_GRAPH:
        what, kind, who = name, "graph", [OF_GRAPH[name]]
    else:
        what, kind, who = name, "mode", readers(name)
    others = f", but by {kind} {', '.join(who)}" if who else ""
    return f"{what} is read by no run here{others}: drop it"
