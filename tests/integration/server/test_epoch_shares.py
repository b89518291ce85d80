"""Asynchronous workers read buffered files about once, and still take over from slow and lost ones."""

import pytest

from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted
from tests.released.trainings import EpochCounter
from tests.support.buffered_runs import FILES, ROWS, list_samples, train_buffered
from tests.support.jobs import on_one_host

SAMPLES = FILES * ROWS
ONE_SLOW = Costs(compute=lambda peer, samples: samples * (3e-3 if peer == 1 else 1e-3))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("world", "options"),
    [(VirtualWorld, {}), (on_one_host, {"mode": "gem"}), (VirtualWorld, {"sync_every": 3, "preloading": 1})],
)
def test_only_the_files_between_two_shares_are_loaded_twice(world, options):
    run = train_buffered(world(5), epochs=2, **options)
    assert run.loads <= (FILES + 1) + 2 * (FILES + 3)  # the set-up, and two epochs
    assert list_samples(run.batches, 0) == list_samples(run.batches, 1) == list(range(SAMPLES))


def test_the_step_counts_a_workers_batches():
    run = train_buffered(VirtualWorld(3))
    assert [info.step for info, _ in run.batches if info.id == 1] == list(range(125))


def test_others_take_over_from_a_slow_worker_and_a_record_repeats_that(tmp_path):
    run = train_buffered(VirtualWorld(5, costs=ONE_SLOW), "gem", record=tmp_path / "record")
    assert list_samples(run.batches, 0) == list(range(SAMPLES))
    assert run.history["epochs"][0]["seconds"] < 1.1 * SAMPLES * 1e-3 / (3 + 1 / 3)
    assert run.loads - FILES < 1.3 * FILES
    assert train_buffered(VirtualWorld(5), "gem", replay=tmp_path / "record").weights == run.weights


def test_others_take_over_from_a_lost_worker():
    run = train_buffered(VirtualWorld(5, faults=[Fault(2, 2, FaultKind.DIE)]))
    assert run.history["lost"]
    assert run.history["epochs"][0]["samples"] == len(set(list_samples(run.batches, 0))) == SAMPLES
    assert run.loads - FILES < 1.4 * FILES


@pytest.mark.sampled(1)
@pytest.mark.parametrize("workers", [4, 1, 6])
def test_a_resumed_run_keeps_its_shares(workers, tmp_path):
    options = {"checkpoint": tmp_path / "saved", "restore": "auto"}
    with pytest.raises(Preempted):
        train_buffered(VirtualWorld(5), callbacks=[EpochCounter(SAMPLES // 2)], **options)
    run = train_buffered(VirtualWorld(workers + 1), callbacks=[EpochCounter()], **options)
    assert run.history["epochs"][0]["samples"] == SAMPLES
    assert run.loads - FILES < FILES
