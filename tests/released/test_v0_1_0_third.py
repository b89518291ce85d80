"""Trainings, searches and loops that commit 88aec3ff left within an epoch open whole, and train on."""

import json
from pathlib import Path

import numpy as np
import pytest

from tests.released import v0_1_0_third
from tests.released.trainings import assert_close, assert_trains_on, needs_mpich, read_adam_steps, unpack_run

pytestmark = pytest.mark.usefixtures("inputs")


def assert_loop_went_on(name, expected):
    """In `allreduce`, the release gave each worker one of the last two samples of an epoch; today one gets both."""
    result = v0_1_0_third.read_loop_result()
    if name != "allreduce":
        assert_close(result, expected)
        return
    assert_trains_on(result, expected)
    assert result["updates"] == expected["updates"]
    assert result["weights"] == pytest.approx(expected["weights"], abs=0.01)
    state = json.loads(Path("result.json").read_text())
    assert state["adam_steps"] == [sum(expected["updates"])] * 4
    assert state["lr"] == [0.02 * 0.5**3]


@pytest.mark.parametrize("name", [name for name in v0_1_0_third.FITS if name != "paced"])
def test_fit_resumes_to_the_released_result(name):
    expected = unpack_run(v0_1_0_third.FOLDER, "fits", name)
    assert_close(v0_1_0_third.fit(name), expected)


def test_fit_that_did_not_wait_for_a_slow_worker_keeps_its_optimizer():
    """Its steps now wait for all workers, so the weights are only close to those of the release."""
    expected = unpack_run(v0_1_0_third.FOLDER, "fits", "paced")
    result = v0_1_0_third.fit("paced")
    assert_trains_on(result, expected)
    assert read_adam_steps() == sum(result["updates"])
    assert result["weights"] == pytest.approx(expected["weights"], abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_1_0_third.SEARCHES)
def test_search_keeps_its_first_trial_resumes_its_second_and_runs_the_others(name):
    expected = unpack_run(v0_1_0_third.FOLDER, "searches", name)
    journal = Path("stored/trials.jsonl")
    stored_lines = len(journal.read_text().splitlines())
    points, result = v0_1_0_third.search(name)
    expected_points, expected = expected
    assert points == [{key: pytest.approx(value) for key, value in point.items()} for point in expected_points]
    assert result["values"][:2] == pytest.approx(expected["values"][:2], rel=1e-4)
    assert np.isfinite(result["values"]).all()
    added = [json.loads(line) for line in journal.read_text().splitlines()[stored_lines:]]
    assert {line["number"] for line in added} == {1, 2, 3}, "the finished trial must not be repeated"


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_1_0_third.LOOPS)
def test_loop_resumes_with_its_optimizer_its_scheduler_and_its_position(name):
    expected = unpack_run(v0_1_0_third.FOLDER, "loops", name)
    job = v0_1_0_third.launch_loop(name)
    assert job.code == 0, job
    assert_loop_went_on(name, expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", ["allreduce", "downpour"])
def test_loop_with_its_own_sampler_trains_the_rest_of_the_epoch(name):
    expected = unpack_run(v0_1_0_third.FOLDER, "loops", name)
    job = v0_1_0_third.launch_loop(name, arguments=["sampler"])
    assert job.code == 0, job
    assert_loop_went_on(name, expected)
