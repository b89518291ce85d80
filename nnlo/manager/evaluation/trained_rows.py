"""Keeps the samples that a model's weights were trained on out of its validation.

A job takes the split of its weights over (`keep_split`), and then holds out the same rows of the files that it
recognizes. Where that is not possible, as for a file that was trained on whole, `refuse_trained_rows` ends the job.
Arrays are recognized by their first rows, files by their first rows or their paths, and a `Dataset` by its length or
its first sample.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data.fold import Fold
from nnlo.errors import OptionsError
from nnlo.manager.evaluation.split_files import FileEntry, digest, find_resplit_files, has_common_class, has_same
from nnlo.migrations.held_out import upgrade_split
from nnlo.storage.provenance import DataFingerprint, Provenance, has_other_samples
from nnlo.training.plan.job_plan import JobPlan

_NEW_SAMPLES = "validate on new samples with --val-data instead"


async def keep_split(transport: Transport, read: Callable[[], Provenance | None]) -> dict[str, Any]:
    """Return the split of the job's weights, whose provenance rank 0 gets from `read`. Every rank must call this."""

    def read_split() -> dict[str, Any]:
        provenance = read() or {}
        if "split" not in provenance:
            return {}
        return upgrade_split(provenance["split"], digest) | {"data": provenance.get("data")}

    return dict(await run_and_broadcast(transport, read_split))


def refuse_trained_rows(
    job: JobPlan, files: Sequence[FileEntry], held_out: int, fingerprints: Iterable[DataFingerprint]
) -> None:
    """Raise OptionsError if a job holds out samples that its weights were trained on.

    Args:
        job: The job, with its `earlier_split`.
        files: Its training files.
        held_out: The number of samples that it holds out.
        fingerprints: Those that the last training may have stored of this job's data; read only if needed.
    """
    earlier = job.earlier_split
    if not earlier.get("files"):  # as from a custom loop, a stream, or version 0.10.0
        resumes_fold = isinstance(job.config.train_split, Fold) and job.earlier.stored_digest is not None
        share = None if resumes_fold else job.config.train_split
        is_split_alike = (earlier["share"], earlier["is_of_files"]) == (share, bool(job.train_files))
        if not is_split_alike and _has_same_samples(earlier, fingerprints, default=earlier["held_out"] == held_out):
            raise _make_error(job, earlier, f"give --train-split {earlier['share']} and the same form of the data")
        return
    resplit = find_resplit_files(earlier["files"], files)
    certain = [pair for pair in resplit if has_same(*pair, "content") or has_same(*pair, "path")]
    # Otherwise only a name or a length agrees, which is common among the data of a pretraining without a split.
    if certain or (resplit and _has_same_samples(earlier, fingerprints, default=bool(resplit[0][0]["held_out"]))):
        old, new = (certain or resplit)[0]
        raise _make_error(job, old, _advise(old, new))
    if not (earlier["is_of_files"] or job.train_files) and files:
        old, new = earlier["files"][0], files[0]
        if old["name"] != new["name"] and has_common_class(old, new) and _begins_alike(earlier, fingerprints):
            raise _make_error(job, old, _advise(old, new))


def _begins_alike(earlier: Provenance, fingerprints: Iterable[DataFingerprint]) -> bool:
    """Whether a `Dataset` has the first sample of the last training's, as it does if it has only grown or shrunk."""
    saved = earlier["data"]
    if not saved or None in saved[0] or saved[0] in saved[1:]:  # a random or a blank sample proves nothing
        return False
    return any(current and current[0] == saved[0] for current in fingerprints)


def _has_same_samples(earlier: Provenance, fingerprints: Iterable[DataFingerprint], default: bool) -> bool:
    """Whether one of the fingerprints is the stored one; `default` if there are none to compare."""
    saved = earlier["data"]
    if not saved:
        return default
    matches = [not has_other_samples(saved, current) for current in fingerprints if len(current) == len(saved)]
    return any(matches) if matches else default


def _advise(old: FileEntry, new: FileEntry) -> str:
    """How to hold out the rows of a file that an earlier `--train-split` has held out."""
    if old["classes"] != new["classes"]:
        return f"give --classes {old['classes']}" if old["classes"] else "drop --classes"
    if old["rows"] != new["rows"]:
        return f"give the {old['rows']} rows of that training as they were, and further rows in a file of their own"
    if old["share"] != new["share"]:
        return f"give --train-split {old['share']}"
    if old["stream"] is None:
        return "list all files of that training first, in the same order"
    return "give the data of that training in the same form"


def _make_error(job: JobPlan, old: Provenance, advice: str) -> OptionsError:
    """`old` is the earlier split, or its entry for a file. `advice` is used only if both runs have `--train-split`."""
    is_fold = isinstance(job.config.train_split, Fold)
    if not old["held_out"] and not old["share"]:
        cause = "were trained on all rows of some of these data"
    elif not old["share"]:
        cause = "were trained on some of these data, in the folds of a search"
    else:
        cause = "were trained on some of these data with another split"
    remedy = f"{advice}, or {_NEW_SAMPLES}" if old["share"] and not is_fold else _NEW_SAMPLES
    flag = "--n-fold" if is_fold else "--train-split"
    return OptionsError(f"{flag}: the weights {cause}, so trained samples would be scored: {remedy}")
