"""`ModelSpec`: what to train, as a model file, `fit`, `search` or `init` describes it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.adapter import as_torch_module
from nnlo.errors import OptionsError
from nnlo.model.user_code import user_code
from nnlo.registry import closest_names
from nnlo.text.redaction import is_redacted, mask

#: The functions that a `ModelBuilder` takes over.
HOOKS = ("training_step", "validation_step", "get_optimizer", "get_scheduler")


@dataclass(eq=False)
class ModelSpec:
    """The user's functions that build a model, find its data and train it. `call` runs one, once it is needed.

    Attributes:
        name: The model's name, with which the names of a run's files begin.
        what: What messages call the model's origin, such as "fit()".
        build: Returns the model, given its parameters. It may have the attributes `defaults`, `data_sets`,
            `parameter_range`, `figure_of_merit`, `costs`, `output_params`, `export_inputs` and `describe_output`.
        file: The Python file whose lines messages cite.
        weights_file: The file of a whole Keras model, from which `build` takes trained weights.
        is_ready_made: Whether the model comes with nnlo, so that its default rate is not the user's.
        keywords: Names that count as parameters of `build` if it has **kwargs.
        get_params: Returns the arguments of `build` that suit the HDF5 datasets of features and labels.
        metrics: The model's own metrics, in any form that `Algo` takes.
        draw: Draws the trained model's samples; see `ModelBuilder.draw_samples`.
        get_train: Returns the list of training files, as `get_val` does for validation.
        get_features: Returns a dataset's name, or (name, adaptor), as `get_labels` does.
        get_groups: Returns the optimizer's parameter groups for a model.
        predict_step: `(model, features)` returns what --predict writes, in place of a call of the model.
        variables: The global variables of the model file; None without a file.
    """

    name: str
    what: str
    build: Callable[..., Any]
    _: KW_ONLY
    file: str | None = None
    weights_file: Path | None = None
    is_ready_made: bool = False
    keywords: Sequence[str] = ()
    get_params: Callable[[Any, Any], Mapping[str, Any]] | None = None
    metrics: Any = None
    draw: Callable[..., Any] | None = None
    get_datasets: Callable[[], Any] | None = None
    get_train: Callable[[], Any] | None = None
    get_val: Callable[[], Any] | None = None
    get_features: Callable[[], Any] | None = None
    get_labels: Callable[[], Any] | None = None
    get_groups: Callable[[nn.Module], Any] | None = None
    training_step: Callable[..., Any] | None = None
    validation_step: Callable[..., Any] | None = None
    predict_step: Callable[..., Any] | None = None
    get_optimizer: Callable[..., Any] | None = None
    get_scheduler: Callable[..., Any] | None = None
    variables: Mapping[str, Any] | None = None

    def __post_init__(self) -> None:
        for name in (*HOOKS, "predict_step", "get_datasets"):
            hook = getattr(self, name)
            if hook is not None and not callable(hook):
                raise OptionsError(f"{self.what}: {name} must be a function, not {type(hook).__name__}")
        known = inspect.signature(self.build).parameters.values()
        self._takes_any = any(one.kind is one.VAR_KEYWORD for one in known)
        #: The default values of the parameters of `build`, without its `output_params`.
        self.default_params = self.drop_output_params(
            {one.name: one.default for one in known if one.default is not one.empty}
        )
        #: The names of the parameters of `build`, without *args and **kwargs.
        self.parameters = [one.name for one in known if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)]
        if self._takes_any:
            self.parameters += [name for name in self.keywords if name not in self.parameters]

    def call(self, function: Callable[..., Any] | None, *arguments: Any) -> Any:
        """The result of a function of the user's, or None without a function. Raises OptionsError if it fails."""
        with user_code(self.what, self.file):
            return None if function is None else function(*arguments)

    def takes_param(self, name: str) -> bool:
        """Whether `build` has a parameter of this name, or takes any."""
        return self._takes_any or name in self.parameters

    def get_model(self, **params: Any) -> nn.Module:
        """A new model. Raises OptionsError for parameters that `build` does not take, and if `build` fails."""
        mask(self.default_params | params)  # so that the secrets are known if an error quotes them
        for name in params:
            if isinstance(params[name], str) and is_redacted(params[name]):
                raise OptionsError(
                    f"--model-params: {name} is only the mark of a value that was not stored: give the value"
                )
            if not self.takes_param(name):
                advice = f"choose among {', '.join(self.parameters)}" if self.parameters else "it has none: drop it"
                if similar := closest_names(name, self.parameters):
                    advice += f" (did you mean {similar[0]}?)"
                raise OptionsError(f"--model-params: {self.what} has no parameter '{name}': {advice}")
        with user_code(self.what, self.file):
            model = as_torch_module(self.build(**params))
        if not isinstance(model, nn.Module):
            raise OptionsError(f"{self.what}: get_model returned {type(model).__name__}, not a torch.nn.Module")
        return model

    @property
    def defaults(self) -> dict[str, object]:
        """Options that suit the model, by flag name: {"optimizer": "adam", "lr": 1e-3}; empty if it has none."""
        value = getattr(self.build, "defaults", None) or {}
        if not isinstance(value, dict) or not all(isinstance(key, str) for key in value):
            raise OptionsError(f"{self.what}: get_model.defaults must be a dict of options by name")
        return dict(value)

    @property
    def data_sets(self) -> tuple[str, ...]:
        """The ready-made data sets that fit the model, the best first; empty if it names none.

        They come from get_model.data_sets, which is a name or several.
        """
        return self._read_names("data_sets", "data sets")

    def _read_names(self, attribute: str, kind: str) -> tuple[str, ...]:
        value = getattr(self.build, attribute, ())
        names = (value,) if isinstance(value, str) else value
        if not isinstance(names, (tuple, list)) or not all(isinstance(name, str) for name in names):
            raise OptionsError(f"{self.what}: get_model.{attribute} must be names of {kind}, not {value!r}")
        return tuple(names)

    @property
    def parameter_range(self) -> list[Any] | dict[str, Any]:
        """The search space, as a dict or a list of skopt dimensions; empty if it has none.

        The attribute may be a function that returns them, so that skopt is imported only when asked for.
        """
        value = getattr(self.build, "parameter_range", None)
        with user_code(self.what, self.file):
            space = self.call(value) if callable(value) else value
            return space if isinstance(space, dict) else list(space or [])

    @property
    def figure_of_merit(self) -> str | None:
        """What a search optimises by default, written as for --figure-of-merit; None if the model does not say."""
        value = getattr(self.build, "figure_of_merit", None)
        if not isinstance(value, str | None):
            raise OptionsError(f"{self.what}: get_model.figure_of_merit must be a name, not {value!r}")
        return value

    @property
    def costs(self) -> dict[str, Callable[[Any], Any]]:
        """The functions in the dict get_model.costs, each of which computes a number such as FLOPs from a model.

        Other contents are no error, since the file may use the attribute for a purpose of its own.
        """
        value = getattr(self.build, "costs", None)
        entries = value.items() if isinstance(value, Mapping) else ()
        return {name: function for name, function in entries if isinstance(name, str) and callable(function)}

    @property
    def output_params(self) -> tuple[str, ...]:
        """The parameters of `build` that only choose what a call of the model returns, such as a GAN's network.

        The same weights serve for each of their values, so they are not stored with the weights.
        """
        return self._read_names("output_params", "parameters")

    def drop_output_params(self, params: Mapping[str, Any]) -> dict[str, Any]:
        """Those of `params` that the weights depend on."""
        return {name: value for name, value in params.items() if name not in self.output_params}

    def describe_output(self, model: nn.Module) -> str | None:
        """What get_model.describe_output says that a call of `model` runs, for the log; None if it says nothing."""
        description: str | None = self.call(getattr(self.build, "describe_output", None), model)
        return description

    @cached_property
    def datasets(self) -> tuple[Any, Any]:
        """The training and the validation data of get_datasets(), the latter perhaps None. Raises OptionsError."""
        result = self.call(self.get_datasets)
        train, val = result if isinstance(result, (tuple, list)) and len(result) == 2 else (result, None)
        if train is None:
            raise OptionsError(f"{self.what}: the training data are None: give a Dataset, arrays or HDF5 files")
        are_tables = hasattr(train, "columns") and hasattr(val, "columns")  # which may differ in unread columns
        are_arrays = _is_array(train) and _is_array(val) and not are_tables
        if val is not None and are_arrays and train.shape[1:] != val.shape[1:]:
            raise OptionsError(
                f"{self.what}: two arrays count as training and validation data, but their rows differ: for "
                "inputs and labels, give (x, y) as the training data"
            )
        return train, val


def _is_array(part: Any) -> bool:
    return hasattr(part, "shape") and (hasattr(part, "__array__") or hasattr(part, "tocsr"))
