"""A checkpoint that has been read: how far its run has come, and whether anything is left to train."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.errors import DataError
from nnlo.released.master_state import add_score_rules, upgrade_master
from nnlo.storage.checkpoint.serialize import Tree, read_outline
from nnlo.storage.checkpoint.store import MASTER_FILE, RECORD_FILE, SavedCheckpoint, worker_file
from nnlo.storage.provenance import Provenance
from nnlo.tensors.structure import map_tensors
from nnlo.training.job import Job


@dataclass(frozen=True)
class RestoredCheckpoint:
    """A checkpoint to resume from: `master` is rank 0's training state, `record` its history and callbacks' states."""

    checkpoint: SavedCheckpoint
    master: Tree
    record: Tree

    @classmethod
    def read(cls, saved: SavedCheckpoint) -> RestoredCheckpoint:
        """Read rank 0's part of a checkpoint, and give it today's form."""
        restored = cls(saved, saved.read_tree(MASTER_FILE), saved.read_tree(RECORD_FILE))
        upgrade_master(restored.master, restored.history)
        add_score_rules(restored.record)
        return restored

    @property
    def history(self) -> dict[str, Any]:
        history: dict[str, Any] = self.record["history"]
        return history

    @property
    def provenance(self) -> Provenance:
        provenance: Provenance = self.checkpoint.manifest["job"].get("provenance", {})
        return provenance

    @property
    def resumed_history(self) -> dict[str, Any]:
        """The entries with which the history continues."""
        earlier = self.history
        restart = {
            "checkpoint": str(self.checkpoint.folder),
            "samples": self.master["clock"],
            "seconds": self.master["seconds"],
        }
        entries = {name: earlier[name] for name in ("epochs", "validations", "lost")}
        entries |= {name: earlier[name] for name in ("steps", "batch_shares", "kept_val_batch") if name in earlier}
        return {**entries, "restored": [*earlier.get("restored", []), {**restart, "ranks": earlier["ranks"]}]}

    @property
    def num_epochs(self) -> int:
        """The number of epochs in the history."""
        return len(self.history["epochs"])

    @property
    def epochs_closed(self) -> int:
        """The number of epochs trained, including one whose validation was postponed."""
        closed: int = self.master["marks"]["epochs_closed"]
        return closed

    @property
    def last_started_epoch(self) -> int:
        """The last epoch, from 1, of which batches were assigned."""
        scheduler = self.master.get("dealer")
        if scheduler is None:
            return self.epochs_closed + 1
        spans = [span for granted in scheduler["granted"].values() for span in granted]
        spans += [span for pool in scheduler["pools"] for span in pool["returned"]]
        pools = [pool["epoch"] + 1 for pool in scheduler["pools"] if pool["next"]]
        return max([*pools, *(span[0] + 1 for span in spans)], default=0)

    def describe_place(self, step: int) -> str:
        """The checkpoint's folder, its epoch and `step`, for a message."""
        epoch = self.checkpoint.manifest["epoch"]  # 0 throughout a loop that only counts steps
        return f"{self.checkpoint.folder}: " + (f"epoch {epoch:.4g}, step {step}" if epoch else f"step {step}")

    def count_rounds(self, job: Job) -> int:
        """The steps so far, as the job's `rounds` and schedulers count them."""
        if job.counts_batches and "applied_batches" in self.master:
            return int(self.master["applied_batches"]) // job.round_batches
        return int(self.checkpoint.manifest["rounds"])

    def finished_reason(self, job: Job) -> str | None:
        """Why nothing is left to train with the job's epochs or rounds and its stopping rules; None if something is."""
        epochs = job.epochs
        if job.kind.has_all_steps(self.master["marks"].get("step", 0)):
            return "all steps are done: give run.steps() more to go on"
        if job.rounds is not None:
            if job.is_last_step(self.count_rounds(job)):
                return f"all {job.rounds} rounds are done: ask for more --rounds to go on"
        elif self.epochs_closed >= epochs:
            return f"all {epochs} epochs are done: ask for more --epochs to go on"
        elif self.last_started_epoch > epochs:
            return f"some of epoch {self.last_started_epoch} is done already: ask for more --epochs to go on"
        reason: str = self.record["stop"] or ""
        stopped = self.record["stopping"] and self.checkpoint.manifest["over"]
        if stopped and reason.startswith(tuple(f"{rule.flag} {rule}: " for rule in job.config.rules)):
            return f"it was stopped ({reason}): drop that rule to go on"
        return None

    def read_warnings(self) -> list[str]:
        """The warnings of rank 0 and of the workers until the checkpoint. Raises DataError."""
        names = fnmatch.filter(self.checkpoint.manifest["files"], worker_file("*"))
        states = [self.history, *(read_outline(self.checkpoint.folder / name) for name in names)]
        return [text for state in states for text in state.get("warnings", ())]

    def has_worker(self, number: int) -> bool:
        """Whether the checkpoint has the state of worker `number`."""
        return worker_file(number) in self.checkpoint.manifest["files"]

    def read_worker(self, number: int) -> Tree:
        """Read the state of worker `number`. Raises DataError if it is damaged."""
        return self.checkpoint.read_tree(worker_file(number))

    def drop_tensors(self) -> None:
        """Let go of the training state's tensors, once all ranks have theirs. A subclass may hold further ones."""
        self.drop_master_tensors()

    def drop_master_tensors(self) -> None:
        """Let go of the tensors of `master`, once they have been restored."""
        self.master.update(map_tensors(self.master, lambda tensor: None))


def describe_resume(place: str, saved_rate: float | None, rate: float | None) -> str:
    """The line that a resumed run logs, given a result of `describe_place`. An unknown learning rate is left out."""
    line = f"goes on from checkpoint {place}"
    if rate is None or math.isnan(rate):
        return line
    return f"{line}, learning rate {rate:.4g}" + ("" if saved_rate is None else f" (saved: {saved_rate:.4g})")


@contextmanager
def catch_malformed_checkpoint(folder: Path) -> Iterator[None]:
    """Raises DataError if the body fails because the checkpoint in `folder` does not contain what is expected."""
    try:
        yield
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, RuntimeError) as error:
        raise DataError(
            f"{folder}: not a checkpoint of this job as this version writes them ({type(error).__name__}: {error})"
        ) from error
