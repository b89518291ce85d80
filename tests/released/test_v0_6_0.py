"""Trainings and loops with a collate_fn or augmentation that version 0.6.0 left unfinished resume to its results."""

import json

import pytest

from tests.mpi.launch import available
from tests.released import v0_3_0, v0_6_0
from tests.released.trainings import assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_6_0.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_6_0.FITS), ("augmented", 2)])
def test_fit_resumes_to_the_released_result(name, workers):
    unpack("fits", name, "stored", v0_6_0.FOLDER)
    assert_close(v0_6_0.fit(name, workers=workers), read_expected("fits", name))


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_6_0.LOOPS)
def test_loop_resumes_to_the_released_weights(name):
    unpack("loops", name, "stored", v0_6_0.FOLDER)
    job = v0_6_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), read_expected("loops", name))
