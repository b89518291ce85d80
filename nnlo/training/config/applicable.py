"""Which options of a run have an effect, given its choices: some belong to one mode, optimizer, graph or schedule."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import combinations
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.optim import OPTIMIZERS
from nnlo.optim.schedules import schedule_parameters, schedules_with_parameter
from nnlo.optim.spec import SETTINGS_WITH_FLAG, takes_setting
from nnlo.options import build_options, fields_of, flag_of
from nnlo.runtime.launcher import launched_rank
from nnlo.topology.graphs import DEFAULT_GRAPH, GRAPH_OF_OPTION
from nnlo.training.config.core import OptimizerArguments, ScheduleArguments, find_mode, modes_with_option, option_names

#: The options that set the steps in modes without --optimizer.
_OWN_STEPS = ("worker_optimizer", "worker_optimizer_params", "elastic_lr", "gem_lr")


def drop_inapplicable(options: Mapping[str, Any], explicit: Mapping[str, Any], varied: Sequence[str]) -> dict[str, Any]:
    """The options without those that the run's choices leave without effect.

    Args:
        explicit: The options that the user has given for this run. They are kept, to be refused later.
        varied: Choices of which the user has given several values; what they do not read is always dropped.
    """
    kept = dict(options)
    for name, choice, rest in _find_unread(options):
        if name not in explicit or choice in varied:
            del kept[name]
            kept |= {name: rest} if rest else {}
    return kept


def warn_of_dropped_optimizer(options: Mapping[str, Any], kept: Mapping[str, Any]) -> None:
    """Warn if a run of a search or an experiment loses the optimizer or the rate in the `options` for all runs.

    There is no warning if the options that it has `kept` set the steps of its mode in another way.
    """
    dropped = [name for name in ("optimizer", "lr") if name in options and name not in kept]
    mode = find_mode(kept)
    instead = MODES[mode].instead
    if dropped and dropped[0] in instead and not kept.keys() & _OWN_STEPS and launched_rank() == 0:
        flags = " and ".join(map(flag_of, dropped))
        warn_once(f"runs with --mode {mode} do not use {flags}: for them, give {instead[dropped[0]]}")


def drop_conflicting_defaults(
    mode: str, defaults: Mapping[str, Any], user_options: Mapping[str, Any]
) -> dict[str, Any]:
    """The defaults without the fewest that contradict `user_options`, as `local_lr` does `--sync-every 1`.

    If they contradict one another, they are unchanged, to be refused later.
    """
    section = MODES[mode].options
    names = [field.name for field in fields_of(section) if field.name in defaults.keys() - user_options.keys()]
    with suppress(OptionsError):
        build_options(section, defaults)
        for count in range(len(names) + 1):
            for dropped in combinations(names, count):
                kept = {name: value for name, value in defaults.items() if name not in dropped}
                with suppress(OptionsError):
                    build_options(section, user_options, kept)
                    return kept
    return dict(defaults)


def _find_unread(options: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield (option, choice, rest) for all that `choice` (mode, optimizer, ...) does not read, or not wholly.

    rest: the settings that it does read.
    """
    mode = MODES.canonical(find_mode(options))
    unused = set[str]() if MODES[mode].needs_optimizer else option_names(OptimizerArguments)
    unused |= set() if MODES[mode].clips else {"clip_norm", "clip_value"}
    if mode in modes_with_option("graph") and mode not in modes_with_option("cycle_data"):
        unused = unused | {"cycle_data"}  # the nodes of a graph always cycle
    optimizer = options.get("optimizer")
    if not callable(optimizer):
        optimizer = str(optimizer).lower()
    missing = set[str]()
    if callable(optimizer) or optimizer in OPTIMIZERS:
        missing = {name for name in SETTINGS_WITH_FLAG if not takes_setting(optimizer, name)}
    graph = options.get("graph", DEFAULT_GRAPH)
    known = schedule_parameters(options.get("schedule", ScheduleArguments.schedule))
    for name, value in options.items():
        modes = modes_with_option(name)
        if (modes and mode not in modes) or name in unused:
            yield name, "mode", None
        elif name in missing:
            yield name, "optimizer", None
        elif GRAPH_OF_OPTION.get(name, graph) != graph:
            yield name, "graph", None
        elif name == "schedule_params" and not value.keys() <= set(known):
            yield name, "schedule", {key: item for key, item in value.items() if key in known}


def find_unused_options(
    user_options: Mapping[str, Any], runs: Sequence[Mapping[str, Any]]
) -> Iterator[tuple[str, str]]:
    """Yield (option, message) for each of the user's values, or settings in it, that none of the `runs` has."""
    for name, value in user_options.items():
        used = [part for run in runs if name in run for part in _split_settings(run[name])]
        items = value if isinstance(value, list) else [value]
        for item in items:
            for part in _split_settings(item):
                if part not in used:
                    yield name, _describe_unused(name, part)


def _split_settings(value: Any) -> list[Any]:
    """The single settings in a mapping, as pairs; any other value as a whole."""
    return list(value.items()) if isinstance(value, Mapping) else [value]


def _describe_unused(name: str, part: Any) -> str:
    if name == "optimizer":
        return "optimizer is read by no run here: give worker_optimizer for easgd and local, and gem_lr for gem"
    subject = name
    if name == "schedule_params":
        subject = f"{name}: '{part[0]}'"
        choice = "schedule"
        values = schedules_with_parameter(part[0])
    elif name in GRAPH_OF_OPTION:
        choice = "graph"
        values = [GRAPH_OF_OPTION[name]]
    else:
        choice = "mode"
        values = modes_with_option(name)
    others = f", but by {choice} {', '.join(values)}" if values else ""
    return f"{subject} is read by no run here{others}: drop it"
