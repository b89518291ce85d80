"""A search of a function that draws from NumPy keeps the trial of a release, and adds its own."""

import shutil
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

import nnlo
from nnlo.optimize.journal import read_trial_journal
from tests.released.trainings import FORMAT1, gives_no_warning

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.parametrize("release", ["v0_5_0", "v0_6_0"])
def test_search_keeps_its_trial_and_runs_one_more(release):
    Path("stored").mkdir()
    shutil.copy(FORMAT1.with_name(release) / "numpy_search.jsonl", "stored/trials.jsonl")
    (stored,) = read_trial_journal(Path("stored")).trials
    drawn = []

    def draw(trial):
        drawn.append(np.random.rand())
        return drawn[-1]

    options = {"hyper_opt": "random", "seed": 7, "checkpoint": "stored", "opt_restore": True, "verbose": False}
    with patch("nnlo.optimize.files.draw", return_value=[]), gives_no_warning():
        result = nnlo.search(draw, {"x": (0.0, 1.0)}, trials=2, **options)
    assert [row["value"] for row in result.trials] == [stored.figure, *drawn]
    assert len(drawn) == 1
