"""An asynchronous run that was recorded is repeated bit for bit, whatever the speed of its workers."""

from __future__ import annotations

import math
import random
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.training.replay import CHECKPOINT_CODE, RecordedRunWriter, read_recorded_run
from tests.support.callbacks import StopAfter, Told
from tests.support.jobs import Rows, Run, labelled, same_bits, train_here
from tests.support.resuming import BATCH, SAMPLES, algo_of, network, same_figures, sgd

WAYS = {
    "downpour": sgd(),
    "pipeline": sgd(pipeline=True),
    "compressed": sgd(compress="topk:ratio=0.3", compress_down="qsgd"),
    "staleness": sgd(staleness="inverse", max_staleness=2),
    "easgd": {"mode": "easgd", "sync_every": 2},
    "gem": {"mode": "gem"},
    "dana": {"mode": "dana", "momentum": 0.9},
    "backup": sgd(synchronous=True, backup_workers=1),
}
STOPPED_WAYS = {
    "pipeline": (sgd(pipeline=True), {}),
    "synchronous": (sgd(synchronous=True), {}),
    "easgd": (WAYS["easgd"], {}),
    "servers": (sgd(pipeline=True), {"num_servers": 2, "size": 5}),
}


def learn(speed: int, options: dict[str, Any], size: int = 4, epochs: int = 2, **more: Any) -> Run:
    """On workers of unlike speeds, which `speed` chooses."""
    rates = [random.Random(100 * speed + rank).uniform(1e-4, 2e-3) for rank in range(size)]
    costs = Costs(compute=lambda rank, samples: rates[rank] * samples, jitter=0.3, offload=1e-4, notice=0.01)
    world = VirtualWorld(size, costs=costs, seed=speed, faults=more.pop("faults", ()))
    data, val = Rows(*labelled(SAMPLES), BATCH), Rows(*labelled(40, seed=1), BATCH)
    return train_here(world, data, algo_of(options), network, epochs=epochs, val=val, seed=5, **more)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", WAYS)
def test_it_is_repeated_bit_for_bit(way: str, tmp_path: Path) -> None:
    options, file = WAYS[way], tmp_path / "r"
    plain, recorded = learn(1, options), learn(1, options, record=file)
    assert same_bits(recorded.state, plain.state), "to record it changed it"
    other = learn(2, options)
    assert not same_bits(other.state, plain.state), "nothing was left to chance"
    again = learn(2, options, replay=file)
    assert same_bits(again.state, plain.state) and again.delays == plain.delays
    assert same_figures(again.history, plain.history)


def test_checkpoints_are_begun_where_they_were(tmp_path: Path) -> None:
    kept = {"checkpoint_every": "0.01s", "keep": 99}
    first = learn(1, sgd(), record=tmp_path / "r", checkpoint=tmp_path / "a", **kept)
    again = learn(2, sgd(), replay=tmp_path / "r", checkpoint=tmp_path / "b", **kept)
    assert same_bits(first.state, again.state)
    assert sorted(p.name for p in (tmp_path / "a").iterdir()) == sorted(p.name for p in (tmp_path / "b").iterdir())


def test_what_follows_a_checkpoint_is_repeated_too(tmp_path: Path) -> None:
    learn(1, sgd(), checkpoint=tmp_path / "a", epochs=1)
    first = learn(3, sgd(), restore=tmp_path / "a", record=tmp_path / "r")
    again = learn(2, sgd(), restore=tmp_path / "a", replay=tmp_path / "r")
    assert same_bits(first.state, again.state)


def test_a_record_is_some_bytes_a_message(tmp_path: Path) -> None:
    run = learn(1, sgd(), record=tmp_path / "r")
    found = read_recorded_run(tmp_path / "r")
    assert found.digest is not None and len(found.codes) == len(run.delays) + 2 * 3, "hello, updates and bye"
    assert set(found.codes) == {1, 2, 3}


def test_the_record_of_a_run_that_ended_too_early_is_followed_as_far_as_it_goes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "r"
    first = learn(1, sgd(), record=file)
    whole = file.read_bytes()
    file.write_bytes(whole[: -34 - 20])
    again = learn(2, sgd(), replay=file)
    assert again.delays[:-10] == first.delays[:-10]
    assert "the record ends after" in caplog.text


def test_a_loss_cannot_be_repeated(tmp_path: Path) -> None:
    learn(1, sgd(), record=tmp_path / "r", faults=[Fault(2, 2, FaultKind.DIE)])
    with pytest.raises(TrainingError, match="the recorded run lost a rank here, which a replay cannot repeat"):
        learn(2, sgd(), replay=tmp_path / "r")


def test_a_run_that_deviates_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "r"
    learn(1, sgd(), record=file)
    whole = bytearray(file.read_bytes())
    whole[-1] ^= 1
    file.write_bytes(whole)
    with pytest.raises(TrainingError, match="has come to other weights"):
        learn(2, sgd(), replay=file)
    head = bytes(whole).partition(b"\n")[0] + b"\n"
    file.write_bytes(head + bytes([1, 0] * 500))
    with pytest.raises(TrainingError, match="rank 1 sent a message there, and"):
        learn(2, sgd(), replay=file)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("way", STOPPED_WAYS)
def test_a_replay_that_stops_early_deviates(way: str, at_once: bool, tmp_path: Path) -> None:
    """The stop finds the workers at other points than the record has them, such as paused for a checkpoint."""
    options, layout = STOPPED_WAYS[way]
    run = partial(learn, options={**options, "validate_every": 5}, epochs=3, checkpoint_interval=1, **layout)
    run(1, record=tmp_path / "r", checkpoint=tmp_path / "first", callbacks=[StopAfter(math.inf)])
    for samples in (40, 104, 200):
        stop = StopAfter(samples, at_once)
        with pytest.raises(TrainingError, match="does not follow its record"):
            run(2, replay=tmp_path / "r", checkpoint=tmp_path / str(samples), callbacks=[stop])


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("options", "codes", "said"),
    [
        (sgd(synchronous=True), [1, 2, 3, 1, 1], "after 4 messages: rank 1 sent a message there, and waits now"),
        (sgd(), [1, 2, 3, 1, CHECKPOINT_CODE, 1, 1], "after 6 messages: rank 1 sent a message there, and waits now"),
        (sgd(), [1, CHECKPOINT_CODE], "after 1 messages: a checkpoint began there, and none can begin now"),
    ],
    ids=["its update waits for a step", "it has paused for a checkpoint", "a checkpoint before any step"],
)
def test_a_replay_does_not_wait_for_what_cannot_come(
    options: dict[str, Any], codes: list[int], said: str, tmp_path: Path
) -> None:
    learn(1, options, record=tmp_path / "r", checkpoint=tmp_path / "a")
    edited = RecordedRunWriter(tmp_path / "edited", read_recorded_run(tmp_path / "r").job_info)
    edited.add(*codes)
    edited.close()
    with pytest.raises(TrainingError, match=said):
        learn(2, options, replay=tmp_path / "edited", checkpoint=tmp_path / "b")


def test_a_stop_before_the_end_of_a_record_without_weights_gets_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """In synchronous steps, the workers may leave in the order in which the record has their next updates."""
    file = tmp_path / "r"
    learn(1, sgd(synchronous=True), record=file, callbacks=[StopAfter(math.inf)])
    file.write_bytes(file.read_bytes()[:-34])
    learn(2, sgd(synchronous=True), replay=file, callbacks=[StopAfter(math.inf)])
    assert "has stopped before its record" not in caplog.text
    learn(2, sgd(synchronous=True), replay=file, callbacks=[StopAfter(24, at_once=True)])
    assert "the run has stopped before its record, after 9 messages" in caplog.text


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"size": 3}, "ranks was 4 then and is 3 now"),
        ({"checkpoint": "cp"}, "checkpoints was False then and is True now"),
        ({"epochs": 3}, "epochs was 2 then and is 3 now"),
        ({"options": sgd(lr=0.01)}, "lr was 0.05 then and is 0.01 now"),
        ({"options": {"mode": "easgd"}}, "mode was downpour then and is easgd now"),
        ({"schedule": "cosine"}, "schedule was constant then and is cosine now"),
    ],
)
def test_another_job_is_refused(more: dict[str, Any], said: str, tmp_path: Path) -> None:
    more = {name: tmp_path / value if name == "checkpoint" else value for name, value in more.items()}
    learn(1, sgd(), record=tmp_path / "r")
    with pytest.raises(OptionsError, match=said):
        learn(1, more.pop("options", sgd()), replay=tmp_path / "r", **more)


def test_what_is_no_record_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="cannot read"):
        learn(1, sgd(), replay=tmp_path / "r")
    for content in (b"", b"{}\n", b"[1]\n", b"\xff\xfe", b'{"nnlo record": 3}\n'):
        (tmp_path / "r").write_bytes(content)
        with pytest.raises(DataError, match="not a recorded run: name what --record has written"):
            learn(1, sgd(), replay=tmp_path / "r")


@pytest.mark.parametrize(("more", "said"), [({"num_masters": 3, "size": 5}, "one master"), ({}, "--hogwild")])
def test_what_cannot_be_recorded(more: dict[str, Any], said: str, tmp_path: Path) -> None:
    options = sgd() if more else sgd(hogwild=True)
    with pytest.raises(OptionsError, match=said):
        learn(1, options, record=tmp_path / "r", **more)


def test_a_preempted_job_has_recorded_until_then(tmp_path: Path) -> None:
    with pytest.raises(Exception, match="stopped by SIGUSR1"):
        learn(1, sgd(), record=tmp_path / "r", checkpoint=tmp_path / "cp", callbacks=[Told(100)])
    assert read_recorded_run(tmp_path / "r").digest is None and len(read_recorded_run(tmp_path / "r").codes) > 10


def test_what_was_not_written_yet_is_written_when_it_is_closed(tmp_path: Path) -> None:
    about = {"ranks": 3, "synchronous": True}
    record = RecordedRunWriter(tmp_path / "r", about)
    record.add(1, 2, 3)
    record.close()
    recorded = read_recorded_run(tmp_path / "r")
    assert (list(recorded.codes), recorded.job_info) == ([1, 2, 3], about)


def test_no_record_is_replaced(tmp_path: Path) -> None:
    for rank in (1, 2, 3):
        record = RecordedRunWriter(tmp_path / "r", {"ranks": 3})
        record.add(rank)
        record.close()
    assert [read_recorded_run(tmp_path / name).codes[0] for name in ("r.1", "r.2", "r")] == [1, 2, 3]
