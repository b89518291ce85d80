"""Finds models: ready-made ones by name, a user's own in a .py file or in a file of Keras."""

from __future__ import annotations

import importlib
import inspect
import os
import pkgutil
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from pathlib import Path
from types import ModuleType
from typing import Any

from torch import nn

from nnlo.errors import OptionsError
from nnlo.model.keras.backend import import_keras, select_backend
from nnlo.model.keras.files import MODEL_SUFFIXES, read_model
from nnlo.model.keras.module import as_torch_module
from nnlo.model.user_code import find_running_script, load_file, user_code
from nnlo.registry import closest_names
from nnlo.tensors.structure import is_array

HOOKS = ("training_step", "validation_step", "get_optimizer", "get_scheduler")


class ModelSource:
    """A model file: a Python module that defines `get_model(**params)`.

    It may also define `get_name()`, `get_train()`, `get_val()`, `get_features()`, `get_labels()`,
    `get_datasets()`, `param_groups(model)`, the hooks of `ModelBuilder`, and attributes of `get_model`: `defaults`,
    `data_sets`, `parameter_range`, `params_from_data`, `metrics`, `figure_of_merit` and `draw`.

    Args:
        module: the imported file.
        name: the model's name, unless the file has `get_name()`.
        what: what messages call the file.

    Raises:
        OptionsError: if the module lacks get_model, or its name is invalid.
    """

    def __init__(self, module: ModuleType, name: str, what: str) -> None:
        self._module = module
        self._description = what
        self._get_model = getattr(module, "get_model", None)
        if not callable(self._get_model):
            raise OptionsError(f"{what} has no function get_model(**params) that returns a torch module: add one")
        self.name = self._resolve_name(self._call_optional("get_name"), name)

    def get_model(self, **params: Any) -> nn.Module:
        """A new model. Raises OptionsError for parameters that get_model does not take, and if get_model fails."""
        assert self._get_model is not None
        self._check_params(self._get_model, params)
        with self._user_code():
            model = as_torch_module(self._get_model(**params))
        if not isinstance(model, nn.Module):
            raise OptionsError(f"{self._description}: get_model returned {type(model).__name__}, not a torch.nn.Module")
        return model

    @property
    def parameters(self) -> list[str]:
        """The names of get_model's parameters, without *args and **kwargs."""
        assert self._get_model is not None
        known = inspect.signature(self._get_model).parameters.values()
        return [
            parameter.name
            for parameter in known
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
        ]

    @property
    def default_params(self) -> dict[str, Any]:
        """The default values of get_model's parameters."""
        assert self._get_model is not None
        known = inspect.signature(self._get_model).parameters.values()
        return {parameter.name: parameter.default for parameter in known if parameter.default is not parameter.empty}

    def takes_param(self, name: str) -> bool:
        """Whether get_model has a parameter of this name, or takes any."""
        assert self._get_model is not None
        known = inspect.signature(self._get_model).parameters.values()
        return name in self.parameters or any(parameter.kind is parameter.VAR_KEYWORD for parameter in known)

    @property
    def defaults(self) -> dict[str, object]:
        """Options that suit the model, by flag name: {"optimizer": "adam", "lr": 1e-3}; empty if it has none."""
        value = getattr(self._get_model, "defaults", None) or {}
        if not isinstance(value, dict) or not all(isinstance(key, str) for key in value):
            raise OptionsError(f"{self._description}: get_model.defaults must be a dict of options by name")
        return dict(value)

    @property
    def data_sets(self) -> tuple[str, ...]:
        """The ready-made data sets that fit the model, the best first; empty if it names none.

        They come from get_model.data_sets, which is a name or several.
        """
        value = getattr(self._get_model, "data_sets", ())
        names = (value,) if isinstance(value, str) else value
        if not isinstance(names, (tuple, list)) or not all(isinstance(name, str) for name in names):
            raise OptionsError(f"{self._description}: get_model.data_sets must be names of data sets, not {value!r}")
        return tuple(names)

    @property
    def parameter_range(self) -> list[Any] | dict[str, Any]:
        """The search space, as a dict or a list of skopt dimensions; empty if it has none.

        The attribute may be a function that returns them, so that skopt is imported only when asked for.
        """
        value = getattr(self._get_model, "parameter_range", None)
        with self._user_code():
            space = value() if callable(value) else value
            return space if isinstance(space, dict) else list(space or [])

    @property
    def metrics(self) -> Any:
        """The model's own metrics, in any form that `Algo` takes; None if it has none."""
        return getattr(self._get_model, "metrics", None)

    @property
    def figure_of_merit(self) -> str | None:
        """What a search optimises by default, written as for --figure-of-merit; None if the model does not say."""
        value = getattr(self._get_model, "figure_of_merit", None)
        if not isinstance(value, str | None):
            raise OptionsError(f"{self._description}: get_model.figure_of_merit must be a name, not {value!r}")
        return value

    @property
    def draw(self) -> Callable[..., Any] | None:
        """The function that draws the trained model's samples; see `ModelBuilder.draw_samples`."""
        return getattr(self._get_model, "draw", None)

    @property
    def takes_params_from_data(self) -> bool:
        return hasattr(self._get_model, "params_from_data")

    def params_from_data(self, features: Any, labels: Any) -> dict[str, Any]:
        """The arguments of get_model that suit these HDF5 datasets or groups; `labels` may be None."""
        with self._user_code():
            return dict(self._get_model.params_from_data(features, labels))  # type: ignore[union-attr]

    @property
    def train_list(self) -> Any:
        """What get_train() returns: the list of training files; None where the model names none."""
        return self._call_optional("get_train")

    @property
    def val_list(self) -> Any:
        """What get_val() returns: the list of validation files; None where the model names none."""
        return self._call_optional("get_val")

    @property
    def features(self) -> Any:
        """What get_features() returns: a dataset's name, or (name, adaptor); None where the model names none."""
        return self._call_optional("get_features")

    @property
    def labels(self) -> Any:
        """What get_labels() returns: a dataset's name, or (name, adaptor); None where the model names none."""
        return self._call_optional("get_labels")

    @cached_property
    def datasets(self) -> tuple[Any, Any]:
        """The training and the validation data of get_datasets(), the latter perhaps None. Raises OptionsError."""
        result = self._call_optional("get_datasets")
        train, val = result if isinstance(result, (tuple, list)) and len(result) == 2 else (result, None)
        if train is None:
            raise OptionsError(f"{self._description}: the training data are None: give a Dataset, arrays or HDF5 files")
        if val is not None and is_array(train) and is_array(val) and train.shape[1:] != val.shape[1:]:
            raise OptionsError(
                f"{self._description}: two arrays count as training and validation data, but their rows differ: for "
                "inputs and labels, give (x, y) as the training data"
            )
        return train, val

    def get_hook(self, name: str) -> Callable[..., Any] | None:
        """The function `name` of the module, or None. Raises OptionsError if the name is not that of a function."""
        hook = getattr(self._module, name, None)
        if hook is not None and not callable(hook):
            raise OptionsError(f"{self._description}: {name} must be a function, not {type(hook).__name__}")
        return hook

    def param_groups(self, model: nn.Module) -> Any:
        """What param_groups(model) returns: the optimizer's parameter groups; None where the module has none."""
        with self._user_code():
            return getattr(self._module, "param_groups", lambda model: None)(model)

    def _user_code(self) -> Any:
        return user_code(self._description, getattr(self._module, "__file__", None))

    def _call_optional(self, function: str) -> Any:
        """The result of an optional function of the module; None if there is no such function."""
        with self._user_code():
            return getattr(self._module, function, lambda: None)()

    def _resolve_name(self, custom: Any, default: str) -> str:
        name = default if custom is None else custom
        if not isinstance(name, str) or not name or "/" in name or os.sep in name:
            raise OptionsError(
                f"{self._description}: get_name() returned {name!r}, which cannot be part of a file name"
            )
        return name

    def _check_params(self, function: Callable[..., Any], params: dict[str, Any]) -> None:
        known = inspect.signature(function).parameters
        if any(parameter.kind is parameter.VAR_KEYWORD for parameter in known.values()):
            return
        unknown = next((key for key in params if key not in known), None)
        if unknown is not None:
            raise OptionsError(
                f"--model-params: {self._description} has no parameter '{unknown}': {_parameter_advice(unknown, known)}"
            )


def _parameter_advice(name: str, known: Iterable[str]) -> str:
    """The advice for an unknown parameter name: choose one of `known`."""
    similar = closest_names(name, known)
    choice = f"choose among {', '.join(known)}" if known else "it has none: drop it"
    return f"{choice} (did you mean {similar[0]}?)" if similar else choice


def ready_made() -> list[str]:
    """The names of the models that come with the library."""
    package = importlib.import_module("nnlo.models")
    return sorted(entry.name for entry in pkgutil.iter_modules(package.__path__) if not entry.name.startswith("_"))


def load_model(spec: str | os.PathLike[str]) -> ModelSource:
    """The model that `--model` names: a ready-made one, or a .py file or one of Keras. Raises OptionsError."""
    text = os.fspath(spec)
    select_backend()
    if text.endswith(MODEL_SUFFIXES):
        return load_keras_file(Path(text))
    if text.endswith(".py") or "/" in text or os.sep in text:
        return _from_file(Path(text))
    if text not in ready_made():
        raise OptionsError(
            f"unknown model '{text}': choose one of {', '.join(ready_made())}, or give the path of a .py file (--model)"
        )
    what = f"model '{text}'"
    with user_code(what):
        module = importlib.import_module(f"nnlo.models.{text}")
    return ModelSource(module, text, what)


def load_keras_file(path: Path, custom_objects: Mapping[str, Any] | None = None) -> ModelSource:
    """The model in a JSON, .keras or .h5 file; `custom_objects` are its own classes by name. Raises OptionsError."""
    what = f"model file '{path}'"
    if not path.is_file():
        raise OptionsError(f"{what} is not there: give the path of a Keras model (--model)")
    import_keras()
    module = ModuleType(path.stem)
    vars(module)["get_model"] = lambda: read_model(path, custom_objects)
    return ModelSource(module, path.stem, what)


def _from_file(path: Path) -> ModelSource:
    what = f"model file '{path}'"
    if not path.is_file():
        raise OptionsError(f"{what} is not there: give the path of a .py file, or one of {', '.join(ready_made())}")
    return ModelSource(find_running_script(str(path)) or load_file(path, what), path.stem, what)
