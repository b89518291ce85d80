"""Runs of version 0.8.0 resume and replay with the samples in that version's order."""

from pathlib import Path

import pytest

from nnlo.errors import Preempted
from nnlo.training.replay import read_recorded_run
from tests.released import v0_3_0, v0_7_0, v0_8_0
from tests.released.trainings import assert_close, needs_mpich, unpack_run
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")

#: A record ends with a code of two bytes and the SHA-256 of the weights.
END_BYTES = 34


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_8_0.FITS), ("chunks", 2), ("load_data", 1)])
def test_fit_resumes_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name, workers):
    expected = unpack_run(v0_8_0.FOLDER, "fits", name)
    with warnings_of_nnlo() as warnings:
        assert_close(v0_8_0.fit(name, workers=workers), expected)
    assert not any("count twice" in text for text in warnings)


def test_the_order_outlasts_a_second_resume():
    expected = unpack_run(v0_8_0.FOLDER, "fits", "chunks")
    with pytest.raises(Preempted):
        v0_8_0.fit("chunks", v0_8_0.MID_FIT + v0_8_0.SAMPLES)
    result = v0_8_0.fit("chunks")
    result["restored_at"].pop()
    assert_close(result, expected)


@pytest.mark.parametrize("name", v0_8_0.RECORDS)
def test_record_replays(name):
    """These weights are rounded, so their hash holds only for one kind of CPU. Later releases' records keep theirs."""
    expected = unpack_run(v0_8_0.FOLDER, "records", name)
    record = Path("stored/run.record")
    messages = len(read_recorded_run(record).codes)
    record.write_bytes(record.read_bytes()[:-END_BYTES])
    with warnings_of_nnlo() as warnings:
        assert_close(v0_8_0.replay(name), expected)
    assert any(f"the record ends after {messages} messages" in text for text in warnings)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_7_0.LOOPS)
def test_loop_resumes_to_the_weights_of_the_releases_unbroken_run(name):
    expected = unpack_run(v0_8_0.FOLDER, "loops", name)
    job = v0_7_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_3_0.read_loop_result(), expected)
