"""YAML files that remember the line of every entry, so that error messages can name it."""

from __future__ import annotations

import copy
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from nnlo.errors import OptionsError
from nnlo.text.decoding import TextError
from nnlo.text.yaml_reader import SPECIAL_WORDS, KeyPath, read_yaml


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
        """Return a document with other content, whose errors name lines of the same file.

        Args:
            content: The new content.
            places: For each entry of `content`, the place of the original entry.
        """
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
