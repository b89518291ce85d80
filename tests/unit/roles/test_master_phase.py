"""The transitions of a parameter server's phase."""

from itertools import permutations
from types import SimpleNamespace

import pytest

from nnlo.roles.server.phase import MasterPhase


@pytest.fixture
def signals():
    return SimpleNamespace(caught=None)


@pytest.fixture
def phase(signals):
    return MasterPhase(signals)


def test_a_checkpoint_pauses_the_workers_and_then_training_goes_on(phase):
    assert not phase.is_collecting
    phase.begin_checkpoint()
    for peer in (1, 2, 3):
        phase.on_worker_paused(peer)
    phase.remove_worker(2)
    assert phase.is_collecting
    assert phase.paused == {1, 3}
    phase.end_checkpoint()
    assert not (phase.is_collecting or phase.paused or phase.is_stopping)
    assert phase.may_save


@pytest.mark.parametrize(
    ("events", "may_save", "is_preempted"),
    [
        (["finish"], True, False),
        (["preempt"], False, True),
        (["fail"], False, False),
        (["finish", "preempt"], False, True),
        (["finish", "fail"], False, False),
        (["preempt", "fail"], False, False),
    ],
)
def test_a_stop_outlasts_a_checkpoint_and_its_gravest_cause_counts(signals, events, may_save, is_preempted):
    for order in permutations(events):
        phase = MasterPhase(signals)
        phase.begin_checkpoint()
        for event in order:
            getattr(phase, event)()
        assert phase.is_collecting
        phase.end_checkpoint()
        assert (phase.is_stopping, phase.may_save, phase.is_preempted) == (True, may_save, is_preempted)


def test_the_signal_of_a_worker_claims_the_checkpoint_under_way_but_stops_nothing(phase):
    phase.begin_checkpoint()
    assert not (phase.has_signal() or phase.checkpoint_preempts)
    phase.on_worker_signal()
    assert phase.has_signal()
    assert phase.checkpoint_preempts
    assert not phase.is_stopping


def test_a_signal_of_rank_0_during_a_checkpoint_waits_for_the_next_checkpoint(phase, signals):
    phase.begin_checkpoint()
    signals.caught = "SIGTERM"
    assert phase.has_signal()
    assert not phase.checkpoint_preempts
    phase.end_checkpoint()
    phase.begin_checkpoint()
    assert phase.checkpoint_preempts
