"""Runs and experiments of version 0.11.0 resume to that version's results, and its records replay."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from nnlo import MPIManager
from nnlo.errors import Preempted
from tests.mpi.launch import available
from tests.released import v0_1_0_third, v0_11_0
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


@pytest.mark.parametrize("name", v0_11_0.UNEQUAL_SHARDS)
def test_unequal_shards_resume_within_an_epoch_to_the_result_of_the_releases_unbroken_run(name):
    """Such shards may deserve a warning, but their numbers stay."""
    unpack("unequal_shards", name, "stored", v0_11_0.FOLDER)
    assert_close(v0_11_0.fit_unequal_shards(name), read_expected("unequal_shards", name))


@pytest.mark.parametrize("name", v0_11_0.GANS)
def test_gan_resumes_with_both_optimizers_and_its_noise(name):
    assert_resumes("gans", name, v0_11_0.fit_gan)


@pytest.mark.slow
@pytest.mark.skipif("mpich" not in available(), reason="MPICH is not installed here")
@pytest.mark.parametrize("name", v0_11_0.LOOPS)
def test_loop_resumes_as_it_did_in_the_release(name):
    unpack("loops", name, "stored", v0_11_0.FOLDER)
    job = v0_11_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_1_0_third.read_loop_result(), read_expected("loops", name))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "complete_runs"), v0_11_0.EXPERIMENTS.items())
def test_experiment_trains_only_its_missing_runs_and_reaches_the_numbers_of_the_release(name, complete_runs):
    unpack("experiments", name, "experiments", v0_11_0.FOLDER)
    (folder,) = Path("experiments").iterdir()
    assert len(list(folder.glob("runs/*.json"))) == complete_runs
    with patch.object(MPIManager, "train", autospec=True, side_effect=MPIManager.train) as train:
        result = v0_11_0.run_experiment()
    assert train.call_count == v0_11_0.EXPERIMENT_RUNS - complete_runs
    assert list(Path("experiments").iterdir()) == [folder]
    assert_close(result, read_expected("experiments", name))
