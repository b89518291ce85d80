"""The diagnosis that `nnlo check` prints, and its cure, which must name nothing that nnlo would refuse."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nnlo.check.record import Record
from nnlo.observer import Feature

SEED_RANKS = "seed all ranks alike at the start of the script: random.seed(0); np.random.seed(0); torch.manual_seed(0)"
_MOST_NAMES = 3
GATHER_LOSS = "give gather_loss=True (--gather-loss)"
_COLLATE_WHOLE = "give collate_whole=True (--collate-whole)"
_FIX_MICRO_BATCHES = "give fixed_micro_batches=True (--fixed-micro-batches)"


class Finding(NamedTuple):
    """The diagnosis shown to the user: where the ranks begin to differ from the single-process run, and the fix."""

    place: str  # the location, worded to follow "it begins"
    cure: str = ""  # the fix to suggest, if the check has seen the cause
    ruled_out: str = ""  # what was found to agree; shown if there is no cure
    is_in_backward: bool = False  # whether all values of the forward pass agree, as far as the check has seen them

    def __str__(self) -> str:
        return f"it begins {self.place}\n{f'cure: {self.cure}' if self.cure else f'ruled out: {self.ruled_out}'}"


def list_some(names: Sequence[str]) -> str:
    """Return the first few of these names. A pipeline of transforms may have dozens of generators."""
    return ", ".join(names[:_MOST_NAMES])


def can_collate_whole(alone: Record) -> bool:
    """Return whether nnlo could cut the script's collated batches by rows. It cannot cut a batch of graphs."""
    return all(batch.has_rows for batch in alone.reading.values())


def name_collation_cure(alone: Record) -> str:
    """Return the cure for a `collate_fn` whose result depends on how a batch is divided among the ranks."""
    if can_collate_whole(alone):
        return ", and ".join([*alone.obstacles.get(Feature.COLLATE_WHOLE, ()), _COLLATE_WHOLE])
    steps = [*alone.obstacles.get(Feature.MICRO_BATCH, ()), _FIX_MICRO_BATCHES]
    if "micro_batch" not in alone.options:
        steps[-1] += " with a micro_batch=, for which a custom loop calls run.accumulate()"
    return ", and ".join(steps)


def fit_to_script(finding: Finding, ranks: Sequence[Record]) -> Finding:
    """Return the finding with a cure that includes whatever else the script has to change for it."""
    obstacles = ranks[0].obstacles
    cure = finding.cure
    if cure == GATHER_LOSS:
        cure = ", and ".join(obstacles.get(Feature.GATHER_LOSS, [cure]))
    if Feature.GATHER in cure and Feature.GATHER in obstacles:
        cure += f"; for {Feature.GATHER}, also {', and '.join(obstacles[Feature.GATHER])}"
    return finding._replace(cure=cure)
