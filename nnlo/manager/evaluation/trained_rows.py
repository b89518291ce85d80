"""Warns if a training holds out samples that its initial weights were trained on."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from nnlo.data.fold import Fold
from nnlo.data.partition import parse_classes
from nnlo.logs import LOG, warn_once
from nnlo.manager.evaluation.split_files import find_resplit_files
from nnlo.storage.provenance import DataFingerprint, Provenance, has_other_samples
from nnlo.training.job import Job


def warn_of_trained_rows(
    job: Job, earlier: Provenance, split: dict[str, Any], fingerprints: Iterable[DataFingerprint]
) -> None:
    """Warn if the held-out samples may have been trained on, and say how to avoid that.

    Args:
        job: The training that begins.
        earlier: The provenance of its initial weights.
        split: The entry "split" of its own provenance.
        fingerprints: Those that the earlier training may have stored of this one's data; read only if needed.
    """
    old = earlier["split"]
    if _has_no_common_class(old, split):
        return
    if old.get("files"):
        resplit = find_resplit_files(old["files"], split["files"])
        is_known_by_content = any(before["content"] and now["content"] for before, now in resplit)
        if not resplit or (not is_known_by_content and _compare_samples(earlier, fingerprints) is False):
            return
        has_same_data = all(before["place"] == now["place"] for before, now in resplit)
    elif _has_resplit_data(earlier, split, fingerprints):
        has_same_data = True
    else:
        return
    flag = "--n-fold" if isinstance(job.config.train_split, Fold) else "--train-split"
    cause, remedy = _explain(job, old, split, has_same_data)
    text = f"{flag}: {cause}, so the validation samples may have been trained on: {remedy}"
    if job.config.is_trial:  # all trials begin with the same weights
        warn_once(text)
    else:
        LOG.warning("%s", text)


def _has_no_common_class(old: dict[str, Any], split: dict[str, Any]) -> bool:
    if not (old.get("classes") and split.get("classes")):
        return False
    return set(parse_classes(old["classes"])).isdisjoint(parse_classes(split["classes"]))


def _has_resplit_data(earlier: Provenance, split: dict[str, Any], fingerprints: Iterable[DataFingerprint]) -> bool:
    """For weights that store no files, as up to version 0.10.0: whether the same data are split in another way."""
    old = earlier["split"]
    if all(old[key] == split[key] for key in ("share", "seed", "is_of_files")) and old["held_out"]:
        return False
    has_same_samples = _compare_samples(earlier, fingerprints)
    return bool(old["held_out"] == split["held_out"]) if has_same_samples is None else has_same_samples


def _compare_samples(earlier: Provenance, fingerprints: Iterable[DataFingerprint]) -> bool | None:
    """Whether one of the fingerprints is the stored one; None if there are none to compare."""
    saved = earlier.get("data")
    if not saved:
        return None
    matches = [not has_other_samples(saved, current) for current in fingerprints if len(current) == len(saved)]
    return any(matches) if matches else None


def _explain(job: Job, old: dict[str, Any], split: dict[str, Any], has_same_data: bool) -> tuple[str, str]:
    """Why the split is not that of the weights, and what to do."""
    new_samples = "validate on new samples with --val-data instead"
    if not old["held_out"]:
        return "the weights were trained without it", new_samples
    if old["share"] is None:
        return "the weights were trained on the folds of a search", new_samples
    if isinstance(job.config.train_split, Fold):
        return "the weights were trained with --train-split", new_samples
    if "files" in old and old["classes"] != split["classes"]:
        return "the weights were trained with other --classes", new_samples
    flags = []
    if old["share"] != split["share"]:
        flags.append(f"--train-split {old['share']}")
    if old["seed"] != split["seed"]:
        flags.append(f"--seed {old['seed']}")
    if has_same_data and flags and old["is_of_files"] == split["is_of_files"]:
        return "the weights were trained with another split", f"give {' and '.join(flags)}"
    steps = ["list all files of that training first, in the same order"]
    if not (old["is_of_files"] and split["is_of_files"]):
        steps = ["give the same data in the same form"]
    if flags:
        steps.append(f"with {' and '.join(flags)}")
    cause = "the weights were trained with some of these data in another list, order or form"
    return cause, f"{', '.join(steps)}, or {new_samples}"
