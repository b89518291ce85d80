"""Logs the course of a run, for whoever has to find out what went wrong in it."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Sequence
from itertools import groupby
from pathlib import Path

from nnlo.logs import DETAIL, LOG, OFF_SCREEN, log_off_screen
from nnlo.reporting.loggers.progress import metric_parts, progress_parts
from nnlo.runtime.launcher import launched_rank
from nnlo.text.formatting import format_rate_short
from nnlo.text.redaction import redact_command
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.history import History, package_versions
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import split_metrics
from nnlo.version import __version__


class RunLogger(Callback):
    """Logs where `job` runs and on what, its validations and epochs, and how it ended; `history` is the run's."""

    may_stop = False

    def __init__(self, job: JobPlan, history: History, job_ranks: Sequence[int]) -> None:
        self._job_ranks = job_ranks
        self._job = job
        self._history = history

    def on_train_begin(self, logs: Logs) -> None:
        job = self._job
        history = self._history
        peers = {rank: peer for peer, rank in enumerate(self._job_ranks)}  # of two in one process, the worker
        for host, group in groupby(peers, key=lambda rank: history["hosts"][peers[rank]]):
            ranks = list(group)
            threads = ", ".join(str(history["threads"][peers[rank]]) for rank in ranks)
            who = f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {ranks[0]} to {ranks[-1]}"
            LOG.info("%s on %s, torch threads: %s", who, host, threads, extra=DETAIL)
        train_data = _describe_data(job.train_files, history["train_samples"])
        val_data = _describe_data(job.val_files, history["val_samples"])
        # The history has 0 samples for the data that a loop reads by itself.
        LOG.info("training data: %s", train_data or job.kind.absent_data, extra=DETAIL)
        LOG.info("validation data: %s", val_data or job.kind.absent_data, extra=DETAIL)

    def on_test_begin(self, logs: Logs) -> None:
        LOG.debug("validation begins")

    def on_test_end(self, logs: Logs) -> None:
        LOG.debug("validation ends: %s", "  ".join(metric_parts(split_metrics(logs)[1])))

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        train_metrics, val_metrics = split_metrics(logs, self._history.get("metric_aliases", ()))
        parts = [
            *progress_parts(train_metrics, logs["staleness"]["mean"] if self._job.has_staleness else None),
            format_rate_short(logs["samples_per_second"]),
            *metric_parts(val_metrics),
        ]
        line = "  ".join([f"epoch {epoch + 1}/{self._job.epochs} done", *parts])
        if self._job.config.verbose:
            log_off_screen(line)
        else:
            LOG.info("%s", line, extra=OFF_SCREEN)

    def on_train_end(self, logs: Logs) -> None:
        LOG.info("training ends after %.3f s: %s", self._history["seconds"], self._history["outcome"], extra=OFF_SCREEN)

    def log_written(self, paths: Iterable[Path]) -> None:
        for path in paths:
            LOG.info("wrote %s", path, extra=OFF_SCREEN)


def log_command() -> None:
    """Log the command and versions on rank 0. A collective call right after it makes this the first line of the log."""
    if launched_rank() == 0:
        versions = {"nnlo": __version__, **package_versions()}
        packages = ", ".join(f"{name} {version}" for name, version in versions.items())
        LOG.info("%s (%s)", redact_command(sys.argv), packages, extra=DETAIL)


def _describe_data(files: Sequence[str], samples: int | None) -> str:
    """The size of a data set, as text; empty without data. `samples` is None if only its generator knows them."""
    size = "any number of samples" if samples is None else f"{samples:,} samples"
    if files:
        return f"{len(files)} file{'s' * (len(files) != 1)}, {size}"
    return "" if samples == 0 else size


class LearningRateMonitor(Callback):
    """Logs the learning rate at the end of the first epoch, and at the end of each later epoch if it has changed.

    Logs nothing if the mode has no optimizer on the master.
    """

    may_stop = False

    def on_train_begin(self, logs: Logs) -> None:
        self._last = math.nan

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        lr = math.nan if logs["lr"] is None else logs["lr"]
        if not math.isnan(lr) and lr != self._last:
            LOG.info("epoch %d: learning rate %g", epoch + 1, lr)
            self._last = lr
