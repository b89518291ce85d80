"""The number of shards of the shuffle buffer, and the settings of the order in checkpoints and records."""

import json
import re
from pathlib import Path

import pytest

from nnlo.data.order.shuffle import MixingLevel
from nnlo.errors import DataError, OptionsError, Preempted
from tests.released.trainings import EpochCounter
from tests.released.v0_8_0 import MID_FIT, train

SAVED = {"checkpoint": "stored", "restore": "auto", "epochs": 2, "workers": 1}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def interrupt(**options):
    with pytest.raises(Preempted):
        train(callbacks=[EpochCounter(MID_FIT)], **SAVED, **options)


def resume(**options):
    return train(callbacks=[EpochCounter(0)], **SAVED, **options)["weights"]


def change_defaults(monkeypatch, buffer_bytes):
    monkeypatch.setattr("nnlo.manager.order.order_choices.DEFAULT_STREAMS", 4)
    monkeypatch.setattr("nnlo.manager.order.order_choices.MIXING_LEVELS", [MixingLevel(3, 2, 1.0)])
    monkeypatch.setattr("tests.released.v0_8_0.BUFFER_BYTES", buffer_bytes)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("options", "buffer_bytes"),
    [
        ({"split_batches": True}, 8192),
        ({"split_batches": True, "chunk_rows": None}, 1 << 20),
        ({"mode": "allreduce", "chunk_rows": None}, 2048),
    ],
    ids=["aligned", "streamed", "stratified"],
)
def test_a_checkpoint_keeps_its_order_under_other_defaults(options, buffer_bytes, monkeypatch, caplog):
    expected = train(epochs=2, workers=1, **options)["weights"]
    interrupt(**options)
    change_defaults(monkeypatch, buffer_bytes)
    assert resume(**options) == expected
    assert "count twice" not in caplog.text


def test_a_record_keeps_its_order_under_other_defaults(monkeypatch):
    expected = train(mode="downpour", epochs=1, record="run.record")
    change_defaults(monkeypatch, 8192)
    assert train(mode="downpour", epochs=1, replay="run.record") == expected


def test_damaged_settings_are_refused():
    train(mode="downpour", epochs=1, record="run.record")
    line, _, codes = Path("run.record").read_bytes().partition(b"\n")
    header = json.loads(line)
    header["order_settings"]["window"] = 0
    Path("run.record").write_bytes(json.dumps(header).encode() + b"\n" + codes)
    with pytest.raises(DataError, match="'order_settings' are damaged"):
        train(mode="downpour", epochs=1, replay="run.record")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shards", [None, 8])
def test_a_resumed_run_keeps_its_shards(shards, caplog):
    expected = train(epochs=2, workers=1, split_batches=True, shuffle_shards=24)["weights"]
    interrupt(split_batches=True, shuffle_shards=24)
    assert resume(split_batches=True, shuffle_shards=shards) == expected
    assert caplog.text.count("this run has 24") == (shards is not None)


def test_a_resumed_run_needs_the_same_shuffle_buffer():
    interrupt(split_batches=True)
    with pytest.raises(OptionsError, match=r"another .*shuffle.buffer"):
        resume(split_batches=True, shuffle_buffer=320)


@pytest.mark.parametrize(
    ("options", "warning"),
    [({"shuffle_buffer": 2000}, "has no effect"), ({}, "this run has 32, since each shard fills")],
)
def test_shards_that_cannot_be_used_get_a_warning(options, warning, caplog):
    train(epochs=1, split_batches=True, shuffle_shards=64, **options)
    assert len(re.findall(f"shuffle.shards.*{warning}", caplog.text)) == 1


@pytest.mark.parametrize("options", [{"mode": "downpour"}, {"split_batches": True, "shuffle": False}], ids=str)
def test_shards_need_split_and_shuffled_batches(options):
    with pytest.raises(OptionsError, match=r"shuffle.shards"):
        train(shuffle_shards=4, **options)
