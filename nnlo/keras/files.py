"""Reads Keras' files: models as JSON, .keras or .h5, and weights. Also compares a model with a .keras file's layers."""

from __future__ import annotations

import json
import re
import textwrap
import warnings
import zipfile
from collections.abc import Iterator, Mapping
from itertools import zip_longest
from pathlib import Path
from typing import Any

import h5py

from nnlo.adapter import is_keras
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import raise_if_io_error, retry_io
from nnlo.keras.backend import import_keras
from nnlo.keras.module import KerasModule
from nnlo.keras.old_models import OldModelReader, code_error, unknown_class_error
from nnlo.logs import LOG
from nnlo.model.weight_files import adopt_archive_names, read_provenance
from nnlo.storage.io.weights import remember_training
from nnlo.text.decoding import MAX_LIST_BYTES, read_text

#: Settings that do not change what a trained layer computes.
_IDLE_SETTINGS = frozenset({"name", "trainable", "dtype", "seed", "dropout", "recurrent_dropout", "momentum"})
#: The same for the endings of settings, whose values are objects.
_IDLE_ENDINGS = ("initializer", "regularizer", "constraint")
#: Layers that pass their inputs on outside of training have one of these in the names of their classes.
_IDLE_LAYERS = ("InputLayer", "Identity", "Dropout", "GaussianNoise", "Random", "ActivityRegularization")

_Layer = tuple[str, dict[str, Any]]


def as_local_path(path: Path) -> Path:
    """The same file, by a name that Keras opens as a local file.

    Keras takes paths that begin with /cfs, /gcs, /hdfs and the like for remote, also where these are mounted folders.
    The root is its own parent, so "/.." changes only how the name begins.
    """
    return Path("/..", *path.parts[1:]) if path.is_absolute() else path


def read_model(source: Path | str, custom_objects: Mapping[str, Any] | None = None) -> Any:
    """The Keras model of a JSON text or file, with new weights, or of a .keras or .h5 file. No code in it is run.

    Raises:
        OptionsError: If it cannot be read, or has a layer that is unknown or holds code.
    """
    keras = import_keras()
    custom_objects = dict(custom_objects or {})
    what = f"model file '{source}'" if isinstance(source, Path) else "json_str"
    saved = source if isinstance(source, Path) and source.suffix != ".json" else None  # a file with weights
    try:
        document = _read_document(source)
        with keras.saving.custom_object_scope(custom_objects), keras.device("cpu"), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Skipping variable loading for optimizer")
            version = str(document.get("keras_version", ""))
            if version.startswith(("0.", "1.", "2.")) or not (version or "module" in document):
                model = OldModelReader(keras, custom_objects).read(document)
                if saved and saved.suffix != ".keras":
                    load_keras_weights(KerasModule(model), saved)
            else:
                _refuse_code(document)
                if saved:
                    model = keras.saving.load_model(as_local_path(saved), compile=saved.suffix == ".keras")
                else:
                    model = keras.saving.deserialize_keras_object(document)
        if not is_keras(model, "Model"):
            raise OptionsError(f"it holds a {document['class_name']}: give a whole model")
        if saved:
            module = KerasModule(model)
            remember_training(module, read_provenance(saved))
            adopt_archive_names(module, saved)
        return model
    except OptionsError as error:
        raise OptionsError(f"{what}: {error}") from error
    except Exception as error:
        if isinstance(source, Path):
            raise_if_io_error(source, error)
        if unknown := re.search(r"Could not locate \w+ '([^']+)'", str(error)):
            raise OptionsError(f"{what}: {unknown_class_error(unknown[1])}") from error
        raise OptionsError(f"{what} cannot be read ({_shorten(error)}): export it again") from error


def _read_document(source: Path | str) -> dict[str, Any]:
    if not isinstance(source, Path):
        document = json.loads(source)
    elif source.suffix == ".keras":
        with zipfile.ZipFile(source) as archive:
            document = json.loads(archive.read("config.json"))
    elif source.suffix == ".json":
        document = json.loads(read_text(source, MAX_LIST_BYTES))
    else:
        with h5py.File(source) as file:
            if "model_config" not in file.attrs:
                raise OptionsError("it holds no whole model: give weights as --weights, and data as --train-data")
            version = file.attrs.get("keras_version", "1.0")
            document = json.loads(file.attrs["model_config"])
            document["keras_version"] = version.decode() if isinstance(version, bytes) else version
    if isinstance(document, str):  # json.dump(model.to_json(), file)
        document = json.loads(document)
    if not isinstance(document, dict) or not {"class_name", "config"} <= document.keys():
        raise OptionsError("it holds no Keras model: write it with model.to_json() or model.save()")
    return document


def find_unread_compile(path: Path) -> dict[str, Any]:
    """The arguments of a `compile()` that the file of a whole model holds and `read_model` leaves out; else empty."""
    if path.suffix == ".keras":
        return {}
    with h5py.File(path) as file:
        return dict(json.loads(file.attrs.get("training_config", "{}")))


def _refuse_code(value: Any, layer: str = "") -> None:
    """Raises OptionsError for byte code in a document of Keras 3, even if the user has switched its safe mode off."""
    if isinstance(value, dict):
        if value.get("class_name") == "__lambda__":
            raise code_error(layer)
        layer = value.get("name", layer)
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            _refuse_code(item, layer)


def load_keras_weights(module: KerasModule, path: Path) -> None:
    """Load a .keras file, a .weights.h5 file of Keras 3, or an .h5 file of Keras 2. Raises DataError."""
    with module.bound() as model, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Skipping variable loading for optimizer")
        try:
            has_kernels = any(is_keras(layer, "BaseConv") for layer in model._flatten_layers())
            if has_kernels and path.suffix != ".keras" and _is_of_theano(path):
                raise ValueError("Theano has written it, whose convolution kernels are flipped")
            retry_io(path, lambda: model.load_weights(as_local_path(path)))
        except Exception as error:
            raise_if_io_error(path, error)
            raise DataError(
                f"weights file '{path}' does not fit the model ({_shorten(error)}): give weights of this model"
            ) from error


def _is_of_theano(path: Path) -> bool:
    with h5py.File(path) as file:
        return "theano" in str(file.attrs.get("backend"))


def _shorten(error: Exception) -> str:
    return textwrap.shorten(f"{type(error).__name__}: {error}", width=240)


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
            inner = config[name].get("config") if isinstance(config[name], dict) else None
            if isinstance(inner, dict) and "trainable" in inner:
                yield from _list_layers(config[name])
