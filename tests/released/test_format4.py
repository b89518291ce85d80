"""A search with two objectives, and with complete, paused and interrupted trials, resumes."""

import pytest
from torch import nn

from nnlo.optimize.journal import read_trial_journal
from tests.released.format4_search import FORMAT4, X, Y, search
from tests.released.trainings import unpack


@pytest.mark.slow
def test_a_search_with_two_objectives_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda folder, view: [])
    unpack("search", "search", tmp_path, FORMAT4)
    stored = read_trial_journal(tmp_path)
    assert stored.settings["format"] == 4
    assert {trial.status for trial in stored.trials} == {"done", "resting", "running"}
    result = search(tmp_path)
    resumed = {trial.number: trial for trial in read_trial_journal(tmp_path).trials}
    for trial in stored.trials:
        assert resumed[trial.number].values_by_epoch[: trial.epochs] == trial.values_by_epoch
    assert len(result.best_trials) > 1
    for row in result.best_trials:
        assert row["parameters"] == 6 * row["width"] + 1
        assert nn.functional.mse_loss(result.load_model(row)(X), Y).item() == pytest.approx(row["val_loss"], rel=1e-3)
