"""Runs and experiments of version 0.12.0 open whole, and resume to that version's results."""

import numpy as np
import pytest

from tests.released import commands, v0_12_0
from tests.released.trainings import EPOCHS, SAMPLES, assert_close, read_released, unpack, unpack_run
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def resume(kind, name, run):
    unpack(kind, name, "stored", v0_12_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        result = run(name)
    assert warnings == []
    return result


def assert_resumes(kind, name, run):
    assert_close(resume(kind, name, run), read_released(v0_12_0.FOLDER, kind, name))


@pytest.mark.parametrize("name", v0_12_0.LAYOUTS)
def test_servers_and_teams_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name):
    assert_resumes("layouts", name, v0_12_0.fit_layout)


@pytest.mark.parametrize("name", v0_12_0.ASYNCHRONOUS)
def test_asynchronous_run_resumes_within_an_epoch_as_it_did_in_the_release(name):
    assert_resumes("asynchronous", name, v0_12_0.fit_asynchronously)


@pytest.mark.parametrize("name", v0_12_0.STOPPED)
def test_run_that_was_stopped_within_an_epoch_opens_with_its_weights_and_its_history(name):
    expected = read_released(v0_12_0.FOLDER, "stopped", name)["reopened"]
    assert SAMPLES < expected["samples"][-1] < 2 * SAMPLES
    unpack("stopped", name, "stored", v0_12_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_12_0.fit_until_stop(name), expected)
    (warning,) = warnings
    assert "nothing is trained" in warning


@pytest.mark.parametrize("name", v0_12_0.STOPPED)
def test_run_that_was_stopped_within_an_epoch_trains_on(name):
    """Version 0.12.0 skipped the batches that the stop had dropped. A later version may train on them."""
    expected = read_released(v0_12_0.FOLDER, "stopped", name)["continued"]
    result = resume("stopped", name, v0_12_0.fit_after_stop)
    assert result["restored_at"] == expected["restored_at"]
    assert expected["samples"][-1] <= result["samples"][-1] <= EPOCHS * SAMPLES
    assert result["val_loss"][0] == pytest.approx(expected["val_loss"][0])
    assert result["val_loss"][-1] == pytest.approx(expected["val_loss"][-1], rel=0.02)


@pytest.mark.parametrize("name", v0_12_0.RECORDS)
def test_pipelined_record_replays_with_the_buffers_and_the_stop_of_the_release(name):
    expected = unpack_run(v0_12_0.FOLDER, "records", name)
    assert_close(v0_12_0.replay(name), expected)


@pytest.mark.parametrize("name", v0_12_0.LONG_ROUNDS)
def test_rounds_that_span_several_epochs_resume_to_the_weights_and_validations_of_the_release(name):
    """Such rounds may deserve a warning, but their numbers stay."""
    expected = unpack_run(v0_12_0.FOLDER, "long_rounds", name)
    assert_close(v0_12_0.fit_long_rounds(name), expected)


@pytest.mark.parametrize("name", v0_12_0.PRUNED_FITS)
def test_pruned_model_resumes(name):
    assert_resumes("pruned_fits", name, v0_12_0.fit_pruned)


@pytest.mark.parametrize("name", v0_12_0.PRUNED_LOOPS)
def test_loop_that_prunes_resumes_to_the_mask_and_the_weights_of_the_releases_unbroken_loop(name):
    assert_resumes("pruned_loops", name, lambda name: v0_12_0.loop_with_pruning())


@pytest.mark.parametrize("name", v0_12_0.BEST_FITS)
def test_run_keeps_the_file_of_its_best_weights_in_another_folder(name):
    """The best weights are older than the checkpoint, so only the stored file has them."""
    expected = read_released(v0_12_0.FOLDER, "best", name)
    assert np.argmin(expected["run"]["val_loss"]) == 0
    assert_close(resume("best", name, v0_12_0.fit_with_best), expected["run"])
    assert v0_12_0.read_best_weights() == [expected["best"]]


@pytest.mark.parametrize("name", v0_12_0.KERAS_FITS)
def test_keras_model_resumes_with_its_optimizer_its_statistics_and_its_frozen_layer(name):
    pytest.importorskip("keras")
    assert_resumes("keras", name, v0_12_0.fit_keras)


@pytest.mark.slow
def test_experiment_with_reused_runs_is_plotted_and_completed_and_loses_no_result():
    """The second stored folder has copies of the first folder's runs."""
    unpack("experiments", "reused", "experiments", v0_12_0.FOLDER)
    assert len(commands.read_run_files()) == 2 * 3
    v0_12_0.write_experiment()
    commands.assert_completes_experiment(runs=3)
