"""Tells nnlo's public calls that a search has called the function that makes them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar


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
