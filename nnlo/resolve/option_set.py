"""Looks options up by name and checks their values, whether they come from flags, a file or Python keywords."""

from __future__ import annotations

import dataclasses
import difflib
from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.errors import OptionsError
from nnlo.observer import Observer
from nnlo.options import Options, fields_of, hints_of, validate_option
from nnlo.resolve.foreign_flags import FALSE_FRIENDS, OTHER_WORDS, translate_foreign_options
from nnlo.text.yaml_reader import convert_option

Values = Mapping[str, Any]


class OptionSet:
    """The options that one program or function accepts.

    Args:
        sections: The `Options` classes that declare them.
        help_command: The command that lists them, which the message for an unknown name gives.
    """

    def __init__(self, sections: Sequence[type[Options]], help_command: str) -> None:
        self._help_command = help_command
        self._fields: dict[str, tuple[dataclasses.Field[Any], Any]] = {}
        self._aliases: dict[str, str] = {}
        for section in sections:
            hints = hints_of(section)
            for field in fields_of(section):
                if field.name in self._fields and self._fields[field.name][0].metadata == field.metadata:
                    continue  # shared by several modes: the first declaration counts
                self._fields[field.name] = field, hints[field.name]
                if field.metadata["also"]:
                    self._aliases[field.metadata["also"]] = field.name

    def fields(self) -> dict[str, dataclasses.Field[Any]]:
        """The field that declares each option, by its name."""
        return {name: field for name, (field, _) in self._fields.items()}

    def field(self, name: str) -> dataclasses.Field[Any] | None:
        """The field that declares an option; None for the general ones, such as `config`."""
        return self._fields[name][0] if name in self._fields else None

    def hint(self, name: str) -> Any:
        """The declared type of an option; None if there is no such field."""
        return self._fields[name][1] if name in self._fields else None

    def checked(self, values: Mapping[str, Any], source: str = "") -> dict[str, Any]:
        """Convert and check option values by name. Raises OptionsError, whose message begins with `source`."""
        try:
            for alias, name in self._aliases.items():
                if alias in values and name in values and values[alias] != values[name]:
                    raise OptionsError(f"{name} and {alias} are the same option: give one of them")
            known = {self._aliases.get(name, name): value for name, value in values.items()}
            if "world_size" in self._fields:
                known = translate_foreign_options(known, self._convert)
            options = {name: self._convert(name, value) for name, value in known.items()}
            return Observer.current.adapt_options(options) if Observer.current else options
        except OptionsError as error:
            raise OptionsError(f"{source}: {error}" if source else str(error)) from None

    def _convert(self, name: str, value: Any) -> Any:
        if name not in self._fields:
            raise OptionsError(f"unknown option '{name}'{self._suggest(name, list(self._fields))}")
        field, hint = self._fields[name]
        return validate_option(field, hint, convert_option(name, value, hint, field.metadata["several"]))

    def _suggest(self, name: str, known: Sequence[str]) -> str:
        """The end of an error message: the known name that `name` stands for, or how to list all options."""
        bare = {other.strip("-"): other for other in known}
        own, remark = OTHER_WORDS.get(name.strip("-").replace("-", "_"), ("", ""))
        if spelled := bare.get(own) or bare.get(own.replace("_", "-")):
            return f": give {spelled}{remark}"
        word = name.strip("-")
        near = [other for other in difflib.get_close_matches(word, bare) if _is_misspelling(word, other)]
        return f": did you mean {bare[near[0]]}?" if near else f": {self._help_command} lists the options"


def _is_misspelling(word: str, name: str) -> bool:
    """Whether they differ in at most two letters. Names that only share a part, such as "_steps", are unrelated."""
    common = sum(block.size for block in difflib.SequenceMatcher(None, word, name).get_matching_blocks())
    return max(len(word), len(name)) - common <= 2 and word.replace("-", "_") not in FALSE_FRIENDS
