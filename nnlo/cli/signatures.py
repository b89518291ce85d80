"""Writes the keywords of `fit`, `init`, `predict` and `search` into `nnlo.signatures`, from the declared options.

python -m nnlo.cli.signatures    # what `make options` runs
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from nnlo.api import PREDICTION_OPTIONS
from nnlo.errors import OptionsError
from nnlo.loop.options import check_options
from nnlo.optimize.config import SINGLE_TRAINING_OPTIONS
from nnlo.optimize.function.config import FUNCTION_OPTIONS
from nnlo.optimize.python.config import FILE_OPTIONS, search_options
from nnlo.options import unwrap_optional
from nnlo.resolve.evaluation import EVALUATION_OPTIONS
from nnlo.resolve.fit import DRIVER_OPTIONS
from nnlo.resolve.foreign_flags import ForeignArguments
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.training import training_options
from nnlo.signatures import values
from nnlo.training.config.core import option_names

FOLDER = Path(values.__file__).parent

#: The name in `nnlo.signatures.values` for each declared type.
_TYPES = {
    int: "Integer",
    float: "Number",
    bool: "Switch",
    str: "Text",
    Path: "PathName",
    tuple: "Words",
    dict: "Settings",
    object: "Any",
}
#: The options for which `fit` and `search` take objects too.
_OBJECT_TYPES = {
    "loss": "Name | Function",
    "metrics": "Any",
    "class_weights": "ClassWeights",
    "optimizer": "Optimizers",
    "worker_optimizer": "Optimizers",
    "schedule": "RateSchedule",
    "early_stopping": "EarlyStoppingRule",
    "target_metric": "TargetMetricRule",
    "train_split": "TrainSplit",
    "sample_sizes": "Any",
}
# Keywords that no option declares.
_KERAS_KEYWORDS = {"class_weight": "ClassWeights", "sample_weight": "Any"}
_DIRECTION_KEYWORDS = {"direction": "Words", "directions": "Words"}
_TRIAL_KEYWORDS = {
    "step": "Function",
    "validation_step": "Function",
    "scheduler": "Schedulers",
    "sample_weights": "Any",
    "callbacks": "Callbacks",
    "costs": "Costs",
}
#: The option that each usable flag of other programs sets. The remaining ones of `ForeignArguments` are refused.
_FOREIGN = {"batch_size": "batch", "exp_name": "trial_name", "unique_datasets": "data_split", "digits": "classes"}
#: Options whose names the functions have for parameters of their own, or whose place such a parameter takes.
_PARAMETERS = ("model", "train_data", "val_data", "verbose", "search_space")

_TRAINING_MODULE = '''\
"""The keywords of `fit`, `init`, `evaluate` and `predict`. `make options` writes this file: do not edit it."""

from typing import Any, TypedDict

from nnlo.signatures.values import (
{imports}
)


class FitKeywords(TypedDict, total=False):
    """The options of `nnlo.fit`."""

{fit}


class InitKeywords(TypedDict, total=False):
    """The options of `nnlo.init`."""

{init}


class EvaluateKeywords(TypedDict, total=False):
    """The options of `nnlo.evaluate`."""

{evaluate}


class PredictKeywords(TypedDict, total=False):
    """The options of `nnlo.predict`."""

{predict}
'''

_SEARCH_MODULE = '''\
"""The keywords of `search`. `make options` writes this file: do not edit it."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, TypedDict, Unpack, overload

from nnlo.optimize.python.result import SearchResult
from nnlo.optimize.space import Space
from nnlo.signatures.values import (
{imports}
)


class FunctionSearchKeywords(TypedDict, total=False):
    """The options of `nnlo.search` without data."""

{function}


class SearchSignature(Protocol):
    """`nnlo.search`. With data it passes further keywords on to `build`, which a TypedDict cannot allow."""

    @overload
    def __call__(
        self,
        build: Callable[..., Any],
        space: Mapping[str, Any] | Sequence[Any] | Space,
        train_data: None = None,
        val_data: None = None,
        *,
        trials: Integer = None,
        verbose: bool = True,
        comm: Any = None,
        **options: Unpack[FunctionSearchKeywords],
    ) -> SearchResult: ...

    @overload
    def __call__(
        self,
        build: Callable[..., Any],
        space: Mapping[str, Any] | Sequence[Any] | Space,
        train_data: Any,
        val_data: Any = None,
        *,
        trials: Integer = None,
        verbose: bool = True,
        comm: Any = None,
{training}
        **build_keywords: Any,
    ) -> SearchResult: ...
'''


def format_modules() -> dict[str, str]:
    """Return the source of each generated module, by its file name."""
    training = _list_keywords(training_options())
    search = _list_keywords(search_options())
    fit = _select_types(training, set(training) - set(DRIVER_OPTIONS)) | _OBJECT_TYPES | _KERAS_KEYWORDS
    init = _select_types(training, set(filter(_is_loop_option, training)))
    evaluate = {name: fit[name] for name in (*EVALUATION_OPTIONS, "batch_size", *_KERAS_KEYWORDS)}
    predict = {name: training[name][name] for name in PREDICTION_OPTIONS}
    function = _select_types(search, FUNCTION_OPTIONS) | _DIRECTION_KEYWORDS
    del function["exp_name"]  # this search refuses the flags of other programs
    trials = _select_types(search, set(search) - {*DRIVER_OPTIONS, *FILE_OPTIONS, *SINGLE_TRAINING_OPTIONS})
    trials |= _OBJECT_TYPES | _KERAS_KEYWORDS | _DIRECTION_KEYWORDS | _TRIAL_KEYWORDS
    parameters = "\n".join(f"        {name}: {kind} = None," for name, kind in trials.items())
    by_function = {"fit": fit, "init": init, "evaluate": evaluate, "predict": predict}
    items = {name: _format_items(types) for name, types in by_function.items()}
    return {
        "training.py": _fill_module(_TRAINING_MODULE, **items),
        "search.py": _fill_module(_SEARCH_MODULE, function=_format_items(function), training=parameters),
    }


def _list_keywords(option_set: OptionSet) -> dict[str, dict[str, str]]:
    """For each option, map the keywords that set it to their types: its own name, and any other names."""
    keywords = {}
    for name, field in option_set.fields().items():
        if name not in {*_PARAMETERS, *option_names(ForeignArguments)}:
            spellings = filter(None, (name, field.metadata["also"]))
            keywords[name] = dict.fromkeys(spellings, _format_type(option_set, name))
    for foreign, own in _FOREIGN.items():
        is_passed_on = option_set.hint(foreign) == str | None  # its value is checked as that of our option
        keywords[own][foreign] = _format_type(option_set, own if is_passed_on else foreign)
    return keywords


def _format_type(option_set: OptionSet, name: str) -> str:
    """Spell the type of all values that `OptionSet.checked` converts for an option."""
    metadata = option_set.fields()[name].metadata
    kind, _ = unwrap_optional(option_set.hint(name))
    if name == "optuna_sampler":  # or an object of Optuna, which may not be installed
        return "Any"
    if metadata["or_function"]:
        return "Name | Function"
    if metadata["choices"]:
        return "Name"
    if metadata["or_numbers"]:
        return "Numbers"
    if metadata["or_list"]:
        return "Text | Words"
    return _TYPES[kind]


def _is_loop_option(name: str) -> bool:
    try:
        check_options({name: 1, "mode": "local", "split_batches": True})
    except OptionsError:
        return False
    return True


def _select_types(keywords: Mapping[str, Mapping[str, str]], options: set[str]) -> dict[str, str]:
    """Return the type of each keyword that sets one of `options`."""
    return {keyword: kind for name in keywords if name in options for keyword, kind in keywords[name].items()}


def _format_items(types: Mapping[str, str]) -> str:
    return "\n".join(f"    {name}: {kind}" for name, kind in types.items())


def _fill_module(template: str, **parts: str) -> str:
    """Put `parts` into the template, and import the types that they name."""
    names = set(re.findall(r"\b[A-Z]\w+", "\n".join(parts.values()))) - {"Any", "None"}
    return template.format(imports="\n".join(f"    {name}," for name in sorted(names)), **parts)


def main() -> None:
    for name, source in format_modules().items():
        (FOLDER / name).write_text(source, encoding="utf-8")


if __name__ == "__main__":
    main()
