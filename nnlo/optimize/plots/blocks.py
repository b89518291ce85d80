"""Plots a timeline of the blocks of ranks: one row per block, with a bar for each interval of work on a trial."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from nnlo.optimize.plots.style import INK, STATUS_STYLES, add_legend
from nnlo.optimize.plots.view import View
from nnlo.optimize.trial import BusyInterval, Status
from nnlo.text.formatting import format_percent, pluralize

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WIDTH = 9.2
#: If there are more blocks than this, their rows are thinner.
MANY_BLOCKS = 16

DARK = (Status.DONE, Status.FAILED)
CONTINUED_COLOR = "0.8"
LETTER_INCHES = 0.09


def title(view: View) -> str:
    """The title, with the share of time in which blocks had a trial, from the first known interval on.

    A block that has a trial does not train on all its ranks, so the title also says how many do.
    """
    count = len(_block_rows(view))
    began = min(interval.began for interval in view.stretches)
    busy = sum(interval.ended - interval.began for interval in view.stretches)
    share = format_percent(busy, count * (view.seconds - began))
    use = f"in use {share} of the time"
    if view.training_ranks is not None:
        workers, ranks = view.training_ranks
        use = f"{workers} of {ranks} ranks train{'s' * (workers == 1)}, {share} of the time"
    return f"trials, by number, on {pluralize(count, 'block')} ({use})"


def inches(view: View) -> tuple[float, float]:
    count = len(_block_rows(view))
    return WIDTH, 1.9 + count * (0.3 if count <= MANY_BLOCKS else 0.19)


def _block_rows(view: View) -> dict[int, int]:
    """The row of each block that had a trial, by the block's number."""
    return {block: row for row, block in enumerate(sorted({interval.block for interval in view.stretches}))}


def draw(figure: Figure, view: View) -> None:
    panel = figure.subplots()
    rows = _block_rows(view)
    unit, name = view.time_axis
    # The last interval of a trial has its present status: a paused trial may have been pruned since.
    by_trial = {interval.trial: interval for interval in sorted(view.stretches, key=lambda interval: interval.ended)}
    last = {by_trial[trial.number]: trial.status for trial in view.tried if trial.number in by_trial}

    def draw_bars(bars: Sequence[BusyInterval], color: str, label: str) -> None:
        if bars:
            starts = [bar.began / unit for bar in bars]
            widths = [(bar.ended - bar.began) / unit for bar in bars]
            ys = [rows[bar.block] for bar in bars]
            panel.barh(ys, widths, 0.8, starts, color=color, edgecolor="white", linewidth=0.6, label=label)

    for status, style in STATUS_STYLES.items():
        bars = [interval for interval in last if last[interval] is status]
        draw_bars(bars, style.color, f"{status} ({len(bars)})")
    draw_bars([one for one in view.stretches if one not in last], CONTINUED_COLOR, "continued later")
    is_crowded = len(rows) > MANY_BLOCKS
    size = 6.5 if is_crowded else 8
    for interval in view.stretches:  # write the trial's number into each bar that is wide enough
        text = str(interval.trial)
        width = WIDTH * (interval.ended - interval.began) / (view.seconds or 1)
        if width > LETTER_INCHES * (len(text) + 0.6):
            color = "white" if last.get(interval) in DARK else INK
            middle = (interval.began + interval.ended) / 2 / unit
            panel.text(middle, rows[interval.block], text, ha="center", va="center_baseline", size=size, color=color)
    panel.set(xlim=(0, view.seconds / unit or 1), ylim=(len(rows) - 0.4, -0.6), xlabel=name)
    panel.set_yticks(range(len(rows)), [f"block {block}" for block in rows], fontsize=7 if is_crowded else 9.5)
    panel.grid(False, axis="y")
    add_legend(figure)
