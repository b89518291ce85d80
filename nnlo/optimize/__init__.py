"""Hyperparameter search: a dispatcher, blocks of ranks that train trials, searchers and pruners.

With several objectives, the first line of `trials.jsonl` has `"format": 4`, and the list `objectives` in place of
`figure_of_merit`. A search with one objective has no such number, and other numbers are not supported.

The first line of `trials.jsonl` may also have these entries:

- `nnlo`: the version of nnlo that began the search.
- `seed_of_build` (in `nnlo.search`, unless it has begun with a `seed`): a trial trains with the seed that `build` sets.
- `pruner_epochs`: the length of the longest trial, from which the pruner has its rungs, unless that is `epochs`.

`optimize/config.py` turns the options into a search, for the command line and `nnlo.search` alike. Its parts are in
`optimize/training/`: `SearchedNames` finds what each name of the space sets, `TrialOptions` builds the options of a
point, and `SpaceChecks` and `TrialChecks` refuse what no trial can use. A `Search` makes the decisions, with a searcher
and a pruner, and chooses the trials that are finished at the end. Rank 0 runs the `TrialDispatcher`, and each block
trains its trials with an ordinary manager. `optimize/training/allocation.py` knows which ranks are workers. In one
process, `optimize/plan.py` trains the trials one after another. `optimize/python/result.py` gives every rank the
result. `optimize/training/binding.py` gives searched values to the user's functions, and
`optimize/training/shared_objects.py` resets what trials share. Every trial runs within `TrialTrainer.free_afterwards`.

A `FigureOfMerit` holds one objective or several. Searchers get a cost vector for each trial, and `optimize/pareto.py`
sorts these into fronts; with one objective, the Pareto front is the best trial. `FrontWeights` keeps the weights of
that front. A trial's weights are saved before its line in the journal, and the weights that it dominates are removed
after that line. Bayesian search predicts costs with a `Surrogate`.
"""

from nnlo.optimize.api import optimize
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Status, Trial

__all__ = ["Limits", "Search", "Space", "Status", "Trial", "optimize"]
