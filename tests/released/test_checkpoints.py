"""Checkpoints and records of format 1 lead to the results that the release reaches from them."""

import shutil

import h5py
import pytest

from tests.released.trainings import (
    CHECKPOINTS,
    FORMAT1,
    RECORDS,
    TRAIN_FILES,
    assert_close,
    read_expected,
    train,
    unpack,
    widen_files,
)

pytestmark = pytest.mark.usefixtures("inputs")


def prepare_checkpoint(name):
    unpack("checkpoints", name, "checkpoint")
    if CHECKPOINTS[name].wide:
        widen_files()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", CHECKPOINTS)
@pytest.mark.slow
@pytest.mark.usefixtures("averaged_statistics")
def test_checkpoint_resumes_to_the_released_result(name, caplog):
    prepare_checkpoint(name)
    result = train(CHECKPOINTS[name], checkpoint="checkpoint", restore="auto")
    assert_close(result, read_expected("checkpoints")[name])
    assert "other training files" not in caplog.text


@pytest.mark.parametrize("name", ["single_process", "synchronous", "allreduce"])
def test_resumed_run_keeps_its_sample_order_through_a_new_checkpoint(name):
    prepare_checkpoint(name)
    train(CHECKPOINTS[name], epochs=2, checkpoint="checkpoint", restore="auto")
    result = train(CHECKPOINTS[name], checkpoint="checkpoint", restore="auto")
    expected = read_expected("checkpoints")[name]
    expected["restored_at"].append(expected["samples"][1])
    assert_close(result, expected)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", [name for name, training in CHECKPOINTS.items() if not training.wide])
@pytest.mark.slow
def test_expected_weights_tell_another_sample_order(name):
    prepare_checkpoint(name)
    for path in TRAIN_FILES:
        with h5py.File(path, "r+") as file:
            for dataset in file.values():
                dataset[:] = dataset[:][::-1]
    result = train(CHECKPOINTS[name], checkpoint="checkpoint", restore="auto")
    assert result["linear.weight"] != pytest.approx(read_expected("checkpoints")[name]["linear.weight"], abs=2e-3)


@pytest.mark.parametrize("name", RECORDS)
def test_record_replays_bit_for_bit_with_other_worker_speeds(name):
    shutil.copy(FORMAT1 / "records" / f"{name}.record", "run.record")
    if RECORDS[name].wide:
        widen_files()
    assert train(RECORDS[name], replay="run.record", slow_worker=1) == read_expected("records")[name]
