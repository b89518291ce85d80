"""Trainings, searches and loops that version 0.2.0 left unfinished resume to that version's results."""

import pytest

from nnlo.errors import Preempted
from tests.released import v0_2_0
from tests.released.trainings import assert_close, needs_mpich, unpack_run

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.parametrize("name", v0_2_0.FITS)
def test_fit_with_a_sliced_codec_resumes_to_the_released_result(name):
    expected = unpack_run(v0_2_0.FOLDER, "fits", name)
    assert_close(v0_2_0.fit(name), expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_2_0.SEARCHES)
def test_search_of_a_function_resumes_to_the_released_result(name):
    expected = unpack_run(v0_2_0.FOLDER, "searches", name)
    assert v0_2_0.search(name) == expected


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_2_0.LOOPS)
def test_loop_resumes_to_the_weights_of_the_releases_unbroken_run(name):
    expected = unpack_run(v0_2_0.FOLDER, "loops", name)
    job = v0_2_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_2_0.read_loop_result(), expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", ["shuffle", "weighted"])
def test_loop_keeps_the_released_order_through_a_further_checkpoint(name):
    expected = unpack_run(v0_2_0.FOLDER, "loops", name)
    job = v0_2_0.launch_loop(name, interrupt_at=18)
    assert job.code == Preempted.exit_code, job
    job = v0_2_0.launch_loop(name)
    assert job.code == 0, job
    assert_close({"weights": v0_2_0.read_loop_result()["weights"]}, {"weights": expected["weights"]})
