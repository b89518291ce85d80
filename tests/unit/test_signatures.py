"""The keywords that editors see are those that `fit`, `init`, `predict` and `search` accept, with all their values."""

import inspect
import re
import types
import typing
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch

import nnlo
from nnlo.cli.signatures import FOLDER, format_modules
from nnlo.errors import OptionsError
from nnlo.optimize.function.config import FunctionSearchConfig
from nnlo.optimize.python.config import PythonSearchConfig, search_options
from nnlo.resolve.fit import OBJECT_KEYWORDS
from nnlo.signatures.search import FunctionSearchKeywords, SearchSignature
from nnlo.signatures.training import FitKeywords, InitKeywords, PredictKeywords

OPTIONS = search_options()
MODEL = torch.nn.Linear(2, 2)
DATA = torch.ones(4, 2), torch.ones(4, 2)
SPACE = {"width": [2]}
#: Stands for the method, which has only overloads and so has lost the name by which `get_overloads` finds them.
CALL = types.SimpleNamespace(__module__=SearchSignature.__module__, __qualname__="SearchSignature.__call__")
WITHOUT_DATA, WITH_DATA = map(inspect.signature, typing.get_overloads(CALL))
SEARCH_PARAMETERS = {"self", "build", "space", "train_data", "val_data", "trials", "verbose", "comm", "build_keywords"}
TYPES = {
    "fit": typing.get_type_hints(FitKeywords),
    "init": typing.get_type_hints(InitKeywords),
    "predict": typing.get_type_hints(PredictKeywords),
    "search": {name: one.annotation for name, one in WITH_DATA.parameters.items() if name not in SEARCH_PARAMETERS},
    "search of a function": typing.get_type_hints(FunctionSearchKeywords),
}
VALUES = [
    *(True, np.True_, "yes", 2, np.int64(2), "2", 0.5, np.float32(0.5), "text", Path("folder"), None),
    *(["a"], ("a",), [2, 1], [np.int64(2)], {"a": 1}, "a=1", len, object()),
]
#: Values for the keywords that no option declares, or that are checked further than their options' types.
SAMPLES = {
    **dict.fromkeys(("step", "validation_step", "scheduler", "export_inputs"), len),
    **dict.fromkeys(("sample_weights", "sample_weight"), True),
    **dict.fromkeys(("class_weights", "class_weight"), "balanced"),
    **dict.fromkeys(("direction", "directions"), "minimize"),
    **dict.fromkeys(("timeout", "trial_timeout", "checkpoint_every"), "10m"),
    **{"callbacks": [], "costs": {"size": len}, "learning_rate": 0.1, "num_servers": 1, "batch_size": 2},
    **{"pruner": "none", "thread_validation": True, "sync_every": 1, "device": "cpu", "track": ()},
}
#: The keywords that a search refuses without these others.
PARTNERS = {
    "ga_populations": {"hyper_opt": "genetic"},
    "grid_points": {"hyper_opt": "grid"},
    "optuna_sampler": {"hyper_opt": "optuna"},
    "checkpoint_every": {"checkpoint": "folder"},
}


class Accepted(BaseException):
    """A call has come past the check of its keywords."""


def accept(*arguments):
    raise Accepted


def is_valid(name, value):
    if name in ("loss", "early_stopping", "target_metric") and not isinstance(value, str | None):
        return False  # a number becomes a text here, but no loss or rule is spelt so
    with suppress(OptionsError):
        OPTIONS.checked({name: value})
        return True
    return False


def choose_value(name):
    if name in SAMPLES:
        return SAMPLES[name]
    choices = OPTIONS.field(name).metadata["choices"]
    if choices:
        return next(iter(choices()))
    return next((value for value in VALUES if value is not None and is_valid(name, value)), 1)


def look_at_keras_model(config, source, seconds):
    config._is_of_keras = True


@pytest.fixture
def calls(monkeypatch):
    """The functions, which take the model for one of Keras, and raise `Accepted` where they would begin to work."""
    for name in ("api.adapt_to_trial", "loop.run.adapt_to_trial", "optimize.function.config._divide_ranks"):
        monkeypatch.setattr(f"nnlo.{name}", accept)
    monkeypatch.setattr("nnlo.api.adapter_of", lambda model: types.SimpleNamespace(is_keras=True))
    monkeypatch.setattr("nnlo.optimize.config.configure_logging", accept)
    monkeypatch.setattr(PythonSearchConfig, "_look_at_model", look_at_keras_model)
    monkeypatch.setattr(PythonSearchConfig, "_resolve_shared", accept)
    return {
        "fit": lambda **keywords: nnlo.fit(MODEL, DATA, **keywords),
        "init": lambda **keywords: nnlo.init(**{"split_batches": True} | keywords),
        "predict": lambda **keywords: nnlo.predict(MODEL, DATA, **keywords),
        "search": lambda **keywords: PythonSearchConfig(lambda width: MODEL, SPACE, (DATA, DATA), None, None, keywords),
        "search of a function": lambda **keywords: FunctionSearchConfig(lambda trial: 0, SPACE, None, None, keywords),
    }


def is_accepted(call, name):
    try:
        call(**{name: choose_value(name)}, **PARTNERS.get(name, {}))
    except Accepted:
        return True
    except OptionsError:
        return False


def admits(hint, value):
    """Whether a type checker takes `value` for `hint`."""
    origin = typing.get_origin(hint)
    if origin in (typing.Union, types.UnionType):
        return any(admits(member, value) for member in typing.get_args(hint))
    if hint is typing.Any or getattr(hint, "_is_protocol", False):
        return hint is typing.Any
    if not isinstance(value, (int, float) if hint is float else origin or hint):
        return False
    return not isinstance(value, list | tuple) or all(admits(typing.get_args(hint)[0], item) for item in value)


def test_the_generated_modules_are_up_to_date():
    for name, source in format_modules().items():
        assert (FOLDER / name).read_text() == source, "make options writes it anew"


@pytest.mark.parametrize("function", TYPES)
def test_a_function_accepts_the_listed_keywords_and_no_others(function, calls):
    parameters = inspect.signature(getattr(nnlo, function.split()[0])).parameters
    aliases = {field.metadata["also"] for field in OPTIONS.fields().values()} - {None}
    names = {*OPTIONS.fields(), *aliases, *OBJECT_KEYWORDS, *SAMPLES, *TYPES[function]} - {*parameters, "dataset"}
    assert {name for name in names if is_accepted(calls[function], name)} == set(TYPES[function])


@pytest.mark.parametrize("function", TYPES)
def test_a_type_admits_every_value_that_its_option_accepts(function):
    accepted = [(name, value) for name in TYPES[function] for value in VALUES if is_valid(name, value)]
    assert accepted
    assert [(name, value) for name, value in accepted if not admits(TYPES[function][name], value)] == []


@pytest.mark.parametrize("overload", [WITHOUT_DATA, WITH_DATA])
def test_the_signature_of_search_begins_with_its_real_parameters(overload):
    real = [(one.name, one.kind) for one in inspect.signature(nnlo.search).parameters.values()][:-1]
    assert [(one.name, one.kind) for one in overload.parameters.values()][1 : 1 + len(real)] == real


def test_the_reference_of_fit_begins_with_twenty_of_its_keywords():
    listed = re.findall(r"^ *- `(\w+)`:", nnlo.fit.__doc__.partition("Args:")[0], re.MULTILINE)
    assert len(set(listed) & set(TYPES["fit"])) == len(listed) == 20
