"""What a job must share with the run that it resumes, and which differences only give a warning."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from itertools import zip_longest
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.algos import Algorithm, Pattern
from nnlo.algos.easgd import Easgd
from nnlo.algos.gem import Gem
from nnlo.checkpoint.loss_buffers import LOSS_BUFFERS
from nnlo.combinations import OWN_ORDER
from nnlo.compress import CodecSpec
from nnlo.data.arrays.names import find_difference
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.data.plan import TrainingDataPlan
from nnlo.data.share_scheduler import EPOCH_SHARES
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.storage.provenance import (
    CHANGING_IN_LOSS,
    Provenance,
    find_changed_params,
    find_changed_secrets,
    format_params,
    has_other_samples,
)
from nnlo.tensors.flat import Layout
from nnlo.training.config.core import SPLIT_MODE
from nnlo.training.plan.job_plan import JobPlan

#: In the fingerprint of a job, a part that fits that of any checkpoint.
ANY = "any"
#: In a fingerprint, the key of the settings of the sample order (see `nnlo.checkpoint.take_over`).
ORDER_SETTINGS = "order_settings"
#: The key that names the order of a `PyDataset`, as "order" does for other data.
SEEDED_BATCHES = "seeded_batches"
#: Marks a run whose validation counts each sample of a summed score equally.
COUNTS_SUMS = "counts_sums"
#: Marks a run with `JobPlan.fuses_own_optimizer`.
FUSES_OWN_OPTIMIZER = "fuses_own_optimizer"
#: The key of `JobPlan.scheduler_intervals`. Runs without it have stepped by epoch, unless the user has said otherwise.
SCHEDULER_INTERVALS = "scheduler_intervals"
#: The key of `JobPlan.file_listing`. Runs before 0.15.0 lack it.
FILE_LISTING = "file_listing"
#: The difference between two lists of files with as many samples.
OTHER_FILES = "the saved run had other training files, or another order of them"
#: A fingerprint has these options for every mode, also for a custom mode that declares nothing.
OPTIONS_OF_ALL_MODES = (*Easgd.must_agree, *Gem.must_agree)

#: The parts of the fingerprint, which must be the same when a job resumes, and what error messages call them.
_FINGERPRINT_LABELS = {
    "sharded": "fully_shard: {}",
    "digest": "another model",
    "mode": "--mode {}",
    "split_batches": "--split-batches: {}",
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
    "amp": "--amp {}",
    "pipeline": "pipeline: {}",
    "synchronous": "synchronous: {}",
    "feedback": "error feedback: {}",
    "exchange": "exchanges by way of {}",
    "graph": "the graph {}",
}


def fingerprint(
    job: JobPlan, layout: Layout, data: TrainingDataPlan, provenance: Provenance, as_earlier: bool = False
) -> dict[str, Any]:
    """Return what a checkpoint or a record stores to recognise the job that wrote it.

    The keys are part of the file format. Many of them are present only if their feature is in use.

    Args:
        as_earlier: Whether the result is for a comparison with a stored fingerprint. It then has the digest that the
            model had in the stored run.
    """
    return {
        **_exchange_fingerprint(job),
        **_model_fingerprint(layout, as_earlier),
        **_step_fingerprint(job),
        **_batch_fingerprint(job, data),
        **job.seeds.recorded(),
        **_resume_fingerprint(job, data),
        "provenance": provenance,
    }


def _exchange_fingerprint(job: JobPlan) -> dict[str, Any]:
    """The entries on what the ranks send each other, and in which precision they compute it."""
    algorithm = job.algorithm
    return {
        **_codec_fingerprint(algorithm.codec, "compress"),
        **_codec_fingerprint(getattr(algorithm, "down", None), "compress_down"),
        **_mode_fingerprint(algorithm),
        "amp": job.amp and str(job.amp).removeprefix("torch."),
        "pipeline": job.is_pipelined,
        "synchronous": algorithm.synchronous,
        "feedback": algorithm.codec is not None and algorithm.feedback,
        "exchange": algorithm.pattern.value,
        "graph": algorithm.pattern is Pattern.GOSSIP and job.gossip.is_tied_to_graph and str(job.gossip.graph),
    }


def _model_fingerprint(layout: Layout, as_earlier: bool) -> dict[str, Any]:
    """The entries on the tensors of the model and of its loss modules."""
    digest = layout.earlier_digest if as_earlier and layout.earlier_digest else layout.digest
    entries: dict[str, Any] = {"digest": digest}
    if slots := layout.describe_loss_buffers():
        entries[LOSS_BUFFERS] = slots
    if layout.sharded:
        entries["sharded"] = True
    return entries


def _step_fingerprint(job: JobPlan) -> dict[str, Any]:
    """The entries on how a batch is divided and scored, and on the mode and the optimizer that take the step."""
    entries: dict[str, Any] = {}
    if job.config.ranks.split_batches:
        entries["split_batches"] = True
    may_gather_loss = not job.kind.own_loss and (job.divides_batches or job.data.is_full_batch)
    if may_gather_loss:
        entries["loss_gets"] = job.loss_rule.decision
    if job.division:
        entries["division"] = asdict(job.division)
    if not (job.earlier.averages_sums or job.kind.is_loop):
        entries[COUNTS_SUMS] = True
    entries["mode"] = type(job.algorithm).__name__.lower()
    entries["optimizer"] = job.optimizer and job.optimizer.name
    if job.fuses_own_optimizer:
        entries[FUSES_OWN_OPTIMIZER] = True
    return entries


def _batch_fingerprint(job: JobPlan, data: TrainingDataPlan) -> dict[str, Any]:
    """The entries on how the training samples form batches."""
    entries: dict[str, Any] = {}
    if job.config.data.drop_last:
        entries["drop_last"] = True
    if job.config.data.cycle_data:
        entries["cycle_data"] = True
    entries["samples"] = data.samples
    classes = job.config.data_loading.classes or "all"
    entries["split"] = f"data_split: {job.data_split or 'as the mode says'}, classes: {classes}"
    # A stream that makes its own batches has no setting to agree with, and its first batch may vary.
    makes_own_batches = job.data.awaits_batch_size and not job.data.is_full_batch
    entries["batch"] = 1 if makes_own_batches else job.data.requested_batch
    has_own_order = job.config.facts[OWN_ORDER] or job.earlier.has_unseeded_order
    if job.config.keeps_order and not has_own_order:
        entries["in_order"] = True
    if isinstance(job.data, PyDatasetData) and not job.earlier.has_unseeded_order:
        entries[SEEDED_BATCHES] = True
    # A full-batch step is a whole epoch, whose micro-batches may get another size.
    entries["grain"] = ANY if job.data.is_full_batch else data.batches_per_assignment
    return entries


def _resume_fingerprint(job: JobPlan, data: TrainingDataPlan) -> dict[str, Any]:
    """The entries that a resumed job takes over, or compares by rules of their own: files, order and schedule."""
    entries: dict[str, Any] = {"files": data.files_digest}  # which may differ at the end of an epoch
    if job.file_listing:
        entries[FILE_LISTING] = job.file_listing
    if job.left_out_files:
        entries["left_out"] = Path(job.left_out_files[0]).name
    entries["order"] = data.order
    if job.earlier.generator_state:
        entries["generator"] = job.earlier.generator_state
    if job.scale:
        entries["scale"] = job.scale.recorded()
    if data.locator.share:
        entries[EPOCH_SHARES] = True
    if data.order_settings:
        entries[ORDER_SETTINGS] = data.order_settings
    entries[SCHEDULER_INTERVALS] = list(map(list, job.scheduler_intervals))
    entries.update(job.kind.describe_for_resume(job.topology.workers))
    return entries


def _mode_fingerprint(algorithm: Algorithm) -> dict[str, Any]:
    options = getattr(algorithm, "options", None)
    agreed = (*OPTIONS_OF_ALL_MODES, *algorithm.must_agree)
    values = {option: option.describe(getattr(options, option.name, None)) for option in agreed}
    return {option.key: value for option, value in values.items() if value or option.stores_false}


def _codec_fingerprint(codec: CodecSpec | None, key: str) -> dict[str, str]:
    return {key: "none" if codec is None else f"{codec.name}:{codec.settings.recorded()}"}


def check_fingerprint(
    base: Path, saved: Mapping[str, Any], current: Mapping[str, Any], algorithm: Algorithm
) -> list[str]:
    """Raise OptionsError if the checkpoint in `base` is another job's; return the differences that allow a resume."""
    saved = {**dict.fromkeys(("sharded", "split_batches", "in_order", "drop_last", "cycle_data"), False), **saved}
    # A fingerprint has the algorithm, and the user knows the mode.
    saved, current = ({**one, "mode": SPLIT_MODE} if one.get("split_batches") else one for one in (saved, current))
    other_files = (current[name] not in (saved.get(name, current[name]), ANY) for name in ("files", "samples"))
    if "left_out" in current and "left_out" not in saved and any(other_files):
        raise OptionsError(
            f"--restore {base}: the saved run had other training files than this run, which leaves out "
            f"{current['left_out']} since that is validated, tested or the source of a virtual dataset: train without "
            "--restore, or list the saved run's files by name and score other files"
        )
    if _has_rebatched(saved, current) and not saved["split_batches"]:
        current = {**current, "batch": ANY, "samples": ANY}
    order = saved.get(ORDER_SETTINGS)
    if isinstance(order, dict) and order.get("shuffle_buffer") == current.get("shuffle_buffer"):
        current = {**current, "grain": ANY}  # the run takes over the stored buffer, whatever the default is now
    mode_labels = {option.key: option.label for option in (*OPTIONS_OF_ALL_MODES, *algorithm.must_agree)}
    for name, template in (_FINGERPRINT_LABELS | mode_labels).items():
        if name in saved and current.get(name, False) not in (saved[name], ANY):
            old, new = (template.format(value) for value in (saved[name], current.get(name, False)))
            difference = (
                f"the saved run had {old}, and this run has {new}" if old != new else f"the saved run trained {old}"
            )
            raise OptionsError(f"--restore {base}: {difference}: give the same settings, or train without --restore")
    provenance = current.get("provenance", {})
    differences = _compare_provenance(f"--restore {base}", saved.get("provenance", {}), provenance)
    has_same_files = current["files"] in (saved.get("files", current["files"]), ANY)
    before, now = saved.get(FILE_LISTING), current.get(FILE_LISTING)
    if before and now and before["cached"] != now["cached"]:  # "files" has the names of the copies
        has_same_files = before["names"] == now["names"]
    if not has_same_files:
        differences.append(OTHER_FILES)
    return differences


def _has_rebatched(saved: Mapping[str, Any], current: Mapping[str, Any]) -> bool:
    """Whether a custom loop has changed its batch size with its workers; `drop_last` then leaves other samples."""
    is_resized = saved.get("loop_workers") not in (None, current.get("loop_workers"))
    if not is_resized or ANY in (saved["batch"], current["batch"]) or saved["batch"] == current["batch"]:
        return False
    return bool(abs(saved["samples"] - current["samples"]) < max(saved["batch"], current["batch"]))


def check_provenance(subject: str, saved: Provenance, current: Provenance) -> None:
    """Warn of each difference between a stored run, whose provenance may be empty, and the one that goes on from it.

    Raises OptionsError if the model has other parameters, or another of torch's layers. Messages begin with `subject`.
    """
    for difference in _compare_provenance(subject, saved, current):
        LOG.warning("%s: %s", subject, difference)


def _compare_provenance(subject: str, saved: Provenance, current: Provenance) -> list[str]:
    """As `check_provenance`, but returns the differences that may change a result, which a new secret does not."""
    differences = []
    for old, new, is_allowed in _list_changes(saved, current):
        differences.append(f"the saved run had {old}, and this run has {new}")
        if not is_allowed:
            advice = "give the same model, or begin a new run from its weights (--weights)"
            raise OptionsError(f"{subject}: {differences[-1]}: {advice}")
    if saved and current and (names := find_changed_secrets(saved["model_params"], current["model_params"])):
        LOG.warning("%s: the saved run had one value of %s, and this run has another", subject, ", ".join(names))
    if renamed := find_difference(current.get("names", {}), saved.get("names", {}), subject, "the saved run"):
        differences.append(renamed.message.removeprefix(f"{subject}: "))
    return differences


def _list_changes(saved: Provenance, current: Provenance) -> Iterator[tuple[str, str, bool]]:
    """Each difference: what was, what is, and whether a run may go on with it."""
    if not saved or not current:
        return
    old, new = saved["model_params"], current["model_params"]
    if names := find_changed_params(old, new):
        yield f"--model-params {format_params(old, names)}", format_params(new, names), False
    if saved["model"] == current["model"] and (names := sorted(old.keys() ^ new.keys())):
        yield f"--model-params {format_params(old, names)}", format_params(new, names), True
    pairs = zip_longest(saved["layers"], current["layers"], fillvalue="none")
    # A lazy layer that has its weights from a checkpoint changes its class only in its first forward pass.
    layers = [(old, new) for old, new in pairs if old != new and not (old.startswith("Lazy") or new.startswith("Lazy"))]
    replaced = []
    if len(saved["layers"]) == len(current["layers"]):
        replaced = [pair for pair in layers if _is_replacement(*pair)]
    if layers:
        old, new = (replaced or layers)[0]
        yield f"another model, with the layer {old}", new, not replaced
    losses = [saved["loss"], current["loss"]]
    for name in (*saved.get(CHANGING_IN_LOSS, ()), *current.get(CHANGING_IN_LOSS, ())):  # which a resume restores
        losses = [re.sub(rf" {re.escape(name)}=(<[^>]*>|\S+)", "", loss) for loss in losses]
    if losses[0] != losses[1]:
        yield f"the loss {saved['loss']}", current["loss"], True
    if has_other_data(saved, current):
        yield "other training data", "as many samples with other values, or in another order", True


def has_other_data(saved: Provenance, current: Provenance) -> bool:
    """Whether the first training samples of two runs differ, and the state of a loader does not explain that."""
    states = {saved.get("loader_state"), current.get("loader_state")}
    if len(states - {None}) > 1:
        return False
    return has_other_samples(saved.get("data"), current.get("data"))


def _is_replacement(old: str, new: str) -> bool:
    """Whether two layers are of different classes of torch. SyncBatchNorm may come and go with the number of ranks."""
    kinds = {layer.partition("(")[0] for layer in (old, new)} - {"SyncBatchNorm"}
    return len(kinds & vars(nn).keys()) == 2


def has_other_validation(saved: Provenance, current: Provenance) -> bool:
    """Whether the number of validation samples or a few of them differ, be it only by their order."""
    old, new = saved.get("val_data"), current.get("val_data")
    if not (old and new):
        return False
    return bool(old["samples"] != new["samples"] or has_other_samples(old["data"], new["data"]))
