"""Runs and searches of version 0.9.0 resume and replay with its order of samples, and its experiments open."""

import numpy as np
import pytest
import torch
from torch import nn

from nnlo.errors import Preempted
from tests.released import commands, v0_3_0, v0_7_0, v0_8_0, v0_9_0
from tests.released.trainings import (
    assert_close,
    gives_no_warning,
    needs_mpich,
    read_released,
    unpack,
    unpack_run,
)
from tests.released.v0_1_0_second import read_arrays
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_9_0.FITS), ("chunks", 2), ("load_data", 1)])
def test_fit_resumes_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name, workers):
    expected = unpack_run(v0_9_0.FOLDER, "fits", name)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_9_0.fit(name, workers=workers), expected)
    assert not any("count twice" in text for text in warnings)


def test_the_order_outlasts_a_second_resume():
    expected = unpack_run(v0_9_0.FOLDER, "fits", "chunks")
    with pytest.raises(Preempted):
        v0_9_0.fit("chunks", v0_8_0.MID_FIT + v0_8_0.SAMPLES)
    result = v0_9_0.fit("chunks")
    result["restored_at"].pop()
    assert_close(result, expected)


@pytest.mark.parametrize("name", v0_9_0.ASYNCHRONOUS)
def test_asynchronous_fit_resumes_as_it_did_in_the_release(name):
    expected = unpack_run(v0_9_0.FOLDER, "asynchronous", name)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_9_0.fit_asynchronously(name), expected)
    assert not any("count twice" in text for text in warnings)


@pytest.mark.parametrize("name", v0_9_0.ASYNCHRONOUS)
def test_record_replays(name):
    expected = unpack_run(v0_9_0.FOLDER, "records", name)
    assert_close(v0_9_0.replay(name), expected)


@pytest.mark.parametrize("name", v0_9_0.EARLY_STOPS)
def test_the_release_ended_with_its_best_weights_and_scored_them_in_batches_of_256(name):
    expected = read_released(v0_9_0.FOLDER, "early_stops", name)
    model = nn.Linear(6, v0_8_0.CLASSES)
    nn.utils.vector_to_parameters(torch.tensor(expected["weights"]), model.parameters())
    v0_8_0.write_files(chunk_rows=None, is_sorted=False)
    features, labels = map(torch.from_numpy, read_arrays(*v0_9_0.VAL_FILES))
    batches = torch.arange(len(labels)).split(256)
    losses = [v0_9_0.summed_loss(model(features[rows]), labels[rows]).item() for rows in batches]
    val_loss = np.average(losses, weights=[len(rows) for rows in batches])
    best = np.argmin(expected["val_loss"])
    assert expected["val_loss"][best] == pytest.approx(val_loss, rel=1e-4)
    assert expected["samples"][best] < expected["restored_at"][0]


@pytest.mark.parametrize("name", v0_9_0.EARLY_STOPS)
def test_a_summed_loss_keeps_its_scores_its_early_stop_and_its_best_weights(name):
    expected = unpack_run(v0_9_0.FOLDER, "early_stops", name)
    assert_close(v0_9_0.fit_until_early_stop(name), expected)


@pytest.mark.parametrize("name", v0_9_0.SEARCHES)
def test_search_keeps_its_first_trial_and_trains_the_others_as_the_release_did(name):
    """New trials are validated in other batches, which changes a summed loss, but neither their weights nor ranks."""
    expected = unpack_run(v0_9_0.FOLDER, "searches", name)
    assert v0_9_0.read_statuses() == ["done", "running"]
    with gives_no_warning():
        result = v0_9_0.search(name)
    values, expected_values = result.pop("value"), expected.pop("value")
    assert values[0] == expected_values[0]
    assert np.argsort(values[1:]).tolist() == np.argsort(expected_values[1:]).tolist()
    assert_close(result, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_9_0.EXPERIMENTS)
def test_experiment_is_plotted_and_completed_and_loses_no_result(name):
    unpack("experiments", name, "experiments", v0_9_0.FOLDER)
    assert [path.stem for path in commands.read_run_files()] == ["first"]
    v0_9_0.write_experiment(name)
    commands.assert_completes_experiment(runs=2)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_7_0.LOOPS)
def test_loop_resumes_to_the_weights_of_the_releases_unbroken_run(name):
    expected = unpack_run(v0_9_0.FOLDER, "loops", name)
    job = v0_7_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)
