"""Trainings and loops with a collate_fn or augmentation that version 0.6.0 left unfinished resume to its results."""

import pytest

from tests.released import v0_3_0, v0_6_0
from tests.released.trainings import assert_close, needs_mpich, unpack_run

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_6_0.FITS), ("augmented", 2)])
def test_fit_resumes_to_the_released_result(name, workers):
    expected = unpack_run(v0_6_0.FOLDER, "fits", name)
    assert_close(v0_6_0.fit(name, workers=workers), expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_6_0.LOOPS)
def test_loop_resumes_to_the_released_weights(name):
    expected = unpack_run(v0_6_0.FOLDER, "loops", name)
    job = v0_6_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)
