"""Tells a pruner how many epochs the longest trial of a search has."""

from __future__ import annotations

import copy
import math
from contextlib import suppress

from nnlo.data import Data
from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.errors import DataError, OptionsError
from nnlo.optimize.training.names import list_combinations
from nnlo.optimize.training.options import TrialOptions
from nnlo.optimize.training.trial_checks import build_algo
from nnlo.optimize.trial import Parameters
from nnlo.options import build_options
from nnlo.resolve.training import ResolvedConfig
from nnlo.runtime.rng import RngState
from nnlo.training.config.core import SPLIT_MODE, DataArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments

#: The names of a space on which the number of a trial's epochs depends.
_NAMES = ("epochs", "rounds", "batch", "batch_size", "mode", "sync_every", "synchronous")


class TrialLengths:
    """Computes the epochs of trials that have these `options`, and so many `workers`."""

    def __init__(self, options: TrialOptions, workers: int) -> None:
        self._options = options
        self._workers = workers
        self._samples: int | None = None

    def find_longest(self) -> int:
        """The most epochs that a trial has."""
        lengths = []
        for point in self._list_points():
            with suppress(OptionsError):  # such a trial fails, or the search is refused
                lengths.append(self._count_epochs(self._options.resolve(self._options.build_unbound(point))))
        return max(lengths, default=self._options.shared.training.epochs)

    def _list_points(self) -> list[Parameters]:
        """The points to try: each choice and range end of the dimensions in `_NAMES`, and of their conditions."""
        space = self._options.names.space
        grids = {name: list(space.by_name[name].grid(2)) for name in _NAMES if name in space.names}
        for name in list(grids):
            for parent, values in space.conditions[name].items():
                known = grids.setdefault(parent, list(space.by_name[parent].grid(2)))
                known += [value for value in values if value not in known]
        return [space.drop_unused(point) for point in list_combinations(grids)]

    def _count_epochs(self, resolved: ResolvedConfig) -> int:
        """The epochs of one trial. With `rounds`, the epochs that the rounds reach into; see `JobPlan.with_length`."""
        rounds = resolved.training.rounds
        if rounds is None:
            return resolved.training.epochs
        if build_options(DataArguments, *resolved.layers).batch == "all":
            return rounds
        algo = build_algo(resolved)
        algorithm = algo.algorithm
        ranks = build_options(RanksArguments, *resolved.layers)
        batches = rounds * algorithm.sync_every
        is_synchronous = algorithm.synchronous and algo.mode != SPLIT_MODE  # whose workers share each batch
        if (is_synchronous or ranks.n_masters > 1) and not ranks.split_batches:
            batches *= self._workers
        with suppress(DataError), RngState():  # the trials report a bad file, or skip it
            reading = build_options(DataLoadingArguments, resolved.layers[0])
            data = resolved.make_readers()[0]
            self._samples = self._samples or _count_samples(data, resolved)
            if self._samples:
                samples = max(1, round(self._samples * (reading.train_split or 1)))
                return math.ceil(batches * data.batch_size / samples)
        return batches  # an upper bound, as for a generator, which only a trial runs


def _count_samples(data: Data, resolved: ResolvedConfig) -> int | None:
    """The samples of an epoch; None if only a pass over the data could tell."""
    if data.makes_batches:
        return None
    if isinstance(data, DatasetData):
        return find_length(data.loader.sampler if data.sampler and data.loader is not None else data.dataset)
    reader = copy.copy(data)
    if resolved.train_list is not None:
        reader.file_names = resolved.list_training_files()
    samples = reader.count_data()
    reader.close_files()
    return samples
