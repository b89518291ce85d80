"""Trainings and loops with fixed micro-batches that version 0.5.0 left unfinished resume to that version's results."""

import json

import pytest
import torch

from tests.mpi.launch import available
from tests.released import v0_3_0, v0_5_0
from tests.released.trainings import assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs", "same_dropout")


@pytest.fixture
def same_dropout():
    """The stored results have the dropout masks of torch 2.13. From the same seed, torch 2.6 draws others."""
    torch.manual_seed(0)
    is_dropped = torch.nn.functional.dropout(torch.ones(20), 0.3) == 0
    if is_dropped.nonzero().flatten().tolist() != [0, 1, 3, 5, 19]:
        pytest.skip("this torch draws other dropout masks")


def read_expected(kind, name):
    return json.loads((v0_5_0.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_5_0.FITS), ("mean", 2)])
def test_fit_resumes_to_the_released_result(name, workers):
    unpack("fits", name, "stored", v0_5_0.FOLDER)
    assert_close(v0_5_0.fit(name, workers=workers), read_expected("fits", name))


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_5_0.LOOPS)
def test_loop_resumes_to_the_released_weights(name):
    unpack("loops", name, "stored", v0_5_0.FOLDER)
    job = v0_5_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), read_expected("loops", name))
