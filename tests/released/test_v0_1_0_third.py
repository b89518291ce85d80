"""Trainings, searches and loops that commit 88aec3ff left within an epoch resume to that commit's results."""

import json
from pathlib import Path

import pytest

from tests.mpi.launch import available
from tests.released import v0_1_0_third
from tests.released.trainings import assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_1_0_third.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize("name", v0_1_0_third.FITS)
def test_fit_resumes_to_the_released_result(name):
    unpack("fits", name, "stored", v0_1_0_third.FOLDER)
    assert_close(v0_1_0_third.fit(name), read_expected("fits", name))


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_1_0_third.SEARCHES)
def test_search_resumes_to_the_released_result(name):
    unpack("searches", name, "stored", v0_1_0_third.FOLDER)
    journal = Path("stored/trials.jsonl")
    stored_lines = len(journal.read_text().splitlines())
    points, result = v0_1_0_third.search(name)
    expected_points, expected = read_expected("searches", name)
    assert points == [{key: pytest.approx(value) for key, value in point.items()} for point in expected_points]
    assert_close(result, expected)
    added = [json.loads(line) for line in journal.read_text().splitlines()[stored_lines:]]
    assert {line["number"] for line in added} == {1, 2, 3}, "the finished trial must not be repeated"


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_1_0_third.LOOPS)
def test_loop_resumes_to_the_released_result(name):
    unpack("loops", name, "stored", v0_1_0_third.FOLDER)
    job = v0_1_0_third.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_1_0_third.read_loop_result(), read_expected("loops", name))


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", ["allreduce", "downpour"])
def test_loop_with_its_own_sampler_trains_the_rest_of_the_epoch(name):
    unpack("loops", name, "stored", v0_1_0_third.FOLDER)
    job = v0_1_0_third.launch_loop(name, arguments=["sampler"])
    assert job.code == 0, job
    assert_close(v0_1_0_third.read_loop_result(), read_expected("loops", name))
