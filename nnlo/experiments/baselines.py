"""The baselines that `solo` adds to an experiment: each worker alone on its own samples, and one process on all."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.errors import OptionsError
from nnlo.experiments.runs import Run, Trains, short
from nnlo.experiments.yaml_document import Document
from nnlo.training.config.core import DataArguments, ModelArguments, names_of
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import ReadingArguments
from nnlo.training.config.weights import WeightsArguments

#: A baseline is comparable with runs that agree in these options, whatever their optimizer.
CONDITIONS = {"seed", "workers"}.union(
    *map(names_of, (ModelArguments, WeightsArguments, DataArguments, ReadingArguments))
)
ALONE = {"mode": "dsgd", "graph": "none"}
#: With one worker, this exchanges nothing.
TOGETHER = {"mode": "allreduce"}


def baselines_of(document: Document, runs: Sequence[Run], alone: Mapping[str, Any], trains: Trains) -> tuple[Run, ...]:
    """A pair of baselines for all runs under the same conditions, with the other options of the first of them.

    They have neither its mode nor what only some modes read, its masters, teams or delays, but those in `alone`. Raises
    OptionsError, with the line, if the options of a run cannot be combined.
    """
    options = [{"workers": one.workers, **bare(document, one, alone, trains)} for one in runs]
    merged = [{**{name: own[name] for name in own if name != "data_split"}, "workers": 1} for own in options]
    return (
        *distinct("each alone", runs, options, ALONE),
        *distinct("one process, all data", runs, merged, TOGETHER),
    )


def bare(document: Document, run: Run, alone: Mapping[str, Any], trains: Trains) -> dict[str, Any]:
    try:
        common = trains.bare(run.options)
    except OptionsError as error:
        document.fail(run.place, f"run '{run.name}': {error}")
    dropped = names_of(RanksArguments) | ({"rounds"} if "epochs" in alone else set())
    return {**{name: value for name, value in common.items() if name not in dropped}, **alone}


def distinct(
    name: str, runs: Sequence[Run], options: Sequence[Mapping[str, Any]], mode: Mapping[str, Any]
) -> list[Run]:
    """One run for each set of conditions in `options`; if there are several, the names tell in what they differ."""
    kinds: list[dict[str, Any]] = []
    found = []
    for run, own in zip(runs, options, strict=True):
        kind = {key: value for key, value in own.items() if key in CONDITIONS}
        if kind not in kinds:
            kinds.append(kind)
            found.append((run, own))
    differ = [key for key in dict.fromkeys(key for kind in kinds for key in kind) if varies(key, kinds)]
    names = [
        " ".join([name, *(f"{key}={short(kind[key])}" for key in differ if kind.get(key) is not None)])
        for kind in kinds
    ]
    return [
        Run(told, {**{key: own[key] for key in own if key != "workers"}, **mode}, run.place, own["workers"])
        for told, (run, own) in zip(names, found, strict=True)
    ]


def varies(key: str, kinds: Sequence[Mapping[str, Any]]) -> bool:
    return any(kind.get(key) != kinds[0].get(key) for kind in kinds)
