"""Reads the settings of an experiment's file: their names, and mappings such as `landscape` as options."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

from nnlo.errors import OptionsError
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.options import Options, fields_of, hints_of, validate_option
from nnlo.text.yaml_reader import KeyPath, convert_option, is_null
from nnlo.training.config.core import option_aliases

T = TypeVar("T", bound=Options)

ALIASES = {"delay": "delays", **option_aliases()}


def normalized_entries(
    document: YamlDocument, settings: Mapping[Any, Any], place: KeyPath
) -> Iterator[tuple[str, Any, KeyPath]]:
    """Yield (option, value, place) for each entry, with normalised names. Raises OptionsError for a duplicate."""
    seen: set[str] = set()
    for key, value in settings.items():
        spelling = str(key).replace("-", "_")
        name = ALIASES.get(spelling, spelling)
        where = (*place, str(key))
        if name in seen:
            document.fail(where, f"'{name}' comes twice, under two spellings: drop one")
        seen.add(name)
        yield name, value, where


def parse_section(document: YamlDocument, key: str, settings: Any, section: type[T], example: str) -> T | None:
    """The options under `key` in `experiment`: true, false or a mapping. Raises OptionsError, with the line."""
    place = ("experiment", key)
    if not isinstance(settings, Mapping):
        if not is_null(settings) and str(settings).lower() not in ("true", "false"):
            document.fail(place, f"{key}: expected true, or settings such as {example}, not {settings!r}")
        return None if str(settings).lower() == "false" else section()
    values = {}
    for name, value, where in normalized_entries(document, settings, place):
        try:
            values[name] = convert_setting(section, name, value)
        except OptionsError as error:
            document.fail(where, without_flags(key, error))
    try:
        return section(**values)
    except OptionsError as error:
        document.fail(place, without_flags(key, error))


def convert_setting(section: type[Options], name: str, value: Any) -> Any:
    """The value of one option of `section`, converted and checked. Raises OptionsError."""
    fields = {field.name: field for field in fields_of(section)}
    if name not in fields:
        raise OptionsError(f"unknown setting '{name}': it has {', '.join(fields)}")
    hint = hints_of(section)[name]
    return validate_option(fields[name], hint, convert_option(name, value, hint))


def without_flags(key: str, error: Exception) -> str:
    """The message of an error in the settings under `key`, with their names as a file has them."""
    return f"{key}: {flags_as_keys(error)}"


def flags_as_keys(error: Exception) -> str:
    """The message of an error, with val_batch for --val-batch."""
    return re.sub(r"--([\w-]+)", lambda flag: flag[1].replace("-", "_"), str(error))
