"""Fits a cure to the script, so that the check names nothing that nnlo would then refuse."""

from __future__ import annotations

from collections.abc import Sequence

from nnlo.check.finding import Finding
from nnlo.check.record import Record
from nnlo.observer import Feature

GATHER_LOSS = "give gather_loss=True (--gather-loss)"
_COLLATE_WHOLE = "give collate_whole=True (--collate-whole)"
_FIX_MICRO_BATCHES = "give fixed_micro_batches=True (--fixed-micro-batches)"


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
