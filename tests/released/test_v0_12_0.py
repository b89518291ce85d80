"""Runs and experiments of version 0.12.0 open whole, and resume to that version's results."""

import json
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from nnlo import MPIManager
from tests.released import commands, v0_12_0
from tests.released.trainings import EPOCHS, SAMPLES, assert_close, unpack
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_12_0.FOLDER / f"{kind}.json").read_text())[name]


def resume(kind, name, run):
    unpack(kind, name, "stored", v0_12_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        result = run(name)
    assert warnings == []
    return result


def assert_resumes(kind, name, run):
    assert_close(resume(kind, name, run), read_expected(kind, name))


@pytest.mark.parametrize("name", v0_12_0.LAYOUTS)
def test_servers_and_teams_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name):
    assert_resumes("layouts", name, v0_12_0.fit_layout)


@pytest.mark.parametrize("name", v0_12_0.ASYNCHRONOUS)
def test_asynchronous_run_resumes_within_an_epoch_as_it_did_in_the_release(name):
    assert_resumes("asynchronous", name, v0_12_0.fit_asynchronously)


@pytest.mark.parametrize("name", v0_12_0.STOPPED)
def test_run_that_was_stopped_within_an_epoch_opens_with_its_weights_and_its_history(name):
    expected = read_expected("stopped", name)["reopened"]
    assert SAMPLES < expected["samples"][-1] < 2 * SAMPLES
    unpack("stopped", name, "stored", v0_12_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_12_0.fit_until_stop(name), expected)
    (warning,) = warnings
    assert "nothing is trained" in warning


@pytest.mark.parametrize("name", v0_12_0.STOPPED)
def test_run_that_was_stopped_within_an_epoch_trains_on(name):
    """Version 0.12.0 skipped the batches that the stop had dropped. A later version may train on them."""
    expected = read_expected("stopped", name)["continued"]
    result = resume("stopped", name, v0_12_0.fit_after_stop)
    assert result["restored_at"] == expected["restored_at"]
    assert expected["samples"][-1] <= result["samples"][-1] <= EPOCHS * SAMPLES
    assert result["val_loss"][0] == pytest.approx(expected["val_loss"][0])
    assert result["val_loss"][-1] == pytest.approx(expected["val_loss"][-1], rel=0.02)


@pytest.mark.parametrize("name", v0_12_0.RECORDS)
def test_pipelined_record_replays_with_the_buffers_and_the_stop_of_the_release(name):
    unpack("records", name, "stored", v0_12_0.FOLDER)
    assert_close(v0_12_0.replay(name), read_expected("records", name))


@pytest.mark.parametrize("name", v0_12_0.LONG_ROUNDS)
def test_rounds_that_span_several_epochs_resume_to_the_weights_and_validations_of_the_release(name):
    """Such rounds may deserve a warning, but their numbers stay."""
    unpack("long_rounds", name, "stored", v0_12_0.FOLDER)
    assert_close(v0_12_0.fit_long_rounds(name), read_expected("long_rounds", name))


@pytest.mark.parametrize("name", v0_12_0.PRUNED_FITS)
def test_pruned_model_resumes(name):
    assert_resumes("pruned_fits", name, v0_12_0.fit_pruned)


@pytest.mark.parametrize("name", v0_12_0.PRUNED_LOOPS)
def test_loop_that_prunes_resumes_to_the_mask_and_the_weights_of_the_releases_unbroken_loop(name):
    assert_resumes("pruned_loops", name, lambda name: v0_12_0.loop_with_pruning())


@pytest.mark.parametrize("name", v0_12_0.BEST_FITS)
def test_run_keeps_the_file_of_its_best_weights_in_another_folder(name):
    """The best weights are older than the checkpoint, so only the stored file has them."""
    expected = read_expected("best", name)
    assert np.argmin(expected["run"]["val_loss"]) == 0
    assert_close(resume("best", name, v0_12_0.fit_with_best), expected["run"])
    assert v0_12_0.read_best_weights() == [expected["best"]]


@pytest.mark.parametrize("name", v0_12_0.KERAS_FITS)
def test_keras_model_resumes_with_its_optimizer_its_statistics_and_its_frozen_layer(name):
    pytest.importorskip("keras")
    assert_resumes("keras", name, v0_12_0.fit_keras)


def unpack_experiment():
    """Returns the first folder, and the second with its copies of the first folder's runs."""
    unpack("experiments", "reused", "experiments", v0_12_0.FOLDER)
    return sorted(Path("experiments").iterdir())


def read_results(folders):
    return {path: path.read_bytes() for folder in folders for path in folder.glob("runs/*.json")}


def test_experiment_with_reused_runs_is_complete():
    folders = unpack_experiment()
    stored = read_results(folders)
    v0_12_0.write_experiment(v0_12_0.EDITED_RUNS)
    with patch.object(MPIManager, "train", autospec=True, side_effect=MPIManager.train) as train:
        commands.call("ExperimentDriver", commands.EXPERIMENT)
    assert train.call_count == 0
    assert read_results(Path("experiments").iterdir()) == stored


@pytest.mark.slow
def test_experiment_with_a_further_run_reaches_the_numbers_of_the_release_and_replaces_no_result():
    """A later version may train the stored runs again, if the folder cannot show that their data are the same."""
    folders = unpack_experiment()
    stored = read_results(folders)
    v0_12_0.write_experiment(v0_12_0.EXTENDED_RUNS)
    commands.call("ExperimentDriver", commands.EXPERIMENT)
    assert_close(v0_12_0.read_experiment(v0_12_0.find_extended_folder()), read_expected("experiments", "reused"))
    assert read_results(folders).items() >= stored.items()
