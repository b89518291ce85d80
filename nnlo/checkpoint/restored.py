"""A checkpoint that has been read: how far its run has come, and whether anything is left to train."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.checkpoint.loss_buffers import LOSS_BUFFERS, LossBufferFit
from nnlo.checkpoint.state import MasterState, RunRecord, WorkerState
from nnlo.checkpoint.store import MASTER_FILE, RECORD_FILE, SavedCheckpoint, worker_file
from nnlo.data.order.replay_check import Orders
from nnlo.errors import DataError, OptionsError
from nnlo.migrations.chosen_steps import upgrade_version
from nnlo.migrations.master_state import add_score_rules, upgrade_master
from nnlo.storage.provenance import Provenance
from nnlo.storage.serialize import Tree, read_outline
from nnlo.tensors.flat import Layout
from nnlo.tensors.structure import map_tensors
from nnlo.training.plan.job_plan import JobPlan


class RestoredCheckpoint:
    """A checkpoint to resume from. Rank 0's part is read, given today's form and parsed once, here.

    Give `counts_updates` if the job that resumes `counts_updates` or `counts_batches`.
    """

    def __init__(self, saved: SavedCheckpoint, counts_updates: bool = False) -> None:
        master = saved.read_tree(MASTER_FILE)
        record = saved.read_tree(RECORD_FILE)
        upgrade_master(master, record["history"])
        self._version_growth = upgrade_version(master, record["history"]) if counts_updates else 0
        add_score_rules(record)
        self.checkpoint = saved
        self.master = MasterState(master)
        self.record = RunRecord(record)
        self.history = self.record.history
        self.num_epochs = len(self.history["epochs"])
        self.provenance: Provenance = saved.provenance
        self.rounds: int = saved.manifest.get("rounds", 0) + self._version_growth
        self.is_over = bool(saved.manifest["over"])  # whether the training has ended with this checkpoint
        self.ranks: int = self.history["ranks"]
        self.worker_numbers = list(filter(self.has_worker, range(1, self.ranks)))  # of the saved states
        self._loss_fit: LossBufferFit | None = None

    def fit_to_loss(self, module: nn.Module, layout: Layout) -> list[str]:
        """Fit the stored buffers to the job's loss modules; returns the names of theirs that the checkpoint lacks."""
        saved = self.checkpoint.fingerprint.get(LOSS_BUFFERS, {})
        if saved == layout.describe_loss_buffers():
            return []
        master = self.master
        fit = LossBufferFit(module, layout, saved)
        fit.take_values(master.weights, self.read_local_state())
        for tree in (master.weights, master.store, (master.deferred_validation or {}).get("weights")):
            fit.apply(tree)
        self._loss_fit = fit
        return fit.missing

    @property
    def resumed_history(self) -> dict[str, Any]:
        """The entries with which the history continues."""
        earlier = self.history
        restart = {"checkpoint": str(self.checkpoint.folder), "samples": self.master.samples_done}
        restart |= {"seconds": self.master.seconds, "ranks": self.ranks, "started": earlier.get("started")}
        entries = {name: earlier[name] for name in ("epochs", "validations", "lost")}
        entries |= {name: earlier[name] for name in ("steps", "batch_shares", "kept_val_batch") if name in earlier}
        return {**entries, "restored": [*earlier.get("restored", []), restart]}

    @property
    def last_started_epoch(self) -> int:
        """The last epoch, from 1, of which batches were assigned."""
        scheduler = self.master.scheduler
        if scheduler is None:
            return self.master.epochs_closed + 1
        spans = [span for granted in scheduler["granted"].values() for span in granted]
        spans += [span for pool in scheduler["pools"] for span in pool["returned"]]
        pools = [pool["epoch"] + 1 for pool in scheduler["pools"] if pool["next"]]
        return max([*pools, *(span[0] + 1 for span in spans)], default=0)

    def find_oldest_epoch(self) -> int | None:
        """The earliest epoch of which a worker has batches left; None if all workers begin an epoch together."""
        if scheduler := self.master.scheduler:
            epochs = [pool["epoch"] for pool in scheduler["pools"]]
            spans = list(scheduler["granted"].values())
        else:
            epochs = []
            spans = [self.read_worker(number).spans for number in range(1, self.master.workers + 1)]
        return min([*epochs, *(epoch for own in spans for epoch, _, _ in own)], default=None)

    @property
    def interrupted_epoch(self) -> int | None:
        """The epoch, from 0, within which the checkpoint was saved; None at the end of an epoch."""
        samples_at_end = max((entry["samples"] for entry in self.history["epochs"]), default=0)
        return self.master.epochs_closed if self.master.samples_done > samples_at_end else None

    @property
    def has_open_epoch(self) -> bool:
        """Whether an epoch has samples left, even if the history has closed that epoch because the run has ended."""
        return bool(self.checkpoint.manifest["epoch"] % 1)

    def describe_place(self, step: int) -> str:
        """The checkpoint's folder, its epoch and `step`, for a message."""
        epoch = self.checkpoint.manifest["epoch"]  # 0 throughout a loop that only counts steps
        return f"{self.checkpoint.folder}: " + (f"epoch {epoch:.4g}, step {step}" if epoch else f"step {step}")

    def finished_reason(self, job: JobPlan) -> str | None:
        """Why nothing is left to train with the job's epochs or rounds and its stopping rules; None if something is.

        Raises:
            OptionsError: If the job's last epoch has samples left, but the saved run's last round has closed it.
        """
        epochs = job.epochs
        if job.kind.has_all_steps(self.master.loop_step):
            return "all steps are done: give run.steps() more to go on"
        if job.rounds is not None:
            if job.is_last_step(self.rounds):
                return f"all {job.rounds} rounds are done: ask for more --rounds to go on"
        elif self.master.epochs_closed >= epochs:
            done = self.checkpoint.manifest["epoch"]
            if done < epochs and self.history.get("arguments", {}).get("rounds"):
                raise OptionsError(
                    f"--restore: the saved run's last round has closed epoch {epochs} early, after {done:.4g} epochs: "
                    f"to train the rest, give --rounds above {self.rounds} instead of --epochs"
                )
            return f"all {epochs} epochs are done: ask for more --epochs to go on"
        elif self.last_started_epoch > epochs:
            return f"some of epoch {self.last_started_epoch} is done already: ask for more --epochs to go on"
        reason = self.record.stop_reason
        stopped = self.record.is_stopping and self.is_over
        if stopped and reason.startswith(tuple(f"{rule.flag} {rule}: " for rule in job.config.rules)):
            return f"it was stopped ({reason}): drop that rule to go on"
        return None

    def read_warnings(self) -> list[str]:
        """The warnings of rank 0 and of the workers until the checkpoint. Raises DataError."""
        names = fnmatch.filter(self.checkpoint.manifest["files"], worker_file("*"))
        states = [self.history, *(read_outline(self.checkpoint.folder / name) for name in names)]
        return [text for state in states for text in state.get("warnings", ())]

    def has_worker(self, number: int) -> bool:
        return worker_file(number) in self.checkpoint.manifest["files"]

    def read_worker(self, number: int) -> WorkerState:
        """Read the state of worker `number`. Raises DataError if it is damaged."""
        tree = self.checkpoint.read_tree(worker_file(number))
        if self._version_growth:
            tree["version"] += self._version_growth
        if self._loss_fit:
            self._loss_fit.adapt_worker(tree)
        return WorkerState(tree)

    def has_local_state(self) -> bool:
        """Whether `read_local_state` gives anything; this reads no tensor. Raises DataError."""
        if not self.worker_numbers:
            return False
        return bool(WorkerState(read_outline(self.checkpoint.folder / worker_file(self.worker_numbers[0]))).local)

    def read_local_state(self) -> Tree:
        """What the first worker has saved of its `LocalState`; empty if nothing. Raises DataError."""
        return self.read_worker(self.worker_numbers[0]).local if self.worker_numbers else {}

    def read_inherited_state(self) -> Tree:
        """The part of `read_local_state` from which a new worker starts. Raises DataError."""
        return self.read_worker(self.worker_numbers[0]).inherited if self.has_local_state() else {}

    def read_orders(self) -> Orders:
        """What the first worker's `ReplayCheck` has recorded; empty if there is no record. Raises DataError."""
        if not self.has_worker(1):
            return {}
        orders: Orders = read_outline(self.checkpoint.folder / worker_file(1)).get("computing", {}).get("orders", {})
        return orders

    def drop_tensors(self) -> None:
        """Let go of the training state's tensors, once all ranks have theirs. A subclass may hold further ones."""
        self.drop_master_tensors()

    def drop_master_tensors(self) -> None:
        """Let go of the tensors of `master`, once they have been restored."""
        vars(self.master).update(map_tensors(vars(self.master), lambda tensor: None))


def describe_resume(place: str, saved_rate: float | None, rate: float | None) -> str:
    """The line that a resumed run logs, given a result of `describe_place`. An unknown learning rate is left out."""
    line = f"goes on from checkpoint {place}"
    if rate is None or math.isnan(rate):
        return line
    if saved_rate is None or f"{saved_rate:.4g}" == f"{rate:.4g}":
        return f"{line}, learning rate {rate:.4g}"
    return f"{line}, learning rate {rate:.4g} (saved: {saved_rate:.4g})"


@contextmanager
def catch_malformed_checkpoint(folder: Path) -> Iterator[None]:
    """Raises DataError if the body fails because the checkpoint in `folder` does not contain what is expected."""
    try:
        yield
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, RuntimeError) as error:
        raise DataError(
            f"{folder}: not a checkpoint of this job as this version writes them ({type(error).__name__}: {error})"
        ) from error
