"""The search of a function that draws from NumPy. Versions 0.5.0 and 0.6.0 each have written a journal of one trial."""

from unittest.mock import patch

import numpy as np

import nnlo
from tests.released.trainings import FORMAT1


def find_journal(release):
    return FORMAT1.with_name(release) / "numpy_search.jsonl"


def search(trials, numpy_seed=None):
    """Start or resume the search in the folder `stored`; returns the number that each trial has drawn."""

    def draw(trial):
        if numpy_seed is not None:
            np.random.seed(numpy_seed)
        return np.random.rand()

    options = {"hyper_opt": "random", "seed": 7, "checkpoint": "stored", "opt_restore": True, "verbose": False}
    with patch("nnlo.optimize.files.draw", return_value=[]):
        result = nnlo.search(draw, {"x": (0.0, 1.0)}, trials=trials, **options)
    return [row["value"] for row in result.trials]
