"""Finds models: ready-made ones by name, a user's own in a .py file or in a file of Keras."""

from __future__ import annotations

import importlib
import os
import pkgutil
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from types import ModuleType
from typing import Any

from torch import nn

from nnlo.adapter import KERAS_SUFFIXES, adapter_of, keras_adapter, lend_backend, select_backend
from nnlo.errors import OptionsError
from nnlo.model.spec import HOOKS, ModelSpec
from nnlo.model.user_code import find_running_script, load_file, user_code

_DATA_FUNCTIONS = ("get_datasets", "get_train", "get_val", "get_features", "get_labels")


class ModelSource(ModelSpec):
    """The `ModelSpec` of a model file: a Python module that defines `get_model(**params)`.

    It may also define `get_name()`, `get_train()`, `get_val()`, `get_features()`, `get_labels()`,
    `get_datasets()`, `param_groups(model)`, `predict_step(model, features)`, the hooks of `ModelBuilder`, and
    attributes of `get_model`: `defaults`, `data_sets`, `parameter_range`, `params_from_data`, `metrics`,
    `figure_of_merit`, `draw`, `output_params`, `export_inputs` and `describe_output`.

    Args:
        name: the model's name, unless the file has `get_name()`.
        what: what messages call the file.
    """

    def __init__(self, module: ModuleType, name: str, what: str) -> None:
        build = getattr(module, "get_model", None)
        if not callable(build):
            raise OptionsError(f"{what} has no function get_model(**params) that returns a torch module: add one")
        functions: dict[str, Any] = {key: getattr(module, key, None) for key in (*HOOKS, *_DATA_FUNCTIONS)}
        super().__init__(
            name,
            what,
            build,
            file=getattr(module, "__file__", None),
            is_ready_made=module.__name__.startswith("nnlo.models."),
            get_params=getattr(build, "params_from_data", None),
            metrics=getattr(build, "metrics", None),
            draw=getattr(build, "draw", None),
            get_groups=getattr(module, "param_groups", None),
            predict_step=getattr(module, "predict_step", None),
            variables=vars(module),
            **functions,
        )
        if (own_name := self.call(getattr(module, "get_name", None))) is not None:
            self.name = own_name
        if not isinstance(self.name, str) or not self.name or "/" in self.name or os.sep in self.name:
            raise OptionsError(f"{what}: get_name() returned {self.name!r}, which cannot be part of a file name")

    def call(self, function: Callable[..., Any] | None, *arguments: Any) -> Any:
        with lend_backend():
            return super().call(function, *arguments)

    def get_model(self, **params: Any) -> nn.Module:
        with lend_backend():
            model = super().get_model(**params)
            if adapter_of(model).is_keras:
                select_backend()  # for the processes of the script's own loaders, which import Keras anew
        return model


def lend_backend_to(builder: object) -> AbstractContextManager[None]:
    """A context for a job: that of `lend_backend` if the builder has a model file, whose steps and data then run."""
    return lend_backend() if isinstance(getattr(builder, "source", None), ModelSource) else nullcontext()


def ready_made() -> list[str]:
    """The names of the models that come with the library."""
    package = importlib.import_module("nnlo.models")
    return sorted(entry.name for entry in pkgutil.iter_modules(package.__path__) if not entry.name.startswith("_"))


@lend_backend()
def load_model(spec: str | os.PathLike[str]) -> ModelSpec:
    """The model that `--model` names: a ready-made model, a .py file or a Keras file. Raises OptionsError."""
    text = os.fspath(spec)
    if text.endswith((".json", *KERAS_SUFFIXES)):
        return load_keras_file(Path(text))
    if text.endswith(".py") or "/" in text or os.sep in text:
        path = Path(text)
        what = f"model file '{path}'"
        if not path.is_file():
            raise OptionsError(f"{what} is not there: give the path of a .py file, or one of {', '.join(ready_made())}")
        return ModelSource(find_running_script(str(path)) or load_file(path, what), path.stem, what)
    if text not in ready_made():
        raise OptionsError(
            f"unknown model '{text}': choose one of {', '.join(ready_made())}, or give the path of a .py file (--model)"
        )
    what = f"model '{text}'"
    with user_code(what):
        module = importlib.import_module(f"nnlo.models.{text}")
    return ModelSource(module, text, what)


def load_keras_file(path: Path, custom_objects: Mapping[str, Any] | None = None) -> ModelSpec:
    """The model in a JSON, .keras or .h5 file; `custom_objects` are its own classes by name. Raises OptionsError."""
    what = f"model file '{path}'"
    if not path.is_file():
        raise OptionsError(f"{what} is not there: give the path of a Keras model (--model)")
    keras_adapter().require_keras()
    weights_file = path if path.suffix in KERAS_SUFFIXES else None
    return ModelSpec(
        path.stem, what, lambda: keras_adapter().read_model(path, custom_objects), weights_file=weights_file
    )


def load_keras_json(text: str, custom_objects: Mapping[str, Any] | None = None) -> ModelSpec:
    """The model in a text that Keras' `to_json()` has returned; otherwise like `load_keras_file`."""
    keras_adapter().require_keras()
    return ModelSpec("model", "json_str", lambda: keras_adapter().read_model(text, custom_objects))
