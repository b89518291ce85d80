"""Trainings and loops that version 0.3.0 left unfinished resume to the results of that version's unbroken runs."""

import json

import pytest

from nnlo.errors import Preempted
from tests.mpi.launch import available
from tests.released import v0_3_0
from tests.released.trainings import MID_EPOCH, SAMPLES, assert_close, unpack

pytestmark = pytest.mark.usefixtures("inputs")
needs_mpich = pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")


def read_expected(kind, name):
    return json.loads((v0_3_0.FOLDER / f"{kind}.json").read_text())[name]


@pytest.mark.parametrize("name", v0_3_0.FITS)
def test_fit_with_split_batches_resumes_to_the_released_result(name):
    unpack("fits", name, "stored", v0_3_0.FOLDER)
    assert_close(v0_3_0.fit(name), read_expected("fits", name))


@pytest.mark.parametrize("name", ["arrays", "sync_batchnorm"])
def test_fit_with_split_batches_resumes_on_fewer_workers(name):
    unpack("fits", name, "stored", v0_3_0.FOLDER)
    assert_close(v0_3_0.fit(name, workers=2), read_expected("fits", name))


def test_loss_of_each_part_stays_local_through_a_further_checkpoint():
    unpack("fits", "dice", "stored", v0_3_0.FOLDER)
    with pytest.raises(Preempted):
        v0_3_0.fit("dice", interrupt_at=MID_EPOCH + SAMPLES)
    result = v0_3_0.fit("dice")
    assert_close({**result, "restored_at": result["restored_at"][:1]}, read_expected("fits", "dice"))


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize(("name", "ranks"), [*((name, None) for name in v0_3_0.LOOPS), ("split_drawn", 3)])
def test_loop_resumes_to_the_released_weights_and_state(name, ranks):
    unpack("loops", name, "stored", v0_3_0.FOLDER)
    job = v0_3_0.launch_loop(name, ranks=ranks)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), read_expected("loops", name))
