"""Checkpoints and records of format 2, which name the order of the samples, lead to the stored results."""

import json
import shutil
from pathlib import Path

import h5py
import pytest

from nnlo.checkpoint.store import find_latest_checkpoint
from nnlo.errors import Preempted
from tests.released.trainings import (
    CHECKPOINTS,
    FORMAT2,
    RECORDS,
    TRAIN_FILES,
    assert_close,
    read_expected,
    train,
    unpack,
)

pytestmark = pytest.mark.usefixtures("inputs")

FOLDER = FORMAT2 / "order"
CHECKPOINTED = CHECKPOINTS["synchronous"]
RECORDED = RECORDS["asynchronous"]


def expected(name):
    return json.loads((FOLDER / "expected.json").read_text())[name]


def unpack_checkpoint():
    unpack("checkpoint", "checkpoint", "checkpoint", FOLDER)


def test_checkpoint_resumes_in_the_stratified_order(caplog):
    unpack_checkpoint()
    about = find_latest_checkpoint(Path("checkpoint")).manifest
    assert about["format"] == 2
    assert about["job"]["order"].startswith("stratified")
    result = train(CHECKPOINTED, checkpoint="checkpoint", restore="auto")
    assert_close(result, expected("checkpoint"))
    assert result["linear.weight"] != pytest.approx(
        read_expected("checkpoints")["synchronous"]["linear.weight"], abs=2e-3
    )
    assert "count twice" not in caplog.text


def test_resuming_in_that_order_keeps_the_bits():
    """The stored checkpoint has the rounding of the processor that made it, so this one is made here."""
    with pytest.raises(Preempted):
        train(CHECKPOINTED, interrupt_at=expected("checkpoint")["restored_at"][0], checkpoint="checkpoint")
    result = train(CHECKPOINTED, checkpoint="checkpoint", restore="auto")
    assert_close(result, expected("checkpoint"))
    assert result["linear.weight"] == train(CHECKPOINTED)["linear.weight"]


def test_resuming_on_files_with_other_chunks_warns(caplog):
    unpack_checkpoint()
    for name in TRAIN_FILES:
        with h5py.File(name, "r+") as file:
            file.create_dataset("features", data=file.pop("features")[:], chunks=(8, 6))
    train(CHECKPOINTED, checkpoint="checkpoint", restore="auto")
    assert caplog.text.count("other chunks") == 1


def test_record_replays_bit_for_bit_with_other_worker_speeds():
    shutil.copy(FOLDER / "run.record", "run.record")
    assert train(RECORDED, replay="run.record", slow_worker=1) == expected("record")
