"""Connects the code within a trial to its search: where the trial runs, and which files and loss it has."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar


@dataclass
class TrialNotes:
    """What the code within a trial has told its search; see `TrialOutcome` for the attributes."""

    files: dict[str, str] = field(default_factory=dict)
    loss: str | None = None


#: What each open `collect_trial_notes` has collected.
_collected: list[TrialNotes] = []


@dataclass(frozen=True)
class TrialScope:
    """A context for the call of a trial's function."""

    comm: Any  # the ranks of the block; None for this process alone
    device: str  # the device that the search has given this rank
    folder: Path  # the folder for the trial's files, as a resolved path
    shares_gpu: bool = False  # whether the search has given the same GPU to another rank too

    #: The scope that this process is in.
    current: ClassVar[TrialScope | None] = None

    def __enter__(self) -> None:
        TrialScope.current = self

    def __exit__(self, *_: object) -> None:
        TrialScope.current = None


@contextmanager
def collect_trial_notes() -> Iterator[TrialNotes]:
    """Yield the notes that the body takes by `note_trial_file` and `note_trial_loss`."""
    _collected.append(TrialNotes())
    try:
        yield _collected[-1]
    finally:
        _collected.pop()


def note_trial_file(callback: object, path: str | os.PathLike[str]) -> None:
    """Tell the search that a callback replaces a file or a folder. Outside a trial, this does nothing."""
    if _collected:
        _collected[-1].files[os.path.abspath(path)] = type(callback).__name__


def note_trial_loss(description: str) -> None:
    """Tell the search by which loss the running trial is to be ranked."""
    _collected[-1].loss = description
