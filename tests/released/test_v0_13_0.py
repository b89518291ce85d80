"""Checkpoints, records and searches of version 0.13.0 open whole, and go on as they did in that version."""

import numpy as np
import pytest
from torch import nn

from tests.released import v0_13_0
from tests.released.trainings import (
    SAMPLES,
    assert_close,
    assert_same_loop,
    assert_trains_on,
    needs_mpich,
    read_adam_steps,
    unpack_run,
)

pytestmark = pytest.mark.usefixtures("inputs")

#: The steps of this run did not wait for its slow worker. Its resumed steps do, so they give other weights.
PACED = "chosen_with_slow_worker"


def without_later_statistics(result):
    """Leave out the running statistics after the resume, and the validations that have used them."""
    (restored_at,) = result["restored_at"]
    stored_epochs = sum(samples <= restored_at for samples in result["samples"])
    kept = {key: values for key, values in result.items() if key != "buffers"}
    return {**kept, "val_loss": result["val_loss"][:stored_epochs]}


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("kind", "name"), [*(("fits", name) for name in v0_13_0.FITS), *(("stopped", name) for name in v0_13_0.STOPPED)]
)
def test_model_with_batch_norm_opens_whole_within_an_epoch_and_resumes_to_the_weights_of_the_release(kind, name):
    """The final weights depend on the stored state of the optimizers, and on the position in the data."""
    expected = unpack_run(v0_13_0.FOLDER, kind, name)
    assert SAMPLES < expected["restored_at"][0] < 2 * SAMPLES
    options = {"sync_batchnorm": False} if name == "asynchronous_teams" else {}  # as the teams of the release trained
    result = v0_13_0.fit(name, **options)
    assert result["opened weights"] == expected["opened weights"]
    assert result["opened buffers"] == expected["opened buffers"]
    if name in v0_13_0.KEEP_STATISTICS:
        assert_close(result, expected)
    elif name == PACED:
        assert_trains_on(result, expected)
        assert read_adam_steps() == sum(result["updates"])
    else:
        assert_close(without_later_statistics(result), without_later_statistics(expected))
        assert np.isfinite([*result["buffers"], *result["val_loss"]]).all()


def test_synchronous_steps_that_the_release_has_chosen_take_a_summed_loss():
    """The release has accepted such a loss for them, so a resume must not refuse it."""
    expected = unpack_run(v0_13_0.FOLDER, "fits", "chosen_synchronous")
    result = v0_13_0.fit("chosen_synchronous", loss=nn.MSELoss(reduction="sum"))
    assert (result["restored_at"], result["updates"]) == (expected["restored_at"], expected["updates"])


@pytest.mark.sampled(6)
@pytest.mark.parametrize("name", v0_13_0.RECORDS)
def test_record_replays_to_the_weights_and_the_running_statistics_that_it_ended_with(name):
    expected = unpack_run(v0_13_0.FOLDER, "records", name)
    result = v0_13_0.replay(name)
    assert result["weights"] == expected["weights"]
    assert result["buffers"] == expected["buffers"]
    assert_close(result, expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_13_0.LOOPS)
def test_loop_that_was_left_by_break_goes_on_with_its_next_epoch(name):
    expected = unpack_run(v0_13_0.FOLDER, "loops", name)
    assert expected["steps"] == [0, 0, 6, 6]
    job = v0_13_0.launch_loop(name)
    assert job.code == 0, job
    assert_same_loop(name, v0_13_0.read_loop_result(), expected)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", v0_13_0.SEARCHES)
def test_search_keeps_its_complete_and_pruned_trials_and_runs_only_the_others(name):
    """A later version may choose other points after the preempted trial."""
    if name.startswith("optuna"):
        pytest.importorskip("optuna")
    preempted = v0_13_0.PREEMPTED_TRIAL
    expected = unpack_run(v0_13_0.FOLDER, "searches", name)["trials"]
    assert {trial["status"] for trial in expected[:preempted]} == {"done", "pruned"}
    result = v0_13_0.search(name)
    trials = result["trials"]
    assert trials[:preempted] == expected[:preempted]
    assert [trials[preempted][key] for key in ("width", "lr")] == [expected[preempted][key] for key in ("width", "lr")]
    assert len(trials) == v0_13_0.TRIALS
    assert {trial["status"] for trial in trials} == {"done", "pruned"}
    assert result["begun"] == v0_13_0.TRIALS - preempted
