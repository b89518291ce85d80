"""Warns if a training holds out samples that its initial weights were trained on.

Arrays are recognized by their first rows, up to 32 files by their first rows or their paths, and a `Dataset` by its
length. Only the last training of the weights is known.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Any

from nnlo.data.fold import Fold
from nnlo.data.partition import parse_classes
from nnlo.logs import LOG, warn_once
from nnlo.manager.evaluation.split_files import find_resplit_files, has_same
from nnlo.model.builder import ModelPytorch
from nnlo.storage.provenance import DataFingerprint, Provenance, has_other_samples
from nnlo.training.job import Job


class _Reuse(Enum):
    """How a training lists data that an earlier one has used."""

    SAME = auto()
    REARRANGED = auto()
    #: Only the paths or names and the sizes agree, so the samples may be wholly new.
    REWRITTEN = auto()
    #: Only the names and the sizes agree, and not the places in the list.
    RELISTED = auto()
    #: Only the paths agree.
    RESIZED = auto()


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
    flag = "--n-fold" if isinstance(job.config.train_split, Fold) else "--train-split"
    has_weights_file = isinstance(job.builder, ModelPytorch) and job.builder.weights is not None
    if reuse := _find_reuse(earlier, split, fingerprints):
        cause, remedy = _explain(job, old, split, reuse)
        may_be_new = reuse not in (_Reuse.SAME, _Reuse.REARRANGED)
        condition = "unless the data are wholly new, " if may_be_new else ""
        text = f"{flag}: {cause}, so {condition}the validation samples may have been trained on: {remedy}"
    elif has_weights_file and old["held_out"] == split["held_out"] and old["seed"] != split["seed"]:
        # Other values do not prove other samples: the data may have been rescaled or augmented.
        fix = f"give --seed {old['seed']}"
        text = f"if --weights were trained on the same data, this run validates on trained samples: {fix}"
    else:
        return
    if job.config.is_trial:  # all trials begin with the same weights
        warn_once(text)
    else:
        LOG.warning("%s", text)


def _find_reuse(earlier: Provenance, split: dict[str, Any], fingerprints: Iterable[DataFingerprint]) -> _Reuse | None:
    """How data of the earlier training come back with another split; None if there is no sign of that."""
    old = earlier["split"]
    if not old.get("files"):
        return _Reuse.SAME if _has_resplit_data(earlier, split, fingerprints) else None
    resplit = find_resplit_files(old["files"], split["files"])
    if not resplit:
        return None
    is_in_place = all(has_same(before, now, "place") for before, now in resplit)
    if any(has_same(before, now, "content") for before, now in resplit):
        return _Reuse.SAME if is_in_place else _Reuse.REARRANGED
    if any(has_same(before, now, "path") for before, now in resplit):
        return _Reuse.REWRITTEN if is_in_place else _Reuse.RESIZED
    # Only a name or a length agrees. For pretraining without a split, that is too common to warn of.
    has_same_samples = _compare_samples(earlier, fingerprints)
    if has_same_samples:
        return _Reuse.SAME if is_in_place else _Reuse.REARRANGED
    if has_same_samples is None and old["held_out"]:
        return _Reuse.REWRITTEN if is_in_place else _Reuse.RELISTED
    return None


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


def _explain(job: Job, old: dict[str, Any], split: dict[str, Any], reuse: _Reuse) -> tuple[str, str]:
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
    if reuse is _Reuse.RESIZED:
        return "the weights were trained with an earlier version of these files", new_samples
    flags = []
    if old["share"] != split["share"]:
        flags.append(f"--train-split {old['share']}")
    if old["seed"] != split["seed"]:
        flags.append(f"--seed {old['seed']}")
    is_in_place = reuse in (_Reuse.SAME, _Reuse.REWRITTEN)
    if is_in_place and flags and old["is_of_files"] == split["is_of_files"]:
        return "the weights were trained with another split", f"give {' and '.join(flags)}"
    steps = ["list all files of that training first, in the same order"]
    if not (old["is_of_files"] and split["is_of_files"]):
        steps = ["give the same data in the same form"]
    if flags:
        steps.append(f"with {' and '.join(flags)}")
    data = "these names" if reuse is _Reuse.RELISTED else "these data"
    cause = f"the weights were trained with some of {data} in another list, order or form"
    return cause, f"{', '.join(steps)}, or {new_samples}"
