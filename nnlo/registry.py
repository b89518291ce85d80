"""Registries of named plug-ins: duplicates are refused, and the error for an unknown name lists the known ones."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator
from typing import Generic, TypeVar

from nnlo.errors import OptionsError

T = TypeVar("T")


class Registry(Generic[T]):
    """A table of named entries of one kind, for example the optimizers.

    `kind` is the singular noun for an entry in error messages. They begin with `flag`, the option that selects an
    entry, if there is a single one: "--metrics: unknown metric 'acu': ...".
    """

    def __init__(self, kind: str, flag: str = "") -> None:
        self.kind = kind
        self._prefix = f"{flag}: " if flag else ""
        self._entries: dict[str, T] = {}
        self._aliases: dict[str, str] = {}

    def register(self, name: str, entry: T, aliases: tuple[str, ...] = ()) -> T:
        """Add an entry and return it. Raises ValueError if its name or an alias is taken."""
        for key in (name, *aliases):
            if key in self._entries or key in self._aliases:
                raise ValueError(f"{self.kind} '{key}' is registered twice")
        self._entries[name] = entry
        self._aliases.update(dict.fromkeys(aliases, name))
        return entry

    def canonical(self, name: str) -> str:
        """The primary name of an entry, given that or an alias. Raises OptionsError for an unknown name."""
        if name in self._entries:
            return name
        if name in self._aliases:
            return self._aliases[name]
        similar = closest_names(name, self.names)
        hint = f" (did you mean {similar[0]}?)" if similar else ""
        raise OptionsError(f"{self._prefix}unknown {self.kind} '{name}': choose one of {', '.join(self)}{hint}")

    @property
    def names(self) -> list[str]:
        """All names that are accepted, aliases included."""
        return [*self._entries, *self._aliases]

    def __getitem__(self, name: str) -> T:
        return self._entries[self.canonical(name)]

    def __contains__(self, name: object) -> bool:
        return name in self._entries or name in self._aliases

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._entries))


#: The similarity, from 0 to 1, from which on one name may be a misspelling of another.
MIN_SIMILARITY = 0.7


def closest_names(name: str, known: Iterable[str], count: int = 1) -> list[str]:
    """Up to `count` known names that `name` may be a misspelling of, the most similar first; case is ignored."""
    folded = {candidate.casefold(): candidate for candidate in known}
    return [folded[match] for match in difflib.get_close_matches(name.casefold(), folded, count, MIN_SIMILARITY)]
