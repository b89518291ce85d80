"""What a search needs of Keras: the same names and shared layers in each trial, and a best model that stands alone."""

from __future__ import annotations

import copy
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from nnlo.adapter import WrappedOptimizer
from nnlo.keras.backend import import_keras
from nnlo.keras.counterparts import translate_optimizer
from nnlo.keras.optimizer import CompiledOptimizer, list_parts, write_settings
from nnlo.optim import OptimizerSpec
from nnlo.optim.spec import MODEL_OPTIMIZER


def _name_counts() -> dict[str, int]:
    from keras.src.backend.common import global_state

    counts: dict[str, int] = global_state.get_global_attribute("object_name_uids", defaultdict(int), True)
    return counts


def count_names() -> dict[str, int]:
    """How often Keras has given each automatic name, such as dense. Metrics are left out: theirs need not be unique."""
    from keras.src.metrics.metric import Metric
    from keras.src.utils.naming import to_snake_case

    counts = dict(_name_counts())
    pending = [Metric]
    while pending:
        kind = pending.pop()
        counts.pop(to_snake_case(kind.__name__), None)
        pending += kind.__subclasses__()
    return counts


@contextmanager
def rewind_names(counts: Mapping[str, int]) -> Iterator[None]:
    """Within the body, Keras numbers its names from `counts` on. Later objects get names that are still unused."""
    before = dict(_name_counts())
    _name_counts().clear()
    _name_counts().update(counts)
    try:
        yield
    finally:
        after = _name_counts()
        after.update({name: max(count, after.get(name, 0)) for name, count in before.items()})


def save_layer(layer: Any) -> Callable[[], None]:
    """Returns a function that restores the weights of a layer or a model, and which parts of it are trainable."""
    flags = [(part, part.trainable) for part in (*layer._flatten_layers(), *layer.weights)]
    values = [(variable, variable.value.detach().to("cpu", copy=True)) for variable in layer.weights]

    def restore() -> None:
        for part, is_trainable in flags:
            if part.trainable != is_trainable:
                part.trainable = is_trainable
        for variable, value in values:
            variable.assign(value)

    return restore


def copy_model(model: Any) -> Any:
    """A copy of a model. Keras saves and loads it for that, and so has to be told the user's classes and functions."""
    keras = import_keras()
    parts = [*model._flatten_layers(), *model.metrics]
    parts += [value for part in parts for value in vars(part).values() if callable(value)]
    if model.compiled:
        parts += [model.optimizer, *keras.tree.flatten(model._compile_config.config)]
    named = [part if hasattr(part, "__name__") else type(part) for part in parts]
    own = {one.__name__: one for one in named if not str(one.__module__).startswith(("keras.", "builtins"))}
    with keras.saving.custom_object_scope(own), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Skipping variable loading for optimizer")  # which has taken no step
        return copy.deepcopy(model)


def compile_as_trained(model: Any, spec: OptimizerSpec | None, loss: Any) -> None:
    """Give a new model the optimizer that `spec` describes, and a `loss` of Keras unless that is None."""
    arguments = dict(model._compile_config.config) if model.compiled else {}
    present = getattr(model, "optimizer", None)
    optimizer = present
    if spec is not None and (spec.name == MODEL_OPTIMIZER or isinstance(spec.source, WrappedOptimizer)):
        optimizer = spec.source.optimizer if isinstance(spec.source, WrappedOptimizer) else present
        compiled = CompiledOptimizer(optimizer)
        compiled.switch_on(spec.settings)
        settings = {"epsilon" if name == "eps" else name: value for name, value in spec.settings.items()}
        for part in list_parts(compiled.optimizer):
            write_settings(part, {name: float(value) for name, value in settings.items()})
    elif spec is not None:
        optimizer = translate_optimizer(spec, model) or present
    if loss is not None:
        arguments["loss"] = loss
    if optimizer is not present or loss is not None:
        model.compile(**arguments | {"optimizer": optimizer})
