"""Trainings, searches and loops that version 0.4.0 left unfinished resume to that version's results."""

import json

import pytest

from nnlo.errors import Preempted
from tests.mpi.launch import available
from tests.released import v0_3_0, v0_4_0
from tests.released.trainings import MID_EPOCH, SAMPLES, assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_4_0.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize("name", v0_4_0.FITS)
def test_fit_with_split_batches_resumes_to_the_released_result(name):
    unpack("fits", name, "stored", v0_4_0.FOLDER)
    options = {"gather_loss": False} if name == "large_outputs" else {}  # as version 0.4.0 had decided
    assert_close(v0_4_0.fit(name, **options), read_expected("fits", name))


@pytest.mark.slow
def test_loss_of_large_outputs_stays_local_through_a_further_checkpoint():
    unpack("fits", "large_outputs", "stored", v0_4_0.FOLDER)
    with pytest.raises(Preempted):
        v0_4_0.fit("large_outputs", interrupt_at=MID_EPOCH + SAMPLES, gather_loss=False)
    result = v0_4_0.fit("large_outputs")
    assert_close({**result, "restored_at": result["restored_at"][:1]}, read_expected("fits", "large_outputs"))


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_4_0.SEARCHES)
def test_search_resumes_to_the_released_figures(name):
    if name == "keras":
        pytest.importorskip("keras")
    unpack("searches", name, "stored", v0_4_0.FOLDER)
    assert_close(v0_4_0.finish_search(name), read_expected("searches", name))


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_4_0.LOOPS)
def test_loop_resumes_to_the_released_weights(name):
    unpack("loops", name, "stored", v0_4_0.FOLDER)
    job = v0_4_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), read_expected("loops", name))
