"""Trainings, searches and loops that version 0.2.0 left unfinished resume to that version's results."""

import json

import pytest

from nnlo.errors import Preempted
from tests.mpi.launch import available
from tests.released import v0_2_0
from tests.released.trainings import assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_2_0.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize("name", v0_2_0.FITS)
def test_fit_with_a_sliced_codec_resumes_to_the_released_result(name):
    unpack("fits", name, "stored", v0_2_0.FOLDER)
    assert_close(v0_2_0.fit(name), read_expected("fits", name))


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_2_0.SEARCHES)
def test_search_of_a_function_resumes_to_the_released_result(name):
    unpack("searches", name, "stored", v0_2_0.FOLDER)
    assert v0_2_0.search(name) == read_expected("searches", name)


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_2_0.LOOPS)
def test_loop_resumes_to_the_weights_of_the_releases_unbroken_run(name):
    unpack("loops", name, "stored", v0_2_0.FOLDER)
    job = v0_2_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_2_0.read_loop_result(), read_expected("loops", name))


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", ["shuffle", "weighted"])
def test_loop_keeps_the_released_order_through_a_further_checkpoint(name):
    unpack("loops", name, "stored", v0_2_0.FOLDER)
    job = v0_2_0.launch_loop(name, interrupt_at=18)
    assert job.code == Preempted.exit_code, job
    job = v0_2_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(
        {"weights": v0_2_0.read_loop_result()["weights"]}, {"weights": read_expected("loops", name)["weights"]}
    )
