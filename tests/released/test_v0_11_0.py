"""Runs of version 0.11.0 resume to that version's results, its records replay, and its experiments open."""

import pytest

from nnlo.errors import Preempted
from tests.released import commands, v0_1_0_third, v0_11_0
from tests.released.trainings import assert_close, needs_mpich, unpack, unpack_run
from tests.support.loops import warnings_of_nnlo

pytestmark = pytest.mark.usefixtures("inputs")


def assert_resumes(kind, name, run, **changes):
    expected = unpack_run(v0_11_0.FOLDER, kind, name)
    with warnings_of_nnlo() as warnings:
        assert_close(run(name, **changes), expected)
    assert warnings == []


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("name", "workers"), [*((name, 3) for name in v0_11_0.FITS), ("one_batch_split", 2)])
def test_buffered_files_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name, workers):
    assert_resumes("fits", name, v0_11_0.fit, workers=workers)


@pytest.mark.parametrize("name", ["one_batch", "one_batch_batch_norm_split"])
def test_the_order_outlasts_a_second_resume(name):
    expected = unpack_run(v0_11_0.FOLDER, "fits", name)
    with pytest.raises(Preempted):
        v0_11_0.fit(name, v0_11_0.MID_FIT + v0_11_0.SAMPLES)
    result = v0_11_0.fit(name)
    result["restored_at"].pop()
    assert_close(result, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", v0_11_0.LARGE_FITS)
def test_large_samples_keep_their_order_with_the_real_limits_of_memory(name):
    assert_resumes("large_samples", name, v0_11_0.fit_large_samples)


@pytest.mark.parametrize("name", v0_11_0.RECORDS)
def test_record_replays(name):
    assert_resumes("records", name, v0_11_0.replay)


@pytest.mark.parametrize("name", v0_11_0.UNEQUAL_SHARDS)
def test_unequal_shards_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name):
    """Such shards may deserve a warning, but their numbers stay."""
    expected = unpack_run(v0_11_0.FOLDER, "unequal_shards", name)
    assert_close(v0_11_0.fit_unequal_shards(name), expected)


@pytest.mark.parametrize("name", v0_11_0.GANS)
def test_gan_resumes_with_both_optimizers_and_its_noise(name):
    assert_resumes("gans", name, v0_11_0.fit_gan)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_11_0.LOOPS)
def test_loop_resumes_as_it_did_in_the_release(name):
    expected = unpack_run(v0_11_0.FOLDER, "loops", name)
    job = v0_11_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_1_0_third.read_loop_result(), expected)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("name", "complete_runs"), v0_11_0.EXPERIMENTS.items())
def test_experiment_is_plotted_and_completed_and_loses_no_result(name, complete_runs):
    unpack("experiments", name, "experiments", v0_11_0.FOLDER)
    assert len(commands.read_run_files()) == complete_runs
    v0_11_0.write_experiment()
    commands.assert_completes_experiment(v0_11_0.EXPERIMENT_RUNS)
