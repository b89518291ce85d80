"""Runs, searches and experiments of version 0.9.0 resume and replay with its sample order and validation batches."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from nnlo.errors import Preempted
from tests.mpi.launch import available
from tests.released import v0_3_0, v0_7_0, v0_8_0, v0_9_0
from tests.released.trainings import assert_close, unpack
from tests.released.v0_1_0_second import read_arrays
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_9_0.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_9_0.FITS), ("chunks", 2), ("load_data", 1)])
def test_fit_resumes_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name, workers):
    unpack("fits", name, "stored", v0_9_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_9_0.fit(name, workers=workers), read_expected("fits", name))
    assert not any("count twice" in text for text in warnings)


def test_the_order_outlasts_a_second_resume():
    unpack("fits", "chunks", "stored", v0_9_0.FOLDER)
    with pytest.raises(Preempted):
        v0_9_0.fit("chunks", v0_8_0.MID_FIT + v0_8_0.SAMPLES)
    result = v0_9_0.fit("chunks")
    result["restored_at"].pop()
    assert_close(result, read_expected("fits", "chunks"))


@pytest.mark.parametrize("name", v0_9_0.ASYNCHRONOUS)
def test_asynchronous_fit_resumes_as_it_did_in_the_release(name):
    unpack("asynchronous", name, "stored", v0_9_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_9_0.fit_asynchronously(name), read_expected("asynchronous", name))
    assert not any("count twice" in text for text in warnings)


@pytest.mark.parametrize("name", v0_9_0.ASYNCHRONOUS)
def test_record_replays(name):
    unpack("records", name, "stored", v0_9_0.FOLDER)
    assert_close(v0_9_0.replay(name), read_expected("records", name))


@pytest.mark.parametrize("name", v0_9_0.EARLY_STOPS)
def test_the_release_ended_with_its_best_weights_and_scored_them_in_batches_of_256(name):
    expected = read_expected("early_stops", name)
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
    unpack("early_stops", name, "stored", v0_9_0.FOLDER)
    assert_close(v0_9_0.fit_until_early_stop(name), read_expected("early_stops", name))


@pytest.mark.parametrize("name", v0_9_0.EARLY_STOPS)
def test_the_validation_batches_outlast_a_second_resume(name):
    unpack("early_stops", name, "stored", v0_9_0.FOLDER)
    with pytest.raises(Preempted):
        v0_9_0.fit_until_early_stop(name, v0_9_0.AFTER_BEST + v0_9_0.EPOCH_SAMPLES)
    result = v0_9_0.fit_until_early_stop(name)
    result["restored_at"].pop()
    assert_close(result, read_expected("early_stops", name))


@pytest.mark.parametrize("name", v0_9_0.SEARCHES)
def test_search_resumes_to_the_scores_of_the_releases_unbroken_search(name):
    unpack("searches", name, "stored", v0_9_0.FOLDER)
    assert v0_9_0.read_statuses() == ["done", "running"]
    assert_close(v0_9_0.search(name), read_expected("searches", name))


def test_the_validation_batches_of_a_search_outlast_a_second_resume():
    unpack("searches", "validation_files", "stored", v0_9_0.FOLDER)
    with pytest.raises(Preempted):
        v0_9_0.search("validation_files", v0_9_0.MID_SEARCH)
    assert v0_9_0.read_statuses() == ["done", "done", "running"]
    assert_close(v0_9_0.search("validation_files"), read_expected("searches", "validation_files"))


@pytest.mark.parametrize("name", v0_9_0.EXPERIMENTS)
def test_experiment_continues_with_the_validation_batches_of_the_release(name):
    unpack("experiments", name, "experiments", v0_9_0.FOLDER)
    assert [path.stem for path in Path("experiments").glob("*/runs/*.json")] == ["first"]
    assert_close(v0_9_0.run_experiment(name), read_expected("experiments", name))


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_7_0.LOOPS)
def test_loop_resumes_to_the_weights_of_the_releases_unbroken_run(name):
    unpack("loops", name, "stored", v0_9_0.FOLDER)
    job = v0_7_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), read_expected("loops", name))
