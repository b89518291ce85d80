"""Resolves the keywords of `nnlo.evaluate`, which are those of `fit` that concern a validation."""

from __future__ import annotations

import copy
import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.errors import NnloError, OptionsError
from nnlo.logs import LOG
from nnlo.manager import MPIManager
from nnlo.model.losses import DEFAULT_LOSS, get_loss
from nnlo.observer import Observer
from nnlo.resolve.fit import build_fit_manager, check_keywords
from nnlo.resolve.in_trial import adapt_to_trial
from nnlo.resolve.option_set import Values
from nnlo.resolve.training import training_options
from nnlo.runtime.launcher import launched_rank
from nnlo.storage.io.weights import get_provenance

EVALUATION_OPTIONS = (
    *("loss", "metrics", "output_kind", "class_axis", "class_weights", "ignore_label", "batch", "micro_batch"),
    *("features_name", "labels_name", "sample_weights_name", "feature_columns", "label_columns", "sample_axis"),
    *("classes", "seed", "device", "max_gpus", "deterministic"),
)
_OTHER_KEYWORDS = ("step", "sample_weights", "batch_size", "class_weight", "sample_weight")
_CROSS_ENTROPIES = {"categorical_crossentropy", "sparse_categorical_crossentropy", "CrossEntropyLoss"}
_DATA_NAMES = re.compile(r"(?<![^\s(])(--(train|val)-data|(train|val)_data)(?![\w./-])")


def is_same_loss(stored: str, name: str) -> bool:
    """Whether the `loss_name` of a provenance means the loss that is called `name`."""
    if stored.isidentifier():  # never 'module:callable', by which a file could run code
        with suppress(OptionsError):  # a later release may know more losses
            stored = get_loss(stored).name
    return stored == name or {stored, name} <= _CROSS_ENTROPIES


def build_evaluation_manager(model: nn.Module, data: Any, keywords: Values, comm: Any) -> MPIManager:
    """Build the manager whose validation data are `data`. Raises OptionsError."""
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
    # The data take the place of the training data too, which set the batch size and may have sample weights.
    manager = build_fit_manager(option_set, values | {"transport": "mpi"}, model, (data, None), comm, verbose=False)
    manager.job = replace(manager.job, val_data=copy.copy(manager.job.data))
    manager.val_list = manager.train_list
    return manager


@contextmanager
def as_evaluation() -> Iterator[None]:
    """A context whose errors and warnings name the argument `data`, and which `nnlo check` takes for no training."""

    def rewrite(record: logging.LogRecord) -> bool:
        record.msg = _DATA_NAMES.sub("`data`", record.getMessage())
        record.args = ()
        return True

    observer = Observer.current
    Observer.current = None
    LOG.filters.insert(0, rewrite)
    try:
        yield
    except NnloError as error:
        error.args = (_DATA_NAMES.sub("`data`", str(error)),)
        raise
    finally:
        LOG.removeFilter(rewrite)
        Observer.current = observer
