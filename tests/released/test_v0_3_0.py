"""Trainings and loops that version 0.3.0 left unfinished resume to the results of that version's unbroken runs."""

import pytest

from tests.released import v0_3_0
from tests.released.trainings import assert_close, assert_trains_on, needs_mpich, unpack_run

pytestmark = pytest.mark.usefixtures("inputs")


@pytest.mark.parametrize("name", v0_3_0.FITS)
def test_fit_with_split_batches_resumes_to_the_released_result(name):
    expected = unpack_run(v0_3_0.FOLDER, "fits", name)
    options = {"gather_loss": False} if name == "dice" else {}  # version 0.3.0 gathered no loss
    assert_close(v0_3_0.fit(name, **options), expected)


@pytest.mark.parametrize("name", ["arrays", "sync_batchnorm"])
def test_fit_with_split_batches_resumes_on_fewer_workers(name):
    expected = unpack_run(v0_3_0.FOLDER, "fits", name)
    assert_close(v0_3_0.fit(name, workers=2), expected)


def test_loss_that_the_release_computed_from_each_part_trains_on_with_the_whole_batch():
    expected = unpack_run(v0_3_0.FOLDER, "fits", "dice")
    assert_trains_on(v0_3_0.fit("dice"), expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize(("name", "ranks"), [*((name, None) for name in v0_3_0.LOOPS), ("split_drawn", 3)])
def test_loop_resumes_to_the_released_weights_and_state(name, ranks):
    expected = unpack_run(v0_3_0.FOLDER, "loops", name)
    job = v0_3_0.launch_loop(name, ranks=ranks)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)
