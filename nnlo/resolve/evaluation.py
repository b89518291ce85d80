"""Resolves the keywords of `nnlo.evaluate`, which are those of `fit` that concern a validation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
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
from nnlo.logs import LOG
from nnlo.manager import MPIManager
from nnlo.model import ModelPytorch
from nnlo.model.losses import DEFAULT_LOSS, get_loss
from nnlo.model.spec import ModelSpec
from nnlo.observer import Observer
from nnlo.resolve.fit import check_keywords, plain_options, with_objects
from nnlo.resolve.in_trial import adapt_to_trial
from nnlo.resolve.option_set import Values
from nnlo.resolve.readers import configure_reader, find_given_part
from nnlo.resolve.training import ResolvedConfig, make_data, report_batching, training_options
from nnlo.runtime.launcher import launched_rank
from nnlo.storage.io.weights import get_provenance
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import GIVEN_SET

EVALUATION_OPTIONS = (
    *("loss", "metrics", "output_kind", "class_axis", "class_weights", "ignore_label", "batch", "micro_batch"),
    *("features_name", "labels_name", "sample_weights_name", "feature_columns", "label_columns", "sample_axis"),
    *("classes", "seed", "device", "max_gpus", "deterministic", "val_batch", "read_threads"),
)
_OTHER_KEYWORDS = ("step", "sample_weights", "batch_size", "class_weight", "sample_weight")
_CROSS_ENTROPIES = {"categorical_crossentropy", "sparse_categorical_crossentropy", "CrossEntropyLoss"}


def is_same_loss(stored: str, name: str) -> bool:
    """Whether the `loss_name` of a provenance means the loss that is called `name`."""
    if stored.isidentifier():  # never 'module:callable', by which a file could run code
        with suppress(OptionsError):  # a later release may know more losses
            stored = get_loss(stored).name
    return stored == name or {stored, name} <= _CROSS_ENTROPIES


def build_evaluation_manager(model: nn.Module, data: Any, keywords: Values, comm: Any) -> MPIManager:
    """Build the manager that scores `data`, and has nothing to train on. Raises OptionsError."""
    if unknown := sorted(keywords.keys() - {*EVALUATION_OPTIONS, *_OTHER_KEYWORDS}):
        raise OptionsError(f"evaluate() has no option '{unknown[0]}': it has step, {', '.join(EVALUATION_OPTIONS)}")
    if data is None:
        raise OptionsError("evaluate() needs data, and has got None")
    option_set = training_options()
    values = adapt_to_trial(check_keywords(option_set, keywords, "evaluate()", adapter_of(model).is_keras))
    trained_loss = get_provenance(model).get("loss_name")
    is_other_loss = trained_loss and not is_same_loss(trained_loss, DEFAULT_LOSS)
    if is_other_loss and not (values.keys() & {"loss", "step"} or launched_rank()):
        LOG.warning("evaluate() does not take the loss of fit(): to use that, pass loss=%r", trained_loss)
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
    return MPIManager.from_config(config, comm, reader, resolved.algo(), builder, [], part.files, reader)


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
