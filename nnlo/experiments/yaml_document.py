"""Reads an experiment's YAML file and its settings. Every entry remembers its line, so that errors can name it."""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from nnlo.errors import OptionsError
from nnlo.options import Options, fields_of, hints_of, validate_option
from nnlo.text.decoding import TextError
from nnlo.text.yaml_reader import SPECIAL_WORDS, KeyPath, convert_option, is_null, read_yaml
from nnlo.training.config.core import option_aliases

T = TypeVar("T", bound=Options)

ALIASES = {"delay": "delays", **option_aliases()}


def _is_stored_by_first_release(path: Path) -> bool:
    """Whether the first release wrote the file into the folder of an experiment, with texts such as None unquoted.

    Its files begin with their first key, later ones with `---`.
    """
    if path.name == "experiment.yaml" and os.path.isfile(path.parent / "inputs.json"):
        with suppress(OSError), path.open("rb") as file:
            return file.readline(20) == b"experiment:\n"
    return False


class YamlDocument:
    """A YAML file, with its `content` as `read_yaml` returns it.

    Raises OptionsError if the file cannot be read as YAML, has a duplicate key or exceeds a limit.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self.content, self._lines = read_yaml(path, SPECIAL_WORDS if _is_stored_by_first_release(path) else None)
        except TextError as error:
            where = f", line {error.line}" if error.line else ": cannot be read"
            raise OptionsError(f"{path}{where}: {error}: {error.fix or 'give a YAML file'}") from None

    def with_content(self, content: Any, places: Mapping[KeyPath, KeyPath]) -> YamlDocument:
        """Return a document with other content. `places` has the place of the original of each of its entries."""
        other = copy.copy(self)
        other.content = content
        other._lines = {place: self._line(known) for place, known in places.items()} | {(): 1}
        return other

    def has(self, place: Sequence[str | int]) -> bool:
        """Whether there is an entry at that place."""
        return tuple(place) in self._lines

    def _line(self, place: Sequence[str | int]) -> int:
        """The line of the entry, or of the nearest enclosing one that is known."""
        known = tuple(place)
        while known and known not in self._lines:
            known = known[:-1]
        return self._lines.get(known, 1)

    def fail(self, place: Sequence[str | int], problem: str) -> NoReturn:
        """Raises OptionsError with the file and the line of the entry, or of the nearest enclosing one."""
        raise OptionsError(f"{self.path}, line {self._line(place)}: {problem}")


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
            document.fail(where, f"{key}: {flags_as_keys(error)}")
    try:
        return section(**values)
    except OptionsError as error:
        document.fail(place, f"{key}: {flags_as_keys(error)}")


def convert_setting(section: type[Options], name: str, value: Any) -> Any:
    """The value of one option of `section`, converted and checked. Raises OptionsError."""
    fields = {field.name: field for field in fields_of(section)}
    if name not in fields:
        raise OptionsError(f"unknown setting '{name}': it has {', '.join(fields)}")
    hint = hints_of(section)[name]
    return validate_option(fields[name], hint, convert_option(name, value, hint))


def flags_as_keys(error: Exception) -> str:
    """The message of an error, with val_batch for --val-batch."""
    return re.sub(r"--([\w-]+)", lambda flag: flag[1].replace("-", "_"), str(error))
