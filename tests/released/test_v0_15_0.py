"""Checkpoints, records and searches of version 0.15.0 open whole, and train on."""

import shutil
from pathlib import Path

import pytest

from nnlo.comm.virtual import VirtualWorld
from tests.released import v0_13_0, v0_14_0, v0_15_0
from tests.released.trainings import EPOCHS, assert_close, needs_mpich, unpack_run
from tests.released.v0_15_0 import FOLDER

pytestmark = pytest.mark.usefixtures("inputs")

#: The release's virtual ranks all updated one loss object, and so did its probes.
AS_RELEASED = [name for name in v0_15_0.FITS if name != "loss_with_buffers"]


def assert_goes_on(found, expected, stored_epochs):
    """The job began with the stored model, trained on the samples that were left, and has the release's result.

    The release counted a skipped step once for each of its two workers, which stays so in the `stored_epochs`.
    """
    refused = expected["result"]["refused"]
    refused[stored_epochs:] = [count // 2 for count in refused[stored_epochs:]]
    assert found["opened"] == expected["opened"]
    assert found["trained"] == expected["trained"]
    assert_close(found["result"], expected["result"])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", AS_RELEASED)
def test_preempted_run_opens_whole_and_trains_on_the_samples_that_were_left(name):
    expected = unpack_run(FOLDER, "fits", name)
    assert expected["result"]["restored_at"][0] not in expected["result"]["samples"]
    assert_goes_on(v0_15_0.fit(name), expected, stored_epochs=1)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", AS_RELEASED)
def test_finished_run_gives_its_result_again_and_trains_a_further_epoch(name):
    expected = unpack_run(FOLDER, "finished", name)
    assert v0_15_0.fit(name)["result"] == expected["reopened"]
    assert_goes_on(v0_15_0.fit(name, epochs=EPOCHS + 1), expected["extended"], stored_epochs=EPOCHS)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("kind", "epochs"), [("fits", EPOCHS), ("finished", EPOCHS + 1)])
def test_run_without_the_buffers_of_its_loss_opens_whole_and_trains_on_as_one_worker_does(kind, epochs, monkeypatch):
    expected = unpack_run(FOLDER, kind, "loss_with_buffers")
    if kind == "finished":
        assert v0_15_0.fit("loss_with_buffers")["result"] == expected["reopened"]
        expected = expected["extended"]
    found = v0_15_0.fit("loss_with_buffers", epochs=epochs)
    assert (found["opened"], found["trained"]) == (expected["opened"], expected["trained"])

    shutil.rmtree("stored")
    unpack_run(FOLDER, kind, "loss_with_buffers")
    monkeypatch.setattr(v0_13_0, "build_world", lambda *_: VirtualWorld(2))
    assert_close(found["result"], v0_15_0.fit("loss_with_buffers", epochs=epochs)["result"])


@pytest.mark.parametrize("name", v0_15_0.SIGNALLED)
def test_checkpoint_that_a_signal_has_left_goes_on_and_is_removed(name):
    expected = unpack_run(FOLDER, "signalled", name)
    assert_goes_on(v0_15_0.fit_without_checkpoints(name), expected, stored_epochs=1)
    assert len(list(Path("stored").glob("*_weights.pt"))) == 1
    assert list(Path("stored").glob("*_checkpoint")) == []


@pytest.mark.parametrize("name", v0_15_0.RECORDS)
def test_record_replays_to_the_weights_and_the_running_statistics_that_it_ended_with(name):
    expected = unpack_run(FOLDER, "records", name)
    result = v0_15_0.train_exactly(name, replay="stored/run.record")
    assert (result["weights"], result["buffers"]) == (expected["weights"], expected["buffers"])
    assert_close(result, expected)


@pytest.mark.slow
@needs_mpich
@pytest.mark.parametrize("name", v0_15_0.LOOPS)
def test_loop_goes_on_after_its_last_step_with_its_optimizer_and_its_scheduler(name):
    expected = unpack_run(FOLDER, "loops", name)
    job = v0_14_0.launch_loop(name)
    assert job.code == 0, job
    assert_close(v0_14_0.read_loop_result(), expected)


@pytest.mark.parametrize("name", v0_15_0.SEARCHES)
def test_search_of_the_batch_keeps_its_trials_and_trains_only_the_epochs_that_were_left(name):
    expected = unpack_run(FOLDER, "searches", name)
    complete = 2 if name == "preempted" else v0_15_0.TRIALS
    result = v0_15_0.search()
    assert result["trials"][:complete] == expected["trials"][:complete]
    assert [(trial["status"], trial["epochs"]) for trial in result["trials"]] == [("done", EPOCHS)] * v0_15_0.TRIALS
    assert result["epochs_begun"] == expected["epochs_begun"]
