"""Runs and searches of version 0.10.0 resume to that version's results, and its records replay."""

import numpy as np
import pytest

from nnlo.errors import Preempted
from tests.released import v0_8_0, v0_9_0, v0_10_0
from tests.released.trainings import assert_close, gives_no_warning, read_released, unpack, unpack_run
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def resume(kind, name, run, **changes):
    """The result of a stored run. It must give no warning."""
    unpack(kind, name, "stored", v0_10_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        result = run(name, **changes)
    assert warnings == []
    return result


def assert_resumes(kind, name, run, **changes):
    assert_close(resume(kind, name, run, **changes), read_released(v0_10_0.FOLDER, kind, name))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_10_0.FITS), ("contiguous_own_shards", 2)])
def test_split_batches_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name, workers):
    assert_resumes("fits", name, v0_10_0.fit, workers=workers)


def test_the_order_outlasts_a_second_resume():
    expected = unpack_run(v0_10_0.FOLDER, "fits", "contiguous_own_shards")
    with pytest.raises(Preempted):
        v0_10_0.fit("contiguous_own_shards", v0_8_0.MID_FIT + v0_8_0.SAMPLES)
    result = v0_10_0.fit("contiguous_own_shards")
    result["restored_at"].pop()
    assert_close(result, expected)


@pytest.mark.parametrize("name", v0_9_0.ASYNCHRONOUS)
def test_asynchronous_fit_resumes_as_it_did_in_the_release(name):
    assert_resumes("asynchronous", name, v0_9_0.fit_asynchronously)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", v0_10_0.RECORDS)
def test_record_replays(name):
    assert_resumes("records", name, v0_10_0.replay)


@pytest.mark.parametrize("name", v0_10_0.GENERATORS)
def test_generator_restarts_its_epoch_as_it_did_in_the_release(name):
    assert_resumes("generators", name, v0_10_0.fit_generator)


@pytest.mark.parametrize("name", [name for name, options in v0_10_0.RULES.items() if "save_best" in options])
def test_the_release_was_interrupted_between_its_best_epoch_and_its_early_stop(name):
    expected = read_released(v0_10_0.FOLDER, "rules", name)
    assert expected["best_samples"] < expected["restored_at"][0] < expected["samples"][-1]
    assert len(expected["samples"]) < 10


@pytest.mark.parametrize("name", v0_10_0.RULES)
def test_rules_keep_their_best_scores_their_patience_and_their_best_weights(name):
    assert_resumes("rules", name, v0_10_0.fit_by_rule)


@pytest.mark.parametrize("name", v0_10_0.FINISHED)
def test_finished_run_gives_its_result_again(name):
    expected = unpack_run(v0_10_0.FOLDER, "finished", name)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_10_0.finish(name), expected["repeated"])
    assert [text for text in warnings if "nothing is trained" not in text] == []


@pytest.mark.parametrize("name", v0_10_0.FINISHED)
def test_finished_run_extends_to_the_result_of_the_releases_unbroken_run(name):
    assert_close(resume("finished", name, v0_10_0.extend), read_released(v0_10_0.FOLDER, "finished", name)["extended"])


@pytest.mark.parametrize("name", v0_10_0.KERAS_FITS)
def test_callbacks_of_keras_keep_their_best_scores_their_patience_and_their_best_weights(name):
    pytest.importorskip("keras")
    expected = read_released(v0_10_0.FOLDER, "keras", name)
    assert expected["samples"][np.argmin(expected["val_loss"])] < expected["restored_at"][0]
    assert expected["lr"][-1] < expected["lr"][0]
    assert_resumes("keras", name, v0_10_0.fit_keras)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("name", "statuses"),
    [("folds", {"done", "running"}), ("asha", {"resting", "running"}), ("tpe", {"done", "running"})],
)
def test_search_resumes_to_the_trials_of_the_releases_unbroken_search(name, statuses):
    if name == "tpe":
        pytest.importorskip("optuna")
    expected = unpack_run(v0_10_0.FOLDER, "searches", name)
    assert set(v0_9_0.read_statuses()) >= statuses
    with gives_no_warning():
        assert_close(v0_10_0.search(name), expected)
