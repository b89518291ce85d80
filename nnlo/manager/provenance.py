"""Finds out the provenance of a training, which its checkpoints and weights store."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from torch import Tensor, nn

from nnlo.comm.base import Transport
from nnlo.data.arrays.names import DataNames, find_difference
from nnlo.data.base import Data
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.datasets.wrappers import DatasetData, rows_of
from nnlo.data.fold import Fold
from nnlo.data.index import SampleIndex
from nnlo.data.plan import TrainingDataPlan
from nnlo.data.split import split_index
from nnlo.logs import LOG
from nnlo.manager.data_probe import read_first_batch, reads_with_rank_zero
from nnlo.manager.data_setup.readers import unsharded_copy
from nnlo.manager.order.generator_state import LoaderState
from nnlo.manager.weighting import has_balanced_weights, weighting_of
from nnlo.model import ModelBuilder, ModelPytorch
from nnlo.model.scores.trained_loss import TrainedLoss
from nnlo.model.weight_files import get_trained_names, set_trained_loss, set_trained_names
from nnlo.model.weighted_loss import LabelWeightedLoss
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.storage.io.weights import set_provenance
from nnlo.storage.provenance import (
    CHANGING_IN_LOSS,
    DataFingerprint,
    Provenance,
    list_layers,
    spell_params,
    spell_value,
    take_stable_fingerprint,
)
from nnlo.storage.serialize import serialize
from nnlo.text.redaction import mask
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.trained_rows import FileEntry, describe_files, is_plain_h5, merge_files, refuse_trained_rows

#: The fingerprint of files and arrays is taken at so many places, from about so many bytes at each.
PLACES = 16
_PLACE_BYTES = 16 << 10
#: Weights do not store which fold they are of, so each of up to so many is tried.
_MOST_FOLDS = 20


def describe_provenance(
    job: JobPlan, context: RankContext, data: DataFingerprint, validation: Provenance | None = None
) -> Provenance:
    """Describe the model, the loss and the data, for checkpoints and weight files.

    Raises:
        OptionsError: If the job would validate on samples that its weights were trained on.
    """
    layout = context.layout
    initial = job.builder.weights if isinstance(job.builder, ModelPytorch) else None
    provenance: dict[str, Any] = {
        "model": job.builder.name,
        "model_params": describe_params(job.builder),
        "layers": list_layers(context.module),
        "loss": describe_loss(job),
        "data": data,
        "split": _describe_split(job, context.train_data, data),
    }
    provenance |= _find_trained_loss(job).describe()
    if job.loss.step.passes_features:
        provenance["passes_features"] = True
    if names := get_trained_names(context.module):
        provenance["names"] = names
    if isinstance(job.loss, LabelWeightedLoss) and has_balanced_weights(job):
        provenance["class_weights"] = job.loss.list_class_weights()
    set_provenance(context.module, provenance)
    changing_in_loss = [name.partition(".")[2] for name in job.changing_in_loss]
    # The options that shape the weights, apart from the optimizer's and those that must agree in a resumed run.
    recorded = job.algo.recorded()
    settings = {name: recorded[name] for name in ("clip_norm", "clip_value")} | job.algo.mode_options.recorded()
    settings["ema"] = job.config.ema
    for_checkpoints: dict[str, Any] = {
        "initial_weights": initial and str(initial.absolute()),
        "buffers": [slot.name for slot in layout.buffers],
        "counters": [slot.name for slot in layout.counters],
        "mutations": [slot.name for slot in layout.mutations],
        "settings": {name: spell_value(mask(value, name)) for name, value in settings.items()},
        **({CHANGING_IN_LOSS: changing_in_loss} if changing_in_loss else {}),
        **({"val_data": validation} if validation else {}),
    }
    loader = LoaderState.find(job.data) if job.config.may_checkpoint else None
    if loader and loader.first is not None:
        for_checkpoints["loader_state"] = zlib.crc32(serialize(loader.first))
    return provenance | for_checkpoints


def _describe_split(job: JobPlan, plan: TrainingDataPlan, data: DataFingerprint) -> dict[str, Any]:
    """What an evaluation or a later training needs to hold out the same samples. Raises OptionsError.

    The "seed" divides the samples of get_datasets().
    """
    share = job.config.train_split
    split: dict[str, Any] = {
        "share": None if isinstance(share, Fold) else share,
        "seed": job.seeds.split,
        "held_out": plan.held_out.samples if plan.held_out else 0,
        "is_of_files": plan.source is not None,
    }
    if plan.held_out or "held_out_seed" in job.earlier_split:
        split["held_out_seed"] = job.held_out_seed
    if not job.kind.is_loop:
        split["files"] = merge_files(check_held_out(job, plan, data), job.earlier_split.get("files", ()))
    return split


def check_held_out(job: JobPlan, plan: TrainingDataPlan, data: DataFingerprint) -> list[FileEntry]:
    """Describe the training files. Raises OptionsError if the weights were trained on samples that are held out."""
    files = describe_files(job, plan)
    if isinstance(job.data, DatasetData):
        files = [entry | {"data": data} for entry in files]
    if plan.held_out and job.earlier_split:
        refuse_trained_rows(job, files, plan, _fingerprint_as_trained(job, plan, data))
    return files


def _find_trained_loss(job: JobPlan) -> TrainedLoss:
    """What an evaluation has to know of the job's loss."""
    return TrainedLoss() if job.kind.own_loss else TrainedLoss.of(job.given_loss)


def note_training(module: nn.Module, job: JobPlan, names: DataNames, warns: bool) -> None:
    """Note the loss and the data's names with which a model is about to train; `warns` if it knows another order."""
    difference = find_difference(names, get_trained_names(module), "train_data", "the model's earlier training")
    if warns and difference and difference.is_reordered:
        LOG.warning("%s", difference.message)
    set_trained_names(module, names)
    set_trained_loss(module, _find_trained_loss(job))


def describe_params(builder: ModelBuilder) -> dict[str, str]:
    """The arguments that get_model() is called with, and the defaults of its others, as text without secrets."""
    if not isinstance(builder, ModelPytorch):
        return {}
    return spell_params(builder.source.default_params, builder.source.drop_output_params(builder.params))


def describe_loss(job: JobPlan) -> str:
    """The name of the loss or of the step that computes it, with its settings and the weights of the classes."""
    if job.kind.own_loss:
        return job.kind.own_loss
    if step := job.given_loss.step.training:
        return f"of the step {getattr(step, '__name__', type(step).__name__)}"
    function = job.given_loss.function
    settings: dict[str, Any] = {}
    if isinstance(function, nn.Module):
        numbers = {name: value for name, value in vars(function).items() if isinstance(value, int | float | str)}
        settings = {name: value for name, value in numbers.items() if name != "training" and name[0] != "_"}
        settings |= dict(function.named_buffers())
    elif isinstance(function, partial):
        settings = {"function": function.func, **function.keywords}
    settings |= weighting_of(job.data).recorded()
    words = [job.loss.name]
    for name, value in settings.items():
        if isinstance(value, Tensor):
            words.append(f"{name}=<checksum {fingerprint(value)[0]:.5g}>")
        else:
            words.append(f"{name}={spell_value(mask(value, name))}")
    return " ".join(words)


def fingerprint_training_data(transport: Transport, job: JobPlan, plan: TrainingDataPlan) -> DataFingerprint:
    """On rank 0, the fingerprint of all training data, whatever the number of workers. Every rank must call this.

    Samples are read only in a run that writes files, splits a `Dataset` or has to compare them, and under a custom loop
    only from arrays.
    """
    has_arrays = isinstance(job.data, DatasetData) and job.data.indexes_arrays
    has_data = job.kind.has_dataset and (has_arrays or not job.kind.is_loop)
    reads = transport.rank == 0 if has_arrays or plan.source else reads_with_rank_zero(transport)
    is_compared = job.earlier_split.get("data") or (isinstance(job.data, DatasetData) and not has_arrays)
    is_needed = job.stores_provenance or (is_compared and plan.held_out)
    if not (is_needed and has_data and reads):
        return []
    return _fingerprint_samples(job, plan)


def fingerprint_validation_data(transport: Transport, job: JobPlan, context: RankContext) -> Provenance | None:
    """On rank 0 of a run with checkpoints, the number of validation samples and their fingerprint. All ranks call this.

    A stream has no fingerprint, since its first batch may vary. That of a split follows from the training data.
    """
    plan = context.val_data
    if not job.config.checkpoints.is_used or job.config.is_trial or plan is None or plan.source is None:
        return None
    data, index, _, sample_bytes = plan.source
    if not (reads_with_rank_zero(transport) if isinstance(data, DatasetData) else transport.rank == 0):
        return None
    if index is None or context.train_data.held_out:
        return {"samples": plan.samples, "data": []}
    values = fingerprint_data(data) if isinstance(data, DatasetData) else fingerprint_files(data, index, sample_bytes)
    return {"samples": index.samples, "data": values}


def _fingerprint_as_trained(job: JobPlan, plan: TrainingDataPlan, own: DataFingerprint) -> Iterator[DataFingerprint]:
    """The fingerprints that the last training of the weights may have stored, if it had the data of this job.

    `own` is the job's own fingerprint. Without one, only data that no code of the user's reads have any.
    """
    split = job.earlier_split
    has_arrays = isinstance(job.data, DatasetData) and job.data.indexes_arrays
    if not (own or has_arrays or is_plain_h5(job.data)):
        return
    if plan.source is None or plan.index is None or plan.held_out is None or plan.sample is None:
        yield own or _fingerprint_samples(job, plan)
        return
    # That of files covers only the samples that are trained on.
    ends = tuple(trained + held for trained, held in zip(plan.index.ends, plan.held_out.ends, strict=True))
    whole = SampleIndex(plan.index.files, ends, real_paths=plan.index.real_paths)
    seed = derive_seed(job.held_out_seed, SeedPurpose.SPLIT)
    indexes: list[SampleIndex] = [whole]
    if split["share"] is not None:
        indexes = [split_index(whole, split["share"], seed)[0]]
    elif split["held_out"] and 2 <= (folds := round(whole.samples / split["held_out"])) <= _MOST_FOLDS:
        indexes = [Fold(number, folds).split(whole, seed)[0] for number in range(folds)]
    for index in indexes:
        yield fingerprint_files(plan.source.data, index, plan.sample.bytes_per_sample)


def _fingerprint_samples(job: JobPlan, plan: TrainingDataPlan) -> DataFingerprint:
    data = unsharded_copy(job)
    if plan.source is None or plan.index is None or plan.sample is None:
        return fingerprint_data(data)
    return fingerprint_files(plan.source.data, plan.index, plan.sample.bytes_per_sample)


def fingerprint_files(data: Data, index: SampleIndex, sample_bytes: int) -> DataFingerprint:
    if data.whole_files:  # which take too long to load again
        first = SampleIndex.of(index.files[:1], index.ends[:1])
        return take_stable_fingerprint(partial(_read_places, copy.copy(data), first, _PLACE_BYTES, 1))
    rows = _PLACE_BYTES // max(1, sample_bytes)
    return take_stable_fingerprint(partial(_read_places, copy.copy(data), index, rows, PLACES))


def fingerprint_data(data: Data) -> DataFingerprint:
    """The fingerprint of a few samples from all over a dataset or arrays, or of the first batch of a generator."""
    if isinstance(data, DatasetData) and (data.sampler or not data.indexes_arrays):
        return take_stable_fingerprint(data.take_fingerprints)
    if isinstance(data, DatasetData):
        index = SampleIndex.of(["arrays"], [len(data.dataset)])
        return take_stable_fingerprint(partial(_read_places, data, index, PLACES, PLACES))

    def read() -> list[list[float]]:
        with isolated_rng(0, as_stored=True), WorkerContext(WorkerInfo):
            batch = read_first_batch(copy.copy(data))
        return [fingerprint(batch and (batch.x, batch.y))]

    return take_stable_fingerprint(read)


def _read_places(data: Data, index: SampleIndex, rows: int, places: int) -> list[list[float]]:
    """The `fingerprint` of up to `rows` consecutive samples at each of some places, which are evenly spread."""
    places = min(places, index.samples)
    numbers = []
    for place in range(places):
        start = place * index.samples // places
        stop = min(start + max(1, rows), (place + 1) * index.samples // places)
        with isolated_rng(0, as_stored=True):
            if isinstance(data, DatasetData):
                numbers.append(fingerprint(data.read_batch(rows_of([(start, stop)]))))
            else:
                numbers.append(fingerprint(index.read(data, start, stop)))
    return numbers
