"""The contents of a checkpoint, and whether a job can resume from it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.algos import Pattern
from nnlo.compress import CodecSpec
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.tensors.flat import Layout
from nnlo.training.checkpoint.serialize import Tree
from nnlo.training.checkpoint.store import Saved, newest
from nnlo.training.job import Job

MASTER, RECORD = "master.safetensors", "record.safetensors"

#: The parts of the fingerprint, which must be the same when a job resumes, and what error messages call them.
WORDS = {
    "digest": "another model",
    "mode": "--mode {}",
    "optimizer": "--optimizer {}",
    "samples": "{} training samples",
    "split": "{}",
    "batch": "--batch {}",
    "grain": "another --shuffle-buffer ({} batches)",
    "seed": "--seed {}",
    "compress": "--compress {}",
    "compress_down": "--compress-down {}",
    "worker_optimizer": "--worker-optimizer {}",
    "amp": "--amp {}",
    "pipeline": "pipeline: {}",
    "synchronous": "synchronous: {}",
    "feedback": "error feedback: {}",
    "elastic": "elastic momentum: {}",
    "exchange": "exchanges by way of {}",
    "graph": "the graph {}",
}


def worker_file(number: int) -> str:
    return f"worker-{number}.safetensors"


def fingerprint(
    job: Job, layout: Layout, samples: int, grain: int, files: str | None, order: str | None
) -> dict[str, Any]:
    """The properties that a job must share with the one whose checkpoint it resumes from.

    `files` only should be the same, and `order`, that of the samples, is taken over (see `nnlo.manager.sample_order`).
    """
    algorithm, server = job.algorithm, job.algorithm.pattern is Pattern.SERVER
    return {
        **said_by(algorithm.codec, "compress"),
        **said_by(getattr(algorithm, "down", None), "compress_down"),
        "worker_optimizer": getattr(getattr(algorithm, "options", None), "worker_optimizer", None),
        "amp": job.amp and str(job.amp).removeprefix("torch."),
        "pipeline": server and job.server.pipelined,
        "synchronous": algorithm.synchronous,
        "feedback": algorithm.codec is not None and algorithm.feedback,
        "elastic": bool(getattr(getattr(algorithm, "options", None), "elastic_momentum", False)),
        "exchange": algorithm.pattern.value,
        "graph": getattr(algorithm, "one_graph", False) and str(job.gossip.graph),
        "digest": layout.digest,
        "mode": type(job.algorithm).__name__.lower(),
        "optimizer": job.optimizer and job.optimizer.name,
        "samples": samples,
        "split": f"data_split: {job.data_split or 'as the mode says'}, classes: {job.classes or 'all'}",
        "batch": job.data.batch_size,
        "grain": grain,
        "seed": job.seed,
        "files": files,
        "order": order,
    }


def said_by(codec: CodecSpec | None, name: str) -> dict[str, str]:
    return {name: "none" if codec is None else f"{codec.name}:{codec.settings.recorded()}"}


@dataclass(frozen=True)
class Restored:
    """A checkpoint to resume from: `master` is rank 0's training state, `record` its history and callbacks' states."""

    saved: Saved
    master: Tree
    record: Tree

    @classmethod
    def of(cls, base: Path, own: Mapping[str, Any], fresh: bool) -> Restored | None:
        """The latest intact checkpoint in `base`; None if there is no checkpoint at all and `fresh` allows a new run.

        own: the job's fingerprint. Raises DataError if there is no checkpoint that can be read, and OptionsError if it
        is that of another job.
        """
        saved = newest(base)
        if saved is None and fresh:
            return None
        if saved is None:
            raise DataError(f"--restore {base}: no checkpoint there: name another folder, or train without --restore")
        with understood(saved.folder):
            check_same(base, saved.about["job"], own)
            return cls(saved, saved.tree(MASTER), saved.tree(RECORD))

    @property
    def history(self) -> dict[str, Any]:
        found: dict[str, Any] = self.record["history"]
        return found

    @property
    def resumed(self) -> dict[str, Any]:
        """The entries with which the history continues."""
        before = self.history
        point = {
            "checkpoint": str(self.saved.folder),
            "samples": self.master["clock"],
            "seconds": self.master["seconds"],
        }
        kept = {name: before[name] for name in ("epochs", "validations", "lost")}
        return {**kept, "restored": [*before.get("restored", []), {**point, "ranks": before["ranks"]}]}

    @property
    def epochs(self) -> int:
        """The number of epochs in the history."""
        return len(self.history["epochs"])

    @property
    def closed(self) -> int:
        """The number of epochs trained, including one whose validation was postponed."""
        closed: int = self.master["marks"]["epochs_closed"]
        return closed

    @property
    def begun(self) -> int:
        """The last epoch, from 1, of which batches were dealt."""
        dealer = self.master.get("dealer")
        if dealer is None:
            return self.closed + 1
        ranges = [one for ranges in dealer["granted"].values() for one in ranges]
        ranges += [one for pool in dealer["pools"] for one in pool["returned"]]
        pools = [pool["epoch"] + 1 for pool in dealer["pools"] if pool["next"]]
        return max([*pools, *(one[0] + 1 for one in ranges)], default=0)

    def over(self, job: Job, rules: Collection[str]) -> str | None:
        """Why nothing is left to train with the job's epochs or rounds and its stopping rules; None if something is."""
        epochs = job.epochs
        if job.rounds is not None:
            if job.ends(self.saved.about["rounds"]):
                return f"all {job.rounds} rounds are done: ask for more --rounds to go on"
        elif self.closed >= epochs:
            return f"all {epochs} epochs are done: ask for more --epochs to go on"
        elif self.begun > epochs:
            return f"some of epoch {self.begun} is done already: ask for more --epochs to go on"
        reason: str = self.record["stop"] or ""
        stopped = self.record["stopping"] and self.saved.about["over"]
        if stopped and reason.startswith(tuple(f"{rule}: " for rule in rules)):
            return f"it was stopped ({reason}): drop that rule to go on"
        return None

    def worker(self, number: int) -> bytes | None:
        """The state of worker `number`; None if the checkpoint has none."""
        name = worker_file(number)
        return self.saved.data(name) if name in self.saved.about["files"] else None


@contextmanager
def understood(folder: Path) -> Iterator[None]:
    """Raises DataError if the body fails because the checkpoint in `folder` does not contain what is expected."""
    try:
        yield
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, RuntimeError) as error:
        raise DataError(
            f"{folder}: not a checkpoint of this job as this version writes them ({type(error).__name__}: {error})"
        ) from error


def check_same(base: Path, before: Mapping[str, Any], now: Mapping[str, Any]) -> None:
    for name, words in WORDS.items():
        if name in before and before[name] != now[name]:
            was, has = (words.format(one) for one in (before[name], now[name]))
            told = f"its run had {was}, and this one has {has}" if was != has else f"its run trained {was}"
            raise OptionsError(f"--restore {base}: {told}: give the same, or train without --restore")
    if before.get("files", now["files"]) != now["files"]:
        LOG.warning("--restore %s: other training files or another order: samples of this epoch may count twice", base)
