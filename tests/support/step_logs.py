"""Trainings with `log_every`, checked against what their steps and loops have seen; for virtual and for real ranks."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F

import nnlo
from tests.support import loops

EVERY = 4
SAMPLES = 72


class Updates(nnlo.Callback):
    """The logs of each update. With `stop_after`, the job is preempted soon after that many."""

    changes_training = False
    may_stop = False

    def __init__(self, stop_after=None):
        self.seen = []
        self.stop_after = stop_after

    def on_train_batch_end(self, batch, logs):
        self.seen.append(dict(logs))
        if batch + 1 == self.stop_after:
            self.manager.signals.caught = "SIGUSR1"


def step(model, batch):
    return {"loss": loops.classify(model, batch), "number": batch[2].double().mean()}


def fit(comm, **options):
    """Two epochs in batches of 4, with a rate that falls in each step; returns the history and the weights."""
    model = loops.network()
    rate = {"gem_lr": 0.1} if options.get("mode") == "gem" else {"optimizer": loops.plain_sgd}
    options = {"schedule": "linear", "epochs": 2, "verbose": False, **rate, **options}
    history = nnlo.fit(model, loops.batches(4, SAMPLES), comm=comm, step=step, **options)
    return history, torch.nn.utils.parameters_to_vector(model.parameters())


def assert_means_of_updates(history, updates):
    """Each entry has the means of its updates, and a rate that falls from 0.1 along a line."""
    assert len(history["steps"]) == len(updates) // EVERY > 0
    ends = [0] + [update["samples"] for update in updates]
    for number, entry in enumerate(history["steps"], 1):
        window = range(EVERY * (number - 1), EVERY * number)
        assert (entry["updates"], entry["samples"]) == (window.stop, ends[window.stop])
        assert entry["epoch"] == entry["samples"] / SAMPLES
        for name in ("loss", "number"):
            total = sum(updates[index][name] * (ends[index + 1] - ends[index]) for index in window)
            assert entry[name] == pytest.approx(total / (ends[window.stop] - ends[window.start]))
        assert entry["lr"] == pytest.approx(0.1 * (1 - ends[window.stop - 1] / (2 * SAMPLES)))


def run_loop(comm, mode, callbacks=(), **options):
    """A loop that halves its rate after each step; workers log their names in different orders."""
    with loops.running(comm, mode=mode, callbacks=callbacks, **options) as run:
        model = loops.network()
        optimizer = loops.plain_sgd(model)
        scheduler = loops.halving(optimizer)
        model, optimizer, loader, _ = run.prepare(model, optimizer, loops.batches(4, SAMPLES), scheduler)
        for _ in run.epochs(2):
            for x, y, _ in loader:
                optimizer.zero_grad()
                loss = F.cross_entropy(model(x), y)
                run.backward(loss)
                values = [("twice", 2 * loss), ("rate", scheduler.get_last_lr()[0])]
                run.log(**dict(values[:: 1 if run.worker % 2 else -1]))
                optimizer.step()
                scheduler.step()
            run.log(once=1.0, val_loss=1.0)
        return run.finish()
    return None


def assert_numbers_of_loop(history, is_synchronous):
    assert history["steps"]
    for entry in history["steps"]:
        assert entry.keys() == {"updates", "samples", "epoch", "seconds", "lr", "loss", "twice", "rate"}
        assert entry["twice"] == pytest.approx(2 * entry["loss"])
        if is_synchronous:
            rates = [0.1 / 2**step for step in range(entry["updates"] - EVERY, entry["updates"])]
            assert (entry["lr"], entry["rate"]) == pytest.approx((rates[-1], sum(rates) / EVERY))
