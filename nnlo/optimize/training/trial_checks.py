"""Refuses a search in which a training would refuse the options of every point.

The checks are those of a training that need no sample. They need a model only to look for an unknown metric in it.
They try all choices of the searched options and both ends of their ranges, until one point passes.

A search is also refused if its trials would score rows that are trained on. Other faults of the data are left to the
trials, which report them.
"""

from __future__ import annotations

import copy
import inspect
import math
import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial
from itertools import product
from typing import Any

from nnlo.adapter import is_keras
from nnlo.combinations import FILES, TRAINING_FILES, Facts, check_rules
from nnlo.comm.base import Transport, World
from nnlo.comm.virtual import VirtualWorld
from nnlo.data import H5Data
from nnlo.data.sources import DEFAULT_BATCH_SIZE, has_own_batches, open_data, yields_batches
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager import MPIManager
from nnlo.manager.checks import make_topology
from nnlo.manager.data_setup.training import plan_training_data
from nnlo.manager.facts import describe_data, describe_options, describe_world
from nnlo.manager.order.separate_files import list_training_files, refuse_shared_rows
from nnlo.manager.provenance import check_held_out, fingerprint_training_data
from nnlo.optimize.dimensions import Dimension, Real
from nnlo.optimize.training.allocation import BlockRoles
from nnlo.optimize.training.options import TrialOptions
from nnlo.optimize.trial import Parameters
from nnlo.resolve.fit import plain_options
from nnlo.resolve.training import ResolvedConfig
from nnlo.topology import Blocks
from nnlo.training.algo import Algo
from nnlo.training.callbacks import check_callbacks
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import ScoredFiles
from nnlo.training.default_mode import settle_mode
from nnlo.training.metric_monitor import find_metric_name
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.stopping import EarlyStopping, TargetMetric
from nnlo.validation.data import find_training_split

#: A space with more combinations of options is left to its trials: a sample might miss the points that work.
MAX_POINTS = 1024
#: Options whose size no rule depends on.
_RATES = ("lr", "momentum", "weight_decay")


def build_algo(resolved: ResolvedConfig) -> Algo:
    """The algorithm of these options. A class of losses is not created, since its arguments may be searched."""
    if inspect.isclass(loss := resolved.algo_objects.get("loss")):
        resolved = replace(resolved, algo_objects={**resolved.algo_objects, "loss": partial(loss)})
    return resolved.algo()


@dataclass(frozen=True)
class _Training:
    """The settings of a point that has passed the checks for any number of workers."""

    config: RunConfig
    algo: Algo

    @property
    def epochs(self) -> int:
        """Only the data tell how many epochs a number of rounds takes."""
        return sys.maxsize if self.config.training.rounds else self.config.training.epochs

    def check_workers(self, workers: int) -> None:
        if not callable(getattr(self.algo.mode_options, "graph", None)):  # only trials call a function
            self.algo.algorithm.check(workers, self.epochs)


class TrialChecks:
    """Checks the points of a space as trainings check their options.

    Args:
        overrides: The arguments of `MPIManager` that the search sets in every trial.
        list_metrics: Returns the names of the losses and metrics that a trial with an algorithm measures.
        may_measure_more: Returns whether a trial may measure others too.
    """

    def __init__(
        self,
        options: TrialOptions,
        overrides: Mapping[str, Any],
        list_metrics: Callable[[Algo], list[str]],
        may_measure_more: Callable[[], bool],
    ) -> None:
        self._options = options
        self._names = options.names
        self._overrides = overrides
        self._list_metrics = list_metrics
        self._may_measure_more = cache(may_measure_more)
        self._points = self._list_points()
        self._results: dict[int, _Training | OptionsError] = {}  # by the position of the point

    def check_one_process(self, world: World) -> None:
        """Raises OptionsError if no point can be trained in the `world` of a search without blocks."""

        def check(training: _Training) -> None:
            check_rules(training.config.facts | describe_world(world))
            training.check_workers(make_topology(world, training.algo, training.config.ranks).workers)

        self._require_one(check)

    def check_blocks(self, blocks: Blocks, roles: BlockRoles) -> None:
        """Raises OptionsError if no point can be trained on one of the `blocks`. It names a size that works, if any."""
        self._require_one(lambda _: None)
        check_workers = cache(self._check_workers)
        roles.check(blocks, check_workers)
        for workers in sorted(roles.count_workers(blocks.size)):  # which fails only if no size works
            check_workers(workers)

    def leaves_layout_open(self) -> bool:
        """Whether a trial's master trains if it has a GPU to itself. One point stands for all."""
        training = next(self._iterate_trainings(), None)
        return training is not None and training.config.splits_by_mode and training.config.ranks.master_trains is None

    def _check_workers(self, workers: int) -> None:
        tried = set()

        def check(training: _Training) -> None:
            key = training.algo.mode, repr(training.algo.mode_options), training.epochs
            if key in tried:  # building a large graph for each point would take minutes
                raise OptionsError("its mode has been refused already")
            tried.add(key)
            training.check_workers(workers)

        self._require_one(check)

    def _require_one(self, check: Callable[[_Training], None]) -> None:
        """Raises an OptionsError unless a point passes `check` too: that of the first point that has got so far."""
        refusals = []
        for training in self._iterate_trainings():
            try:
                check(training)
                return
            except OptionsError as error:
                refusals.append(error)
        refusals += [result for result in self._results.values() if isinstance(result, OptionsError)]
        if refusals:
            raise refusals[0]

    def _iterate_trainings(self) -> Iterator[_Training]:
        for position, point in enumerate(self._points):
            if position not in self._results:
                try:
                    self._results[position] = self._check_point(point)
                except OptionsError as error:
                    self._results[position] = error
            if isinstance(result := self._results[position], _Training):
                yield result

    def _list_points(self) -> list[Parameters]:
        """The points that stand for the space, shuffled so that a good one comes early; none if they are too many."""
        space = self._names.space
        grids = {dimension.name: self._list_values(dimension) for dimension in space.dimensions}
        if math.prod(map(len, grids.values())) > MAX_POINTS:
            return []
        points: list[Parameters] = [
            space.drop_unused(dict(zip(grids, values, strict=True))) for values in product(*grids.values())
        ]
        random.Random(0).shuffle(points)
        return points

    def _list_values(self, dimension: Dimension) -> Sequence[Any]:
        """The values of a dimension that the checks may tell apart."""
        name = dimension.name
        if dimension.size and any(name in condition for condition in self._names.space.conditions.values()):
            return dimension.grid(dimension.size)
        setting = self._names.find_setting(name)
        is_of_model = setting == ("model_params", name) and name not in self._names.find_kept_options()
        is_rate = isinstance(dimension, Real) and (name in _RATES or setting == ("optimizer_params", name))
        values = dimension.grid(2)
        return values[-1:] if is_of_model or is_rate else values

    def _check_point(self, point: Parameters) -> _Training:
        """Raises OptionsError if a training would refuse the options of this point on any ranks."""
        options = self._options.build_unbound(point)
        resolved = self._options.resolve(options)
        plain = plain_options(options)
        objects = {name: value for name, value in options.items() if name not in plain and value is not None}
        if isinstance(callbacks := objects.pop("callbacks", None), list | tuple):
            check_callbacks(one for one in callbacks if not is_keras(one, "Callback"))
        config = RunConfig.of(*resolved.layers, **objects | dict(self._overrides))
        config, algo = settle_mode(config, build_algo(resolved), self._data_facts)
        facts = describe_options(config, algo, resolved.source.get_scheduler is not None)
        config = replace(config, facts=facts | self._data_facts)  # which checks them
        if not (config.training.rounds or config.schedule.is_user_code):
            config.schedule.checked(config.training.epochs, step_epochs=1.0)
        for rule in config.rules:
            if type(rule) in (EarlyStopping, TargetMetric):  # a subclass is the user's code
                measured = self._list_metrics(algo)
                if find_metric_name(rule.metric, measured) or not self._may_measure_more():
                    copy.copy(rule).check(measured)
        return _Training(config, algo)

    @cached_property
    def _data_facts(self) -> Facts:
        """The facts about the kind of the training data, as far as they are known without reading a batch."""
        shared = self._options.shared
        facts: Facts = {TRAINING_FILES: shared.has_training_files}
        facts[FILES] = shared.has_training_files or shared.val_list is not None
        source = H5Data(DEFAULT_BATCH_SIZE) if shared.train_set is None else shared.train_set
        if not (yields_batches(source) or has_own_batches(source) or is_keras(source, "PyDataset")):
            with suppress(OptionsError, DataError):  # searched names of features may suit the data
                of_data = describe_data(open_data(source, shared.sample_keys(warns=False)))
                facts |= {term: value for term, value in of_data.items() if not term.startswith("--")}
        return facts


def check_validation_files(resolve: Callable[[], ResolvedConfig]) -> None:
    """Raises DataError if the validation files of the trial that `resolve` describes have rows of its training."""
    train_files = []
    with suppress(OptionsError, DataError):
        resolved = resolve()
        if resolved.val_list is not None and resolved.training.validate_every != 0:
            train_files = resolved.list_training_files()
    if train_files:
        data, val_data = resolved.make_readers()
        refuse_shared_rows(train_files, data, ScoredFiles(resolved.scored_set, resolved.val_list, val_data))


def check_split_of_weights(build: Callable[[], MPIManager]) -> None:
    """Raises OptionsError if the trial that `build` makes holds out rows that its initial weights were trained on."""
    check = None
    with suppress_unless_io_error("--train-data"):
        manager = build()
        manager.close()
        with manager.after_trial, manager.job.release_on_exit():
            check = VirtualWorld(1).run(partial(_prepare_check, manager=manager))
    if check:
        with manager.job.release_on_exit():
            check()


async def _prepare_check(transport: Transport, manager: MPIManager) -> Callable[[], object] | None:
    """Split the data as the training would. Return a function that compares the split with the weights' own, if any."""
    job = JobPlan.of(manager.job)
    job = job.add(earlier_split=await find_training_split(transport, job))
    if not job.earlier_split:
        return None
    train_list = manager.train_list
    files = [] if train_list is None else list_training_files(train_list, job.data, manager.job.scored_files)
    job = job.add(train_files=files, val_files=[])
    plan = await plan_training_data(transport, job)
    return partial(check_held_out, job, plan, fingerprint_training_data(transport, job, plan))
