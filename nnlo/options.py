"""Options are declared once, in a frozen dataclass: flags, YAML form, checks and records all follow from it.

    @dataclass(frozen=True, kw_only=True)
    class Speed(Options):
        '''How fast'''
        batch: int = option(100, help="samples in one batch", at_least=1)

`Speed(batch=0)` raises an `OptionsError` that names `--batch`; `nnlo.cli.command` turns the fields into flags.
"""

from __future__ import annotations

import ast
import dataclasses
import json
import math
import operator
import os
import re
import types
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Protocol, Self, TypeVar

import numpy as np

from nnlo.combinations import Facts, check_rules, describe_option
from nnlo.errors import OptionsError
from nnlo.registry import closest_names
from nnlo.text.decoding import expand_path

#: The limit of nested lists and mappings in what users type.
MAX_DEPTH = 50


class Names(Protocol):
    """Names to choose from, for example a `Registry`."""

    def __contains__(self, name: object, /) -> bool: ...
    def __iter__(self) -> Iterator[str]: ...


Choices = Callable[[], Names]


def option(
    default: Any,
    *,
    help: str,
    metavar: str | None = None,
    choices: Choices | None = None,
    at_least: float | None = None,
    at_most: float | None = None,
    above: float | None = None,
    below: float | None = None,
    positional: bool = False,
    flag: bool = True,
    also: str | None = None,
    several: bool = False,
    or_function: bool = False,
    or_list: bool = False,
    or_numbers: bool = False,
    as_switch: float | Path | None = None,
) -> Any:
    """Declare one field of an `Options` class.

    Args:
        default: The default value.
        help: The text in `--help`.
        metavar: The name of the value in `--help`.
        choices: Returns the allowed names. It is a function, so that plug-ins registered later are offered too. Its
            result may accept more names than it lists (aliases).
        at_least: The smallest allowed value.
        at_most: The largest allowed value.
        above: An exclusive lower limit.
        below: An exclusive upper limit.
        positional: Whether the option is given without a flag; a tuple then takes any number of words.
        flag: If False, the field is internal: it has no flag and is not recorded.
        also: A second name for the option.
        several: Whether a path takes several words, as a shell makes of a glob; `join_paths` makes one value of them.
        or_function: Whether a program may give a function instead, which is kept as it is.
        or_list: Whether a list of names may stand for a text with commas between them.
        or_numbers: The same for a list of numbers.
        as_switch: The value that the flag alone, or True, stands for; False then stands for the default.

    Returns:
        The field of the dataclass.
    """
    metadata = dict(locals())  # the arguments by name, so this has to be the first statement
    del metadata["default"]
    if isinstance(default, (dict, list)):
        return dataclasses.field(default_factory=lambda: type(default)(default), metadata=metadata)
    return dataclasses.field(default=default, metadata=metadata)


def flag_of(name: str) -> str:
    """The flag of an option: --train-data for train_data."""
    return "--" + name.replace("_", "-")


def fields_of(section: type[Options]) -> list[dataclasses.Field[Any]]:
    """The fields of a class that users can set on the command line or in a file."""
    return [field for field in dataclasses.fields(section) if field.metadata["flag"]]


def default_of(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


#: The declared type of each field of a class; evaluating them for each instance would take most of its time.
hints_of: Callable[[Any], dict[str, Any]] = cache(typing.get_type_hints)


@dataclass(frozen=True, kw_only=True)
class Options:
    """Base class of all options: an instance checks its fields when it is created."""

    def __post_init__(self) -> None:
        hints = hints_of(type(self))
        for field in dataclasses.fields(self):
            object.__setattr__(self, field.name, validate_option(field, hints[field.name], getattr(self, field.name)))
        check_rules(self.facts())
        self.check()

    def check(self) -> None:
        """Checks that `nnlo.combinations` cannot express; subclasses override it and raise `OptionsError`."""

    def facts(self) -> Facts:
        """These options as terms of `nnlo.combinations`."""
        facts: Facts = {}
        for field in fields_of(type(self)):
            facts |= describe_option(field.name, getattr(self, field.name), default_of(field))
        return facts

    @classmethod
    def from_keywords(cls, **keywords: Any) -> Self:
        """Create the options from Python keywords; overridden where a keyword does not mean the same as its flag."""
        return cls(**keywords)

    def recorded(self) -> dict[str, Any]:
        """The options as plain values, as the history records them."""
        return {f.name: to_plain_value(getattr(self, f.name)) for f in fields_of(type(self))}


T = TypeVar("T", bound=Options)


def build_options(section: type[T], *layers: Mapping[str, Any]) -> T:
    """An instance of `section` from dictionaries of values; the first one that contains a name takes precedence."""
    values = {name: value for layer in reversed(layers) for name, value in layer.items()}
    return section(**{field.name: values[field.name] for field in fields_of(section) if field.name in values})


def to_plain_value(value: Any) -> Any:
    """`value` converted to types that JSON supports."""
    if isinstance(value, Mapping):
        return {str(k): to_plain_value(v) for k, v in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_plain_value(v) for v in value]
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    return str(value)


def validate_option(field: dataclasses.Field[Any], hint: Any, value: Any) -> Any:
    """`value` converted to the field's type and checked against its limits and choices. Raises OptionsError."""
    if callable(value) and field.metadata.get("or_function"):
        return value
    if isinstance(value, bool) and field.metadata.get("as_switch") is not None:
        return field.metadata["as_switch"] if value else field.default
    if isinstance(value, (list, tuple)) and field.metadata.get("or_list") and _has_string_names(tuple(value)):
        value = ",".join(value)
    if isinstance(value, (list, tuple)) and field.metadata.get("or_numbers"):
        value = ",".join(map(str, value))
    value = _convert_type(field.name, value, hint)
    _check_limits(field, value)
    return _resolve_choice(field, value)


def _convert_type(name: str, value: Any, hint: Any) -> Any:
    """`value` converted to the type of its hint, if nothing is lost by that. Raises OptionsError."""
    kind, optional = unwrap_optional(hint)
    value = to_python_number(value)
    if (value is None and optional) or _is_literal(value, hint):
        return value
    if kind is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if kind is Path and isinstance(value, (str, Path)):
        return expand_user(value)
    if kind is tuple and isinstance(value, (list, str)):
        value = tuple(split_words(value) if isinstance(value, str) else value)
    if isinstance(value, kind) and not (kind is int and isinstance(value, bool)) and _has_string_names(value):
        return value
    raise OptionsError(f"{flag_of(name)} must be {_describe_type(kind)}, not {value!r}")


def to_python_number(value: Any) -> Any:
    """A number of numpy, such as a seed from `np.arange`, as one of Python; anything else unchanged."""
    return value.item() if isinstance(value, np.generic) else value


def expand_user(path: str | Path) -> Path:
    """`path` with ~ replaced as by a shell: if there is no such user, it is part of the name."""
    return Path(os.path.expanduser(path))


def join_paths(paths: Sequence[Path]) -> Path:
    """Join paths with commas into one value, which can be recorded and typed again.

    They are sorted, since a shell's order depends on the locale. A comma or $ in a name becomes `[,]` or `[$]`.
    """
    names = sorted(map(str, paths))
    escaped = (re.sub(r"[,$*?\[]", r"[\g<0>]", name) if "," in name or "$" in name else name for name in names)
    return Path(",".join(escaped))


def split_paths(text: str) -> list[str]:
    """Return the paths and globs that `join_paths` has joined into `text`."""
    return [part for part in re.split(r"(?<!\[),|,(?!\])", text) if part]


def unwrap_optional(hint: Any) -> tuple[type, bool]:
    """The class behind a hint, and whether None is allowed: `int | None` gives `(int, True)`."""
    members = typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, types.UnionType) else (hint,)
    hint = next(member for member in members if member is not type(None))
    return typing.get_origin(hint) or hint, type(None) in members


def _is_literal(value: Any, hint: Any) -> bool:
    """Whether `value` is a word that the hint allows besides its type, as in `int | Literal["all"]`."""
    literals = (member for member in typing.get_args(hint) if typing.get_origin(member) is typing.Literal)
    return isinstance(value, str) and any(value in typing.get_args(literal) for literal in literals)


def _has_string_names(value: Any) -> bool:
    """Whether the items of a tuple, or the keys of a dictionary, are strings; True for any other value."""
    return not isinstance(value, (tuple, dict)) or all(isinstance(name, str) for name in value)


#: How None is written on the command line.
NONE = ("none", "null")

TYPE_DESCRIPTIONS = {
    int: "a whole number",
    float: "a number",
    str: "a text",
    bool: "true or false",
    Path: "a path",
    tuple: "a list of names",
    dict: "settings by name",
}


def _describe_type(kind: type) -> str:
    return TYPE_DESCRIPTIONS.get(kind, f"a {kind.__name__}")


#: The longest time that an option takes, about 30 years. Python cannot wait for ten times as long.
MOST_SECONDS = 10**9
LIMITS = {"at_least": operator.ge, "at_most": operator.le, "above": operator.gt, "below": operator.lt}


def _check_limits(field: dataclasses.Field[Any], value: Any) -> None:
    flag = flag_of(field.name)
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return
    if isinstance(value, float) and not math.isfinite(value):
        raise OptionsError(f"{flag} must be a finite number, not {value}")
    for limit, is_within in LIMITS.items():
        if (bound := field.metadata.get(limit)) is not None and not is_within(value, bound):
            raise OptionsError(f"{flag} must be {limit.replace('_', ' ')} {bound:g}, not {value}")


def _resolve_choice(field: dataclasses.Field[Any], value: Any) -> Any:
    """`value`, or its lower-case form if only that is one of the choices. Raises OptionsError.

    "none" is None where that is the default, so that what a model suggests can be switched off.
    """
    choices = field.metadata.get("choices")
    if choices is None or value is None or value in (known := choices()):
        return value
    if value.lower() in known:
        return value.lower()
    if value.lower() in NONE and field.default is None:
        return None
    similar = closest_names(value, known)
    hint = f" (did you mean {similar[0]}?)" if similar else ""
    raise OptionsError(f"{flag_of(field.name)}: unknown value {value!r}: choose one of {', '.join(known)}{hint}")


def split_words(text: str) -> list[str]:
    """Split a comma-separated list, without spaces and empty items."""
    return [word.strip() for word in text.split(",") if word.strip()]


def parse_params(text: str) -> dict[str, Any]:
    """Parse `"momentum=0.9,nesterov=true"`, a JSON object or a dict of Python. Raises OptionsError."""
    if text.lstrip().startswith("{"):
        try:
            return dict(_parse_json(text))
        except ValueError as error:
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                if isinstance(node := ast.parse(text.strip(), mode="eval").body, ast.Dict):
                    items = zip(node.keys, node.values, strict=True)
                    return unique_dict([(ast.literal_eval(key or ""), ast.literal_eval(item)) for key, item in items])
            raise OptionsError(f"not a JSON object: {text!r} ({error})") from None
    pairs = [word.partition("=") for word in split_words(text)]
    if any(not key.strip() or not sign for key, sign, _ in pairs):
        raise OptionsError(f"expected key=value,key=value or a JSON object, not {text!r}")
    return unique_dict([(key.strip().replace("-", "_"), parse_literal(value.strip())) for key, _, value in pairs])


def unique_dict(pairs: Sequence[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return the dictionary of these (key, value) pairs. Raises OptionsError if a key comes twice."""
    result = {}
    for key, value in pairs:
        if key in result:
            raise OptionsError(f"{key!r} comes twice: drop one")
        result[key] = value
    return result


#: A string, even one without an end, or any other character of JSON that is not a space.
_JSON_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*+"?|\S')


def _parse_json(text: str) -> Any:
    """Raises ValueError if `text` is not JSON, and OptionsError for a key that comes twice and for deep nesting."""
    too_deep = _find_too_deep(text)
    try:
        return json.loads(text[:too_deep], object_pairs_hook=unique_dict)
    except json.JSONDecodeError as error:
        if error.pos == too_deep:  # the text is JSON up to there
            raise OptionsError(f"nested deeper than the limit of {MAX_DEPTH} levels: nest less") from None
        raise


def _find_too_deep(text: str) -> int | None:
    """The index of the first value that lies within more than MAX_DEPTH brackets; None if there is none."""
    depth = 0
    for token in _JSON_TOKEN.finditer(text):
        if token[0] in ("]", "}"):
            depth -= 1
        elif depth > MAX_DEPTH:
            return token.start()
        elif token[0] in ("[", "{"):
            depth += 1
    return None


#: Numbers such as .5, 1., +2 and 10_000, which are common but not valid JSON. 007 is not among them: it may be a name.
_DECIMAL = re.compile(r"[+-]?((\d+\.|(0|[1-9]\d*)\.\d+|\.\d+)([eE][+-]?\d+)?|(0|[1-9]\d*)[eE][+-]?\d+)")
_INTEGER = re.compile(r"[+-]?[1-9]\d{0,2}(_\d{3}){1,6}|\+[1-9]\d{0,20}")
#: A Python file, as in --model net.py and --callback hooks.py:Printer.
_PYTHON_FILE = re.compile(r".*\.py(:[\w.]+)?")


def parse_literal(text: str) -> Any:
    """The JSON value, number or Python constant that `text` spells, else the text itself."""
    words = {"True": True, "False": False, "None": None}
    try:
        return words[text] if text in words else _parse_json(text)
    except ValueError:
        if _INTEGER.fullmatch(text):
            return int(text)
        return float(text) if _DECIMAL.fullmatch(text) else text


def parse_value(name: str, text: str, hint: Any) -> Any:
    """Convert `text`, from the command line or a file, to the type of its hint. Raises OptionsError."""
    kind, optional = unwrap_optional(hint)
    if _is_literal(text, hint):
        return text
    try:
        if optional and kind is not str and text.lower() in NONE:
            return None
        if kind is dict:
            return parse_params(text)
        if kind is tuple:
            return tuple(expand_path(word) if _PYTHON_FILE.fullmatch(word) else word for word in split_words(text))
        if kind is Path or _PYTHON_FILE.fullmatch(text):
            text = expand_path(text)
        return kind(text) if kind in (int, float, Path) else text
    except ValueError:
        raise OptionsError(f"{flag_of(name)} must be {_describe_type(kind)}, not {text!r}") from None
    except OptionsError as error:
        raise OptionsError(f"{flag_of(name)}: {error}") from None
