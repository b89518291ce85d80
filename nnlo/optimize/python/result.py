"""The result of `nnlo.search`, which every rank gets, also from a search that ends early."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from nnlo.comm.agreement import run_everywhere, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport, World
from nnlo.errors import NnloError, describe_error
from nnlo.logs import LOG
from nnlo.manager.sharing import all_gather_tensors
from nnlo.optimize.files import function_folder
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.protocol import read_packed_state
from nnlo.optimize.results import list_metrics, name_columns
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters, Status, Trial
from nnlo.storage.io.atomic import merge_write_errors

#: Returns the model of a trial, with the weights in the content of a .pt file.
ModelFactory = Callable[[Trial, bytes], Any]
#: Returns parameters under the names that the user has given them.
Speller = Callable[[Parameters], dict[str, Any]]


@dataclass(frozen=True)
class SearchResult:
    """What `nnlo.search` has found. An exception that ends a search early has the result so far as `result`.

    Attributes:
        best_params: The hyperparameters of the best trial; empty if the search ended before any trial had a value.
        best_value: Its figure of merit; NaN if no trial had a value.
        best_model: What `build` returns for it, in eval mode, with the weights that `best_value` was measured with;
            for a cross-validation, the weights of the first fold. None, with a warning, if they are lost.
        trials: A dict for each trial, in the order of their numbers, with the keys trial, status, value, spread (over
            the folds), epochs, seconds and reason (why it has failed or was pruned), then the hyperparameters, and
            then the losses and metrics of the epoch that counts.
        best_folder: In a search of a function, which has no `best_model`, the best trial's `folder`, if it has used it.
    """

    best_params: dict[str, Any]
    best_value: float
    best_model: Any = field(repr=False)
    trials: list[dict[str, Any]] = field(repr=False)
    best_folder: Path | None = field(default=None, repr=False)


class _Findings(NamedTuple):
    """What rank 0 knows of a search. `weights` is the best trial's .pt file, or empty."""

    trials: Mapping[int, Trial]
    best: Trial | None = None
    weights: bytes = b""


def run_to_result(
    world: World,
    plan: SearchPlan,
    launch: Callable[[], object],
    build_best_model: ModelFactory | None = None,
    spell: Speller = dict,
    function_files: Path | None = None,
) -> SearchResult:
    """Call `launch`, which runs the search of `plan`, and return the result. All ranks of `world` call this.

    Any exception gets the result so far as `result`. If the ranks have not agreed on the exception, they cannot
    exchange messages any more, and only the result of rank 0 has the trials.
    `function_files` holds the folders of the trials of a function.
    """
    plan.keeps_weights = build_best_model is not None
    describe = partial(_describe, plan.searcher.space, spell, function_files)
    try:
        launch()
        run_everywhere(world, partial(run_on_rank_zero, work=partial(_check_files, plan)))
    except BaseException as error:
        if isinstance(error, NnloError) and error.agreed:
            findings = run_everywhere(world, partial(_share_findings, plan))
        else:
            findings = _collect_findings(plan)
        vars(error)["result"] = replace(describe(findings), best_model=_try_build_model(build_best_model, findings))
        raise
    findings = run_everywhere(world, partial(_share_findings, plan))
    try:
        model = run_everywhere(world, partial(run_on_all, work=partial(_build_model, build_best_model, findings)))
    except BaseException as error:
        vars(error)["result"] = describe(findings)
        raise
    return replace(describe(findings), best_model=model)


def _check_files(plan: SearchPlan) -> None:
    """Raises DataError if files of the search could not be written."""
    assert plan.reporter is not None
    if error := merge_write_errors([plan.reporter.search.unwritten, plan.files.write_error if plan.files else None]):
        raise error


async def _share_findings(plan: SearchPlan, transport: Transport) -> _Findings:
    own = _collect_findings(plan)
    weights = (await transport.all_gather_bytes(own.weights))[0]
    trials, best = (await all_gather_tensors(transport, (own.trials, own.best)))[0]
    return _Findings(trials, best, weights)


def _collect_findings(plan: SearchPlan) -> _Findings:
    """What this rank knows: nothing, unless it is rank 0 and the search has begun."""
    if plan.reporter is None:
        return _Findings({})
    search = plan.reporter.search
    if search.best is None or not plan.keeps_weights:
        return _Findings(search.trials, search.best)
    best = search.best
    if best.status is Status.RUNNING and plan.reporter.best_weights is not None:
        best, _ = plan.reporter.best_weights  # a running trial has sent no weights, unlike the best one at a pause
    return _Findings(search.trials, best, _read_weights(plan, best))


def _read_weights(plan: SearchPlan, best: Trial) -> bytes:
    """The best trial's .pt file, from memory or, if an earlier job has trained it, from the folder; else empty."""
    assert plan.reporter is not None
    if plan.reporter.best_weights is not None:
        trial, weights = plan.reporter.best_weights
        plan.reporter.best_weights = None  # so that the weights are not in memory twice
        if (trial.number, trial.figure) == (best.number, best.figure):
            return read_packed_state(weights)
    if plan.files is not None and (weights := plan.files.read_weights(best)):
        return weights
    if best.status is not Status.RUNNING:  # an interrupted trial has not sent any yet
        LOG.warning("the weights of trial %d are lost, so best_model is None: train it again", best.number)
    return b""


def _build_model(build: ModelFactory | None, findings: _Findings) -> Any:
    if build is None or findings.best is None or not findings.weights:
        return None
    return build(findings.best, findings.weights)


def _try_build_model(build: ModelFactory | None, findings: _Findings) -> Any:
    """The best model or None, without an error that would hide why the search has ended."""
    try:
        return _build_model(build, findings)
    except (Exception, KeyboardInterrupt) as error:
        LOG.warning("best_model cannot be built (%s), and is None: train best_params again", describe_error(error))
        return None


def _describe(space: Space, spell: Speller, function_files: Path | None, findings: _Findings) -> SearchResult:
    """The result without its model."""
    trials = [findings.trials[number] for number in sorted(findings.trials)]
    metrics = list_metrics(trials)
    rows = [_make_row(trial, space, spell, metrics) for trial in trials]
    best = findings.best
    if best is None or best.figure is None:
        return SearchResult({}, math.nan, None, rows)
    folder = function_files and function_folder(function_files, best.number)
    best_folder = folder if folder and folder.is_dir() else None
    return SearchResult(spell(space.decode(best.parameters)), best.figure, None, rows, best_folder)


def _make_row(trial: Trial, space: Space, spell: Speller, metrics: Sequence[str]) -> dict[str, Any]:
    """A trial as a flat dict."""
    fixed = {
        "trial": trial.number,
        "status": str(trial.status),
        "value": trial.figure,
        "spread": trial.spread,
        "epochs": trial.epochs,
        "seconds": trial.seconds,
        "reason": trial.reason,
    }
    parameters = spell({name: trial.parameters.get(name) for name in space.names})
    values = [*fixed.values(), *parameters.values(), *map(trial.metrics.get, metrics)]
    return dict(zip(name_columns(fixed, parameters, metrics), values, strict=True))
