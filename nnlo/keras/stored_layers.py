"""Compares a Keras model with the layers that a .keras file describes."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path
from typing import Any

from nnlo.io_errors import raise_if_io_error
from nnlo.keras.backend import import_keras
from nnlo.logs import LOG

#: Settings that do not change what a trained layer computes.
_IDLE_SETTINGS = frozenset({"name", "trainable", "dtype", "seed", "dropout", "recurrent_dropout", "momentum"})
#: The same for the endings of settings, whose values are objects.
_IDLE_ENDINGS = ("initializer", "regularizer", "constraint")
#: Layers that pass their inputs on outside of training have one of these in the names of their classes.
_IDLE_LAYERS = ("InputLayer", "Identity", "Dropout", "GaussianNoise", "Random", "ActivityRegularization")

_Layer = tuple[str, dict[str, Any]]


def find_changed_layer(model: Any, path: Path) -> tuple[str, str] | None:
    """The first layer that computes something else, as the file has it and as the model has it; None if none does."""
    try:
        with zipfile.ZipFile(path) as archive:
            saved = list(_list_layers(json.loads(archive.read("config.json"))))
        document = import_keras().saving.serialize_keras_object(model)
        current = list(_list_layers(json.loads(json.dumps(document))))  # with lists for tuples, as in the file
    except Exception as error:  # such as a class of the user's without get_config()
        raise_if_io_error(path, error)
        LOG.debug("the layers of %s cannot be compared: %s", path, error)
        return None
    for (old_kind, old), (kind, new) in zip_longest(saved, current, fillvalue=("none", {})):
        if old_kind != kind:
            return old_kind, kind
        for name in old:  # another version of Keras may have further settings
            if old[name] != new.get(name, old[name]):
                return f"{kind}({name}={old[name]})", f"{kind}({name}={new[name]})"
    return None


def _list_layers(document: dict[str, Any]) -> Iterator[_Layer]:
    """The class and the plain settings of each layer, and then those of any layers that it wraps."""
    kind = document["class_name"]
    config = document["config"]
    if kind in ("Sequential", "Functional"):
        for layer in config["layers"]:
            yield from _list_layers(layer)
    elif not any(word in kind for word in _IDLE_LAYERS):
        names = [name for name in config if name not in _IDLE_SETTINGS and not name.endswith(_IDLE_ENDINGS)]
        yield kind, {name: config[name] for name in names if not isinstance(config[name], dict)}
        for name in names:
            if _is_layer(config[name]):
                yield from _list_layers(config[name])


def _is_layer(setting: Any) -> bool:
    return isinstance(setting, dict) and isinstance(setting.get("config"), dict) and "trainable" in setting["config"]
