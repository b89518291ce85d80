"""Resolves the keywords of `nnlo.evaluate`, which are those of `fit` that concern a validation."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from torch import nn
from torch.utils.data import DataLoader

from nnlo.adapter import adapter_of
from nnlo.combinations import FILES, TRAINING_FILES
from nnlo.data import Data
from nnlo.data.batches.own_iterators import choose_reading
from nnlo.data.sources import add_sample_weights, check_val_batch, open_data
from nnlo.errors import OptionsError
from nnlo.manager import MPIManager
from nnlo.model import ModelPytorch
from nnlo.model.labels import ClassLabels, UnknownLossLabels
from nnlo.model.metrics import get_metrics
from nnlo.model.scores.trained_loss import LossKind, TrainedLoss
from nnlo.model.spec import ModelSpec
from nnlo.model.weight_files import get_trained_loss
from nnlo.observer import Observer
from nnlo.resolve.fit import adapt_to_trial, check_keywords, plain_options, with_objects
from nnlo.resolve.option_set import Values
from nnlo.resolve.readers import configure_reader, find_given_part
from nnlo.resolve.training import ResolvedConfig, make_data, report_batching, training_options
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import GIVEN_SET
from nnlo.training.job import Job
from nnlo.training.seeds import JobSeeds

EVALUATION_OPTIONS = (
    *("loss", "metrics", "output_kind", "class_axis", "class_weights", "ignore_label", "batch", "micro_batch"),
    *("features_name", "labels_name", "sample_weights_name", "feature_columns", "label_columns", "sample_axis"),
    *("classes", "seed", "device", "max_gpus", "deterministic", "val_batch", "read_threads", "amp"),
)
_OTHER_KEYWORDS = ("step", "sample_weights", "batch_size", "class_weight", "sample_weight")


def require_class_labels(job: Job) -> Job:
    """The job for a model whose loss is unknown. If it falls back on the cross entropy, the labels must be classes."""
    labels = job.loss.labels
    if isinstance(labels, ClassLabels) and not (labels.as_indices or job.loss.step.function(validates=True)):
        return replace(job, loss=replace(job.loss, labels=UnknownLossLabels()))
    return job


def _agree_on_trained_loss(model: nn.Module, comm: Any) -> TrainedLoss:
    """The loss of rank 0's model, whose weights are scored. It has its function only if every rank has that."""
    own = get_trained_loss(model)
    if not hasattr(comm, "Get_group") or comm.size == 1:  # no other process is involved
        return own
    records = comm.allgather((own.kind, own.name, own.function is None))
    return own if len(set(records)) == 1 else TrainedLoss(*records[0][:2])


def score_model(model: nn.Module, data: Any, keywords: Values, comm: Any, seeds: JobSeeds) -> dict[str, float]:
    """Return the scores of `data`; `seeds` apply without the keyword `seed`. Raises OptionsError."""
    if unknown := sorted(keywords.keys() - {*EVALUATION_OPTIONS, *_OTHER_KEYWORDS}):
        raise OptionsError(f"evaluate() has no option '{unknown[0]}': it has step, {', '.join(EVALUATION_OPTIONS)}")
    if data is None:
        raise OptionsError("evaluate() needs data, and has got None")
    values = adapt_to_trial(check_keywords(training_options(), keywords, "evaluate()", adapter_of(model).is_keras))
    trained = None
    if values.get("loss") is None and values.get("step") is None:
        trained = _agree_on_trained_loss(model, comm)
        if trained.function is not None:
            values = {**values, trained.keyword: trained.function}
        elif trained.is_users:
            raise trained.make_error("give evaluate() a loss to score by, as loss=, or a step(model, batch), as step=")
        elif trained.kind is LossKind.NAMED:
            values = {**values, "loss": trained.name}
    try:
        manager = _build_manager(model, data, values, comm, trained)
        if keywords.get("seed") is None:
            manager.job = replace(manager.job, seeds=seeds)
        scores = manager.evaluate_in_place(model)
    except OptionsError as error:
        if trained and trained.is_users:  # the message may blame code that this call does not show
            origin = f"evaluate() has taken the {trained.keyword} '{trained.name}' from fit()"
            error.args = (f"{error} ({origin}: to score without it, give loss=)",)
        raise
    if manager.job.has_default_metrics and values.get("step") and math.isnan(scores.get("acc", 0.0)):
        del scores["acc"]  # the step has prepared the features of a later batch
    return scores


def _build_manager(model: nn.Module, data: Any, values: Values, comm: Any, trained: TrainedLoss | None) -> MPIManager:
    """Build the manager that scores `data`, and has nothing to train on; `trained` if `values` had named no loss."""
    source = ModelSpec(type(model).__name__, "evaluate()", lambda: model, training_step=values.get("step"))
    part = find_given_part(data)
    options = plain_options(values)
    val_batch = options.pop("val_batch", None)  # no mode gets it, even if one has such an option
    resolved = with_objects(ResolvedConfig(source, None, part.files, {}, [options, {}], val_set=part.source), values)
    config = RunConfig.of(
        options, val_batch=val_batch, split_batches=False, output=None, transport="mpi", scored_set=GIVEN_SET
    )
    config = replace(config, facts=config.facts | dict.fromkeys((FILES, TRAINING_FILES), part.files is not None))
    reader = _open_reader(resolved, config, warns=getattr(comm, "rank", 0) == 0)
    builder = ModelPytorch(comm, source)
    manager = MPIManager.from_config(config, comm, reader, resolved.algo(), builder, [], part.files, reader)
    job = manager.job
    if trained and trained.kind is LossKind.UNKNOWN:
        manager.job = require_class_labels(job)
    elif trained and job.has_default_metrics and (job.loss.labels is None or trained.kind is LossKind.STEP):
        manager.job = replace(job, metrics=get_metrics(["acc"], job.loss))  # which is dropped unless the labels fit it
    return manager


def _open_reader(resolved: ResolvedConfig, config: RunConfig, warns: bool) -> Data:
    """The reader of the data to score. Raises OptionsError."""
    options = resolved.layers[0]
    given = resolved.val_set
    reader: Data
    if given is None:
        reader = make_data(config.data, config.data_loading, resolved.source, options)
    else:
        if resolved.val_list is not None:
            given = configure_reader(given, options, warns)
        given = choose_reading(given, GIVEN_SET.argument, {**options, "val_batch": config.data.val_batch})
        keys = resolved.sample_keys(warns)
        if val_batch := config.data.val_batch:
            check_val_batch(given, val_batch, GIVEN_SET.argument)
            reader = open_data(given, keys, val_batch, GIVEN_SET.argument)
        else:
            reader = resolved.open_source(given, keys, config.data.batch, GIVEN_SET.argument)
        if not (val_batch and isinstance(given, DataLoader)):  # whose size it is meant to replace
            report_batching(resolved, given, reader, GIVEN_SET.argument, warns, verbose=False)
    return add_sample_weights(reader, resolved.sample_weights) if resolved.sample_weights else reader


@contextmanager
def as_evaluation() -> Iterator[None]:
    """A context that `nnlo check` takes for no training."""
    observer = Observer.current
    Observer.current = None
    try:
        yield
    finally:
        Observer.current = observer
