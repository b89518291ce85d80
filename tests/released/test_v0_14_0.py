"""Checkpoints, records, searches and experiments of version 0.14.0 open whole, and train on."""

import math
from functools import partial

import numpy as np
import pytest
from torch.optim.lr_scheduler import CosineAnnealingLR

from tests.released import commands, v0_14_0, v0_14_0_schedulers
from tests.released.trainings import (
    assert_close,
    assert_same_loop,
    assert_trains_on,
    needs_mpich,
    read_adam_steps,
    unpack_run,
)
from tests.released.v0_14_0 import FOLDER

pytestmark = pytest.mark.usefixtures("inputs")

#: Version 0.14.0 normalised each part of a batch by itself unless it was told otherwise. A resume names its choice.
RELEASED_DEFAULTS = {"split": {"sync_batchnorm": False}, "train_split_of_files": {"sync_batchnorm": False}}
#: These runs counted each update as a step of their scheduler, and go on with `aggregate`.
COUNTING = [name for name in v0_14_0.FITS if name.startswith("scheduler")]
#: The steps of this run did not wait for its slow worker, and now do.
PACED = "rate_with_slow_worker"


def assert_goes_on(found, expected):
    """The job began with the stored model, and trained on each sample as often as the release did from there."""
    assert found["opened"] == expected["opened"]
    assert_trains_on(found["result"], expected["result"])
    counts, released = (np.array(list(run["trained"]), dtype=int) for run in (found, expected))
    was_timed = released > 3  # version 0.14.0 repeated some batches to measure a slow worker
    assert counts[~was_timed].tolist() == released[~was_timed].tolist()
    assert counts[was_timed].all()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", v0_14_0.FITS)
def test_preempted_run_opens_whole_and_trains_on_the_samples_that_were_left(name):
    expected = unpack_run(FOLDER, "fits", name)
    assert expected["result"]["restored_at"][0] not in expected["result"]["samples"]
    assert_goes_on(v0_14_0.fit(name), expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", [name for name in v0_14_0.FITS if name not in (*COUNTING, PACED)])
def test_preempted_run_has_the_state_of_its_optimizer_its_schedule_and_its_rules(name):
    """The weights and rates after the resume depend on that state."""
    expected = unpack_run(FOLDER, "fits", name)
    assert_close(v0_14_0.fit(name, **RELEASED_DEFAULTS.get(name, {}))["result"], expected["result"])


def test_run_with_a_split_keeps_its_rows_if_the_files_come_in_another_order(monkeypatch):
    expected = unpack_run(FOLDER, "fits", "train_split_of_files")
    monkeypatch.setattr(v0_14_0, "TRAIN_FILES", list(v0_14_0.TRAIN_FILES)[::-1])
    found = v0_14_0.fit("train_split_of_files")
    assert "0" in expected["trained"]
    assert [count == "0" for count in found["trained"]] == [count == "0" for count in expected["trained"]]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", COUNTING)
def test_run_whose_scheduler_counted_updates_keeps_its_schedule_and_its_optimizer(name):
    """Its steps wait for no worker, so the weights are only close to those of the release."""
    expected = unpack_run(FOLDER, "fits", name)["result"]
    stored_steps = read_adam_steps()
    result = v0_14_0.fit(name)["result"]
    ranks, options = v0_14_0.FITS[name]
    last_updates = [samples // options["batch"] - 1 for samples in expected["samples"][1:]]
    assert result["lr"][1:] == pytest.approx([0.02 * 0.98**update for update in last_updates], rel=1e-9)
    batches_left = (expected["samples"][-1] - expected["restored_at"][0]) // options["batch"]
    assert read_adam_steps() == stored_steps + math.ceil(batches_left / (ranks - 1))
    assert result["weights"] == pytest.approx(expected["weights"], abs=0.02)


def test_run_that_stepped_its_scheduler_by_step_keeps_that_without_the_option():
    expected = unpack_run(FOLDER, "finished", "scheduler_2")
    assert v0_14_0.fit("scheduler_2", scheduler_interval=None)["result"] == expected["reopened"]


def test_run_that_did_not_wait_for_a_slow_worker_keeps_its_rate_and_its_optimizer():
    expected = unpack_run(FOLDER, "fits", PACED)["result"]
    assert read_adam_steps() > 0
    result = v0_14_0.fit(PACED)["result"]
    assert result["lr"] == expected["lr"]
    assert read_adam_steps() == sum(result["updates"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", v0_14_0.FITS)
def test_finished_run_gives_its_result_again_and_trains_a_further_epoch(name):
    expected = unpack_run(FOLDER, "finished", name)
    assert v0_14_0.fit(name)["result"] == expected["reopened"]
    assert_goes_on(v0_14_0.extend(name), expected["extended"])


@pytest.mark.parametrize("name", v0_14_0_schedulers.RUNS)
def test_finished_run_opens_and_extends_with_a_scheduler_that_it_has_stepped_by_epoch(name):
    expected = unpack_run(FOLDER, "schedulers", name)
    found = v0_14_0_schedulers.reopen_and_extend(name)
    assert found["reopened"] == expected["reopened"]
    assert_close(found["extended"], expected["extended"])
    assert_close(found["again"], expected["again"])


def test_such_a_run_keeps_its_interval_if_its_script_computes_the_length_from_the_epochs(monkeypatch):
    unpack_run(FOLDER, "schedulers", "cosine_of_all_steps")
    for epochs in (4, 5):
        cosine = partial(CosineAnnealingLR, T_max=24 * epochs)
        monkeypatch.setitem(v0_14_0_schedulers.RUNS, "computed", (0, cosine, {}))
        rates = v0_14_0_schedulers.fit("computed", epochs=epochs)["lr"]
        assert rates[-1] == pytest.approx(0.001 * (1 + math.cos(math.pi * (epochs - 1) / (24 * epochs))))


@pytest.mark.parametrize("name", v0_14_0.RECORDS)
def test_record_replays_to_the_weights_and_the_running_statistics_that_it_ended_with(name):
    expected = unpack_run(FOLDER, "records", name)
    result = v0_14_0.train_exactly(name, replay="stored/run.record")
    assert (result["weights"], result["buffers"]) == (expected["weights"], expected["buffers"])
    assert_close(result, expected)


@pytest.mark.parametrize("name", v0_14_0.COUNTING_RECORDS)
def test_record_whose_steps_counted_their_updates_replays_with_its_length_its_rates_and_its_average(name):
    """The replay itself raises an error unless the master's weights have the recorded bits."""
    expected = unpack_run(FOLDER, "counting_records", name)
    result = v0_14_0.train_counting(name, replay="stored/run.record")
    assert result["lr"] == expected["lr"]
    assert_close(result, expected)


def test_checkpoint_of_such_a_replay_goes_on_from_the_rounds_that_it_has_counted():
    unpack_run(FOLDER, "counting_records", "resumed")
    v0_14_0.train_counting("resumed", replay="stored/run.record")
    result = v0_14_0.train_counting("resumed", rounds=54, restore="checkpoints")
    assert result["samples"][-1] == 54 * 8
    assert result["lr"][-1] == 2.0**-5 * 0.5 ** (53 // 11)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_14_0.LOOPS)
def test_loop_goes_on_after_its_last_step_with_its_optimizer_and_its_scheduler(name):
    expected = unpack_run(FOLDER, "loops", name)
    assert expected["steps"] == [0, 2 if name.startswith("within_pass") else 0, 6]
    job = v0_14_0.launch_loop(name)
    assert job.code == 0, job
    assert_same_loop(name, v0_14_0.read_loop_result(), expected)


@pytest.mark.parametrize("name", v0_14_0.SEARCHES)
def test_search_keeps_its_trials_and_trains_only_the_epochs_that_were_left(name):
    expected = unpack_run(FOLDER, "searches", name)
    complete = 2 if name == "preempted" else v0_14_0.TRIALS
    result = v0_14_0.search()
    assert result["trials"][:complete] == expected["trials"][:complete]
    assert [(trial["status"], trial["epochs"]) for trial in result["trials"]] == [("done", 3)] * v0_14_0.TRIALS
    assert result["epochs_begun"] == expected["epochs_begun"]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", v0_14_0.EXPERIMENTS)
def test_experiment_is_plotted_and_completed_and_loses_no_result(name):
    expected = unpack_run(FOLDER, "experiments", name, "experiments")
    assert_close(commands.experiment_result(), expected)
    commands.assert_completes_experiment(runs=4)
