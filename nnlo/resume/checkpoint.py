"""The contents of a checkpoint, and whether a job can resume from it."""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.algos import Pattern
from nnlo.combinations import OWN_ORDER
from nnlo.compress import CodecSpec
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG
from nnlo.optim.spec import optimizer_name
from nnlo.released.master_state import upgrade_master
from nnlo.released.score_rules import add_score_rules
from nnlo.storage.checkpoint.serialize import Tree, read_outline
from nnlo.storage.checkpoint.store import SavedCheckpoint, find_latest_checkpoint
from nnlo.storage.provenance import Provenance, ValidationChange, check_provenance, compare_validation
from nnlo.tensors.flat import Layout
from nnlo.tensors.structure import map_tensors
from nnlo.training.job import Job

MASTER_FILE = "master.safetensors"
RECORD_FILE = "record.safetensors"
#: In the fingerprint of a job, a part that fits that of any checkpoint.
ANY = "any"
#: In a fingerprint or the settings of a search, the key that tells that a `PyDataset` is shuffled by the seed.
SEEDED_BATCHES = "seeded_batches"
#: In the same places, the key that tells that files are validated in batches of the size that the user has given.
EXACT_VAL_BATCHES = "exact_val_batches"
#: In the files of a search or an experiment, the key that tells that its runs have `Job.grows_buffer`.
GROWING_BUFFER = "growing_buffer"
#: In a fingerprint, the key of the settings of the sample order (see `nnlo.manager.resume.stored_order`).
ORDER_SETTINGS = "order_settings"

#: The parts of the fingerprint, which must be the same when a job resumes, and what error messages call them.
_FINGERPRINT_LABELS = {
    "sharded": "fully_shard: {}",
    "digest": "another model",
    "split_batches": "--split-batches: {}",
    "mode": "--mode {}",
    "optimizer": "--optimizer {}",
    "drop_last": "--drop-last: {}",
    "cycle_data": "--cycle-data: {}",
    "samples": "{} training samples",
    "split": "{}",
    "batch": "--batch {}",
    "in_order": "the samples in their order (--no-shuffle): {}",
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
    "gem_adaptive": "--gem-adaptive: {}",
    "exchange": "exchanges by way of {}",
    "graph": "the graph {}",
}


def worker_file(number: int | str) -> str:
    return f"worker-{number}.safetensors"


def fingerprint(
    job: Job, layout: Layout, samples: int, grain: int, files: str | None, order: str | None
) -> dict[str, Any]:
    """The properties that a job must share with the one whose checkpoint it resumes from.

    Args:
        job: The job.
        layout: The layout of its model's parameters.
        samples: The number of training samples.
        grain: The batches in a shuffle buffer.
        files: Identifies the training files; a difference gives only a warning.
        order: The sample order, which a job takes over from its checkpoint (see `nnlo.manager.order.sample_order`).
    """
    algorithm = job.algorithm
    server = job.algorithm.pattern is Pattern.SERVER
    worker_optimizer = getattr(getattr(algorithm, "options", None), "worker_optimizer", None)
    classes = job.config.data_loading.classes or "all"
    # The steps of a single worker are not stale, so its recipe may go on with synchronous steps of several.
    is_undecided = job.auto_scale and job.auto_scale.is_for_recipe and job.topology.workers == 1 and not job.scale
    has_own_order = job.config.facts[OWN_ORDER] or not job.seeds_batches
    may_gather_loss = not job.kind.own_loss and (job.splits_batches or job.data.is_full_batch)
    return {
        **_codec_fingerprint(algorithm.codec, "compress"),
        **_codec_fingerprint(getattr(algorithm, "down", None), "compress_down"),
        "worker_optimizer": worker_optimizer and optimizer_name(worker_optimizer),
        "amp": job.amp and str(job.amp).removeprefix("torch."),
        "pipeline": server and job.server.pipelined,
        **({} if is_undecided else {"synchronous": algorithm.synchronous}),
        "feedback": algorithm.codec is not None and algorithm.feedback,
        "elastic": bool(getattr(getattr(algorithm, "options", None), "elastic_momentum", False)),
        "exchange": algorithm.pattern.value,
        "graph": algorithm.pattern is Pattern.GOSSIP and job.gossip.is_tied_to_graph and str(job.gossip.graph),
        "digest": layout.digest,
        **({"sharded": True} if layout.sharded else {}),
        **({"split_batches": True} if job.config.ranks.split_batches else {}),
        **({"may_gather_loss": True, "loss_gets": job.loss_rule.decision} if may_gather_loss else {}),
        "mode": type(job.algorithm).__name__.lower(),
        "optimizer": job.optimizer and job.optimizer.name,
        **({"drop_last": True} if job.config.data.drop_last else {}),
        **({"cycle_data": True} if job.config.data.cycle_data else {}),
        "samples": samples,
        "split": f"data_split: {job.data_split or 'as the mode says'}, classes: {classes}",
        "batch": job.data.requested_batch,
        **({"in_order": True} if job.config.keeps_order and not has_own_order else {}),
        **({SEEDED_BATCHES: True} if isinstance(job.data, PyDatasetData) and job.seeds_batches else {}),
        **({} if job.enlarges_val_batches else {EXACT_VAL_BATCHES: True}),
        "grain": grain,
        **job.seeds.recorded(),
        "files": files,
        "order": order,
        **({"generator": job.generator_state} if job.generator_state else {}),
        **({"gem_adaptive": True} if getattr(getattr(algorithm, "options", None), "gem_adaptive", False) else {}),
        **({"scale": job.scale.recorded()} if job.scale else {}),
    }


def _codec_fingerprint(codec: CodecSpec | None, key: str) -> dict[str, str]:
    return {key: "none" if codec is None else f"{codec.name}:{codec.settings.recorded()}"}


@dataclass(frozen=True)
class RestoredCheckpoint:
    """A checkpoint to resume from: `master` is rank 0's training state, `record` its history and callbacks' states."""

    checkpoint: SavedCheckpoint
    master: Tree
    record: Tree

    @classmethod
    def load(cls, base: Path, job_fingerprint: Mapping[str, Any], fresh: bool) -> RestoredCheckpoint | None:
        """Load the latest intact checkpoint in `base`.

        Args:
            base: A folder of checkpoints, or a checkpoint.
            job_fingerprint: The fingerprint of the job that resumes.
            fresh: Whether a new run may begin if there is no checkpoint at all; None is returned then.

        Raises:
            DataError: If there is no checkpoint that can be read.
            OptionsError: If it is that of another job.
        """
        saved = find_latest_checkpoint(base)
        if saved is None and fresh:
            return None
        if saved is None:
            raise DataError(f"--restore {base}: no checkpoint there: name another folder, or train without --restore")
        with catch_malformed_checkpoint(saved.folder):
            _check_fingerprint(base, saved.manifest["job"], job_fingerprint)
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

    def finished_reason(self, job: Job, rules: Collection[str]) -> str | None:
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
        if stopped and reason.startswith(tuple(f"{rule}: " for rule in rules)):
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
        """Let go of all tensors that have been read, once all ranks have theirs."""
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


def _has_rebatched(saved: Mapping[str, Any], current: Mapping[str, Any]) -> bool:
    """Whether a custom loop has changed its batch size with its workers; `drop_last` then leaves other samples."""
    is_resized = saved.get("loop_workers") not in (None, current.get("loop_workers"))
    if not is_resized or ANY in (saved["batch"], current["batch"]) or saved["batch"] == current["batch"]:
        return False
    return bool(abs(saved["samples"] - current["samples"]) < max(saved["batch"], current["batch"]))


def _check_fingerprint(base: Path, saved: Mapping[str, Any], current: Mapping[str, Any]) -> None:
    saved = {**dict.fromkeys(("sharded", "split_batches", "in_order", "drop_last", "cycle_data"), False), **saved}
    if _has_rebatched(saved, current) and not saved["split_batches"]:
        current = {**current, "batch": ANY, "samples": ANY}
    order = saved.get(ORDER_SETTINGS)
    if isinstance(order, dict) and order.get("shuffle_buffer") == current.get("shuffle_buffer"):
        current = {**current, "grain": ANY}  # the run takes over the stored buffer, whatever the default is now
    for name, template in _FINGERPRINT_LABELS.items():
        if name in saved and current.get(name, False) not in (saved[name], ANY):
            old, new = (template.format(value) for value in (saved[name], current.get(name, False)))
            difference = (
                f"the saved run had {old}, and this run has {new}" if old != new else f"the saved run trained {old}"
            )
            raise OptionsError(f"--restore {base}: {difference}: give the same settings, or train without --restore")
    earlier = saved.get("provenance", {})
    provenance = current.get("provenance", {})
    check_provenance(f"--restore {base}", earlier, provenance)
    if current["files"] not in (saved.get("files", current["files"]), ANY):
        danger = "samples of this epoch may count twice"
        is_split = provenance.get("split", {}).get("held_out")
        if is_split and compare_validation(earlier, provenance) is ValidationChange.NONE:  # a change has its warning
            danger += ", and --train-split may hold out samples that were trained on"
        LOG.warning("--restore %s: other training files or another order: %s", base, danger)
