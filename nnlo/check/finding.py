"""The diagnosis that `nnlo check` prints, and the cures that several diagnoses share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

SEED_RANKS = "seed all ranks alike at the start of the script: random.seed(0); np.random.seed(0); torch.manual_seed(0)"
_MOST_NAMES = 3


class Finding(NamedTuple):
    """The diagnosis shown to the user: where the ranks begin to differ from the single-process run, and the fix.

    Attributes:
        place: The location, worded to follow "it begins".
        cure: The fix to suggest, if the check has seen the cause.
        ruled_out: What was found to agree; shown if there is no cure.
        is_in_backward: Whether all values of the forward pass agree, as far as the check has seen them.
    """

    place: str
    cure: str = ""
    ruled_out: str = ""
    is_in_backward: bool = False

    def __str__(self) -> str:
        return f"it begins {self.place}\n{f'cure: {self.cure}' if self.cure else f'ruled out: {self.ruled_out}'}"


def list_some(names: Sequence[str]) -> str:
    """Return the first few of these names. A pipeline of transforms may have dozens of generators."""
    return ", ".join(names[:_MOST_NAMES])
