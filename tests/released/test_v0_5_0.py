"""Trainings and loops with fixed micro-batches that version 0.5.0 left unfinished resume to that version's results."""

import pytest
import torch

from tests.released import v0_3_0, v0_5_0
from tests.released.trainings import assert_close, needs_mpich, unpack_run

pytestmark = pytest.mark.usefixtures("inputs", "same_dropout")


@pytest.fixture
def same_dropout():
    """The stored results have the dropout masks of torch 2.13. From the same seed, torch 2.6 draws others."""
    torch.manual_seed(0)
    is_dropped = torch.nn.functional.dropout(torch.ones(20), 0.3) == 0
    if is_dropped.nonzero().flatten().tolist() != [0, 1, 3, 5, 19]:
        pytest.skip("this torch draws other dropout masks")


@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_5_0.FITS), ("mean", 2)])
def test_fit_resumes_to_the_released_result(name, workers):
    expected = unpack_run(v0_5_0.FOLDER, "fits", name)
    assert_close(v0_5_0.fit(name, workers=workers), expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_5_0.LOOPS)
def test_loop_resumes_to_the_released_weights(name):
    expected = unpack_run(v0_5_0.FOLDER, "loops", name)
    job = v0_5_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)
