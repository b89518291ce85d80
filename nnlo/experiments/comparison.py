"""The plot that compares runs by one metric, along epochs, rounds, seconds and bytes."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nnlo.experiments.delays import delay_of
from nnlo.experiments.groups import grouped
from nnlo.experiments.lines import Line, is_known, is_logarithmic, taking_turns
from nnlo.experiments.results import ON_GRAPH, Result, spread, typical
from nnlo.experiments.sweep import short
from nnlo.training.io.atomic import replacing
from nnlo.training.plots.curves import head_lines
from nnlo.training.plots.overlay import LOOKS
from nnlo.training.plots.style import measure_width, sheet, wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.legend import Legend

LABELS = {"epoch": "epochs", "updates": "rounds", "bytes": "MB sent and got by all workers"}
WORDS = {
    "val_loss": "validation loss",
    "val_acc": "validation accuracy",
    "loss": "training loss",
    "consensus": "distance of the nodes' weights from their mean (2-norm), mean over the nodes",
    "consensus_max": "distance of the nodes' weights from their mean (2-norm), the largest",
    "consensus_unit": "distance of the nodes' weights from their mean, as vectors of length 1",
    "forward_passes": "samples that a node has gone through",
    "own_epochs": "epochs of a node's own samples",
}
MEGABYTE = 1e6
MOST_BANDS = 4
DOT = 4.0  # points: the diameter of a lone point, and by how much those below it are larger
WIDTH, HEIGHT, MARGIN = 2.7, 2.2, 0.4  # inches: of a panel, and around the names next to a row
LONGEST = 40  # characters in a line of a name there


def draw_metric(path: Path, title: str, results: Sequence[Result], metric: str, axes: Sequence[str]) -> None:
    """Plot a metric, with a row of panels for each group of runs and a column for each of `axes` (keys of `AXES`).

    The names and last values of its runs stand next to each row; runs without the metric are left out.
    """
    shown = {one.name: one for one in results if any(is_known(point, metric) for point in one.points)}
    fixed = {name: as_in_names(one.options) for name, one in shown.items()}
    groups = grouped(list(shown), fixed=fixed)
    labels = dict.fromkeys(label for group in groups for label in group.members)
    looks = dict(zip(labels, itertools.cycle(LOOKS), strict=False))
    rows = [
        taking_turns([Line(label, shown[name], *looks[label]) for label, name in group.members.items()], metric, axes)
        for group in groups
    ]
    heights = [height_of(lines) for lines in rows]
    with replacing(path) as scratch, sheet(scratch, (WIDTH * len(axes), 0.8 + sum(heights))) as figure:
        grid = figure.subplots(len(rows), len(axes) + 1, squeeze=False, height_ratios=heights)
        for panels, group, lines in zip(grid, groups, rows, strict=True):
            for place, axis in enumerate(axes):
                draw_panel(panels[place], lines, metric, axis)
                panels[place].tick_params(labelleft=place == 0)
            panels[0].set_title(group.title).set_in_layout(False)  # it may be wider than the panel
        legends = [add_names(panels[-1], lines, metric) for panels, lines in zip(grid, rows, strict=True)]
        names = max(measure_width(legend, figure) for legend in legends) + MARGIN
        grid[0, 0].get_gridspec().set_width_ratios([*(WIDTH for _ in axes), names])
        figure.set_figwidth(WIDTH * len(axes) + names)
        share_heights([panel for row in grid for panel in row[:-1]], is_logarithmic(list(shown.values()), metric))
        for panel, axis in zip(grid[-1], axes, strict=False):
            panel.set_xlabel(axis_name(axis, list(shown.values())))
        head_lines(figure, f"{title}: {WORDS.get(metric, metric)}", about(list(shown.values()), metric))


def as_in_names(options: Mapping[str, Any]) -> dict[str, str]:
    """A run's recorded options, written like those in the names of runs."""
    delay = {"delays": delay_of(options["delays"])} if "delays" in options else {}
    return {key: short(value) for key, value in {**options, **delay}.items()}


def about(results: Sequence[Result], metric: str) -> str:
    """The subtitle, which explains what lines and bands show."""
    on_graph = any(True for one in results for _ in spread(one, metric))
    if metric in ON_GRAPH or not on_graph:
        return "at the right: the last value"
    return (
        "on a graph the mean over the nodes; bands: from the least to the greatest node; at the right: the last value"
    )


def furthest(results: Sequence[Result], axis: str) -> float:
    """The end of an axis. Single-worker runs, which are baselines, may extend beyond it, but begin before."""
    compared = [one for one in results if one.workers > 1] or results
    ends = [*(one.points[-1] for one in compared), *(one.points[:2][-1] for one in results)]
    return max(float(point[axis]) for point in ends)


def draw_panel(panel: Axes, lines: Sequence[Line], metric: str, axis: str) -> None:
    unit = MEGABYTE if axis == "bytes" else 1.0
    banded = sum(any(True for _ in spread(one.result, metric)) for one in lines) <= MOST_BANDS
    for one in lines:
        points = one.points(metric)
        along = [point[axis] / unit for point in points]
        heights = [typical(point, metric) for point in points]
        panel.plot(along, heights, color=one.color, linestyle=one.dashes())
        if len(points) == 1:
            panel.plot(along, heights, "o", color=one.color, markersize=DOT * (one.turns - one.turn), clip_on=False)
        ends = list(spread(one.result, metric))
        if ends and len(ends) == len(along) and banded:
            low, high = zip(*ends, strict=True)
            panel.fill_between(along, low, high, color=one.color, alpha=0.15, lw=0)
    end = furthest([one.result for one in lines], axis) / unit or 1.0
    panel.set_xlim(-0.02 * end, 1.02 * end)
    panel.locator_params(axis="x", nbins=3)


def share_heights(panels: Sequence[Axes], logarithmic: bool) -> None:
    """Give all panels the same vertical axis."""
    if logarithmic:
        for panel in panels:
            panel.set_yscale("log")
    ends = [panel.get_ylim() for panel in panels]
    limits = min(low for low, _ in ends), max(high for _, high in ends)
    for panel in panels:
        panel.set_ylim(limits)


def axis_name(axis: str, results: Sequence[Result]) -> str:
    seconds = "seconds of the virtual clock" if all(one.virtual for one in results) else "real seconds"
    return LABELS.get(axis, seconds)


def add_names(panel: Axes, lines: Sequence[Line], metric: str) -> Legend:
    """Write the name and the last value of each run in the space of a panel."""
    from matplotlib.lines import Line2D

    panel.set_axis_off()
    handles = [Line2D([], [], color=one.color, linestyle=one.dashes(shifted=False)) for one in lines]
    texts = [f"{wrap_label(one.label, LONGEST)}   {typical(one.result.last, metric):.4g}" for one in lines]
    return panel.legend(handles, texts, loc="upper left", bbox_to_anchor=(-0.08, 1.0), handlelength=1.8)


def height_of(lines: Sequence[Line]) -> float:
    """The height of a row with these names next to it, in inches."""
    return max(HEIGHT, 0.6 + sum(0.2 + 0.14 * wrap_label(one.label, LONGEST).count("\n") for one in lines))
