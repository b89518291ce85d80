"""Plots the best metric value so far over the time of a search, with a dot for each trial."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nnlo.optimize.plots.style import INK, add_legend, draw_dots, draw_ring
from nnlo.optimize.plots.view import View
from nnlo.reporting.plots.marks import add_note
from nnlo.reporting.plots.style import wrap_label

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def title(view: View) -> str:
    return f"{view.merit.name} of each trial, and the best so far"


def inches(view: View) -> tuple[float, float]:
    return 9.2, 5.0


def draw(figure: Figure, view: View) -> None:
    panel = figure.subplots()
    unit, name = view.time_axis
    draw_dots(panel, view, {number: seconds / unit for number, seconds in view.end_times.items()})
    steps: list[tuple[float, float]] = []  # (seconds, value) of each trial that was better than all before it
    for number in sorted(view.completed, key=lambda number: (view.end_times[number], number)):
        if not steps or view.merit.better(view.completed[number], steps[-1][1]):
            steps.append((view.end_times[number], view.completed[number]))
    if steps:
        label = "best so far" if len(view.completed) == len(view.scored) else "best so far of those done"
        times, values = zip(*[*steps, (view.seconds, steps[-1][1])], strict=True)
        panel.step([time / unit for time in times], values, where="post", color=INK, label=label)
        best = next(iter(view.scored))
        draw_ring(panel, view.end_times[best] / unit, view.scored[best], view.best_label)
    else:
        add_note(panel, view.best_label)
        panel.set_yticks([])
    longest = view.seconds / unit or 1.0
    panel.set_xlim(-0.01 * longest, 1.03 * longest)
    panel.set_xlabel(name)
    panel.set_ylabel(wrap_label(view.merit.name))
    add_legend(figure)
