"""Runs of version 0.11.0 resume to that version's results, without a warning, and its records replay."""

import json

import pytest

from nnlo.errors import Preempted
from tests.released import v0_11_0
from tests.released.trainings import assert_close, unpack
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def read_expected(kind, name):
    return json.loads((v0_11_0.FOLDER / f"{kind}.json").read_text())[name]


def assert_resumes(kind, name, run, **changes):
    unpack(kind, name, "stored", v0_11_0.FOLDER)
    with warnings_of_nnlo() as warnings:
        assert_close(run(name, **changes), read_expected(kind, name))
    assert warnings == []


@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_11_0.FITS), ("one_batch_split", 2)])
def test_buffered_files_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name, workers):
    assert_resumes("fits", name, v0_11_0.fit, workers=workers)


@pytest.mark.parametrize("name", ["one_batch", "one_batch_batch_norm_split"])
def test_the_order_outlasts_a_second_resume(name):
    unpack("fits", name, "stored", v0_11_0.FOLDER)
    with pytest.raises(Preempted):
        v0_11_0.fit(name, v0_11_0.MID_FIT + v0_11_0.SAMPLES)
    result = v0_11_0.fit(name)
    result["restored_at"].pop()
    assert_close(result, read_expected("fits", name))


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_11_0.LARGE_FITS)
def test_large_samples_keep_their_order_with_the_real_limits_of_memory(name):
    assert_resumes("large_samples", name, v0_11_0.fit_large_samples)


@pytest.mark.parametrize("name", v0_11_0.RECORDS)
def test_record_replays(name):
    assert_resumes("records", name, v0_11_0.replay)
