"""The files of `save_best` when `fit` resumes under another name."""

import signal

import pytest

import nnlo
from nnlo.errors import Preempted
from nnlo.training.callbacks import Callback
from tests.support import loops


class Interrupt(Callback):
    def __init__(self, is_active):
        self.is_active = is_active

    def on_epoch_end(self, epoch, logs):
        if self.is_active:
            signal.raise_signal(signal.SIGUSR1)


def fit(folder, epochs=5, stops=False, **options):
    options |= {"output": folder, "checkpoint": folder / "cp", "restore": "auto", "callbacks": [Interrupt(stops)]}
    return nnlo.fit(loops.network(), loops.batches(15), step=loops.classify, epochs=epochs, save_best="loss", **options)


def interrupt(folder, **options):
    with pytest.raises(Preempted, match="restore='auto' goes on"):
        fit(folder, stops=True, **options)


def list_trials(folder):
    return {path.name.split("_")[1] for path in folder.glob("*_best.*")}


def test_interrupted_jobs_leave_no_best_weights(tmp_path):
    interrupt(tmp_path)
    interrupt(tmp_path)
    assert {fit(tmp_path)["trial"]} == list_trials(tmp_path)


def test_a_named_job_keeps_its_best_weights(tmp_path):
    interrupt(tmp_path, trial_name="first")
    assert {"first", fit(tmp_path)["trial"]} == list_trials(tmp_path)


def test_a_finished_job_keeps_its_best_weights(tmp_path):
    assert {fit(tmp_path, 1)["trial"], fit(tmp_path, 2)["trial"]} == list_trials(tmp_path)
