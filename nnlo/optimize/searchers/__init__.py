"""The registry of searchers, one line each."""

from nnlo.optimize.searchers.base import SEARCHERS, Candidate, Observation, Searcher
from nnlo.optimize.searchers.bayesian import BayesianSearcher
from nnlo.optimize.searchers.genetic import GeneticSearcher
from nnlo.optimize.searchers.optuna import OptunaSearcher
from nnlo.optimize.searchers.simple import GridSearcher, RandomSearcher

SEARCHERS.register("bayesian", BayesianSearcher)
SEARCHERS.register("random", RandomSearcher)
SEARCHERS.register("grid", GridSearcher)
SEARCHERS.register("genetic", GeneticSearcher)
SEARCHERS.register("optuna", OptunaSearcher)

__all__ = ["SEARCHERS", "Candidate", "Observation", "Searcher"]
