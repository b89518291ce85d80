"""Connects the code within a trial to its search: where the trial runs, and which files its callbacks write."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

#: What each open `collect_trial_files` has collected.
_collected: list[dict[str, str]] = []


@dataclass(frozen=True)
class TrialScope:
    """A context for the call of a trial's function.

    Attributes:
        comm: The ranks of the block; None for this process alone.
        device: The device that the search has given this rank.
        folder: The folder for the trial's files, as a resolved path.
    """

    comm: Any
    device: str
    folder: Path

    #: The scope that this process is in.
    current: ClassVar[TrialScope | None] = None

    def __enter__(self) -> None:
        TrialScope.current = self

    def __exit__(self, *_: object) -> None:
        TrialScope.current = None


@contextmanager
def collect_trial_files() -> Iterator[dict[str, str]]:
    """Yield a dict that gets the paths which the body gives to `note_trial_file`, each with its callback's class."""
    _collected.append({})
    try:
        yield _collected[-1]
    finally:
        _collected.pop()


def note_trial_file(callback: object, path: str | os.PathLike[str]) -> None:
    """Tell the search that a callback replaces a file or a folder. Outside a trial, this does nothing."""
    if _collected:
        _collected[-1][os.path.abspath(path)] = type(callback).__name__
