"""The plot that compares runs by one metric, along epochs, rounds, seconds and bytes."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nnlo.experiments.delays import parse_delay
from nnlo.experiments.plots.grouping import group_runs
from nnlo.experiments.plots.lines import RunLine, assign_dashes, has_metric, is_logarithmic
from nnlo.experiments.results import GRAPH_METRICS, RunResult, metric_value, node_ranges, with_evaluations
from nnlo.experiments.runs import format_value
from nnlo.reporting.plots.curves import add_heading
from nnlo.reporting.plots.overlay import LINE_STYLES
from nnlo.reporting.plots.style import measure_width, open_figure, wrap_label
from nnlo.storage.io.atomic import atomic_write

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.legend import Legend


AXIS_LABELS = {
    "evaluations": "evaluations of loss and gradient",
    "epoch": "epochs",
    "updates": "rounds",
    "bytes": "MB sent and got by all workers",
}
METRIC_TITLES = {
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
MAX_BANDS = 4
DOT = 4.0  # points: the diameter of a lone point, and by how much those below it are larger
WIDTH = 2.7  # inches, of a panel
HEIGHT = 2.2
MARGIN = 0.4  # inches, around the legend next to a row
LABEL_WIDTH = 40  # characters in a line of a legend


def draw_metric(path: Path, title: str, results: Sequence[RunResult], metric: str, axes: Sequence[str]) -> None:
    """Plot a metric, with a row of panels for each group of runs and a column for each of `axes` (of `ALL_AXES`).

    The names and last values of its runs stand next to each row; runs without the metric are left out.
    """
    results = [with_evaluations(result) for result in results]
    shown = {result.name: result for result in results if any(has_metric(point, metric) for point in result.points)}
    fixed = {name: format_options(result.options) for name, result in shown.items()}
    groups = group_runs(list(shown), fixed=fixed)
    labels = dict.fromkeys(label for group in groups for label in group.members)
    styles = dict(zip(labels, itertools.cycle(LINE_STYLES), strict=False))
    rows = [
        assign_dashes(
            [RunLine(label, shown[name], *styles[label]) for label, name in group.members.items()], metric, axes
        )
        for group in groups
    ]
    heights = [_row_height(lines) for lines in rows]
    with atomic_write(path) as scratch, open_figure(scratch, (WIDTH * len(axes), 0.8 + sum(heights))) as figure:
        grid = figure.subplots(len(rows), len(axes) + 1, squeeze=False, height_ratios=heights)
        for panels, group, lines in zip(grid, groups, rows, strict=True):
            for column, axis in enumerate(axes):
                _draw_panel(panels[column], lines, metric, axis)
                panels[column].tick_params(labelleft=column == 0)
            panels[0].set_title(group.title).set_in_layout(False)  # it may be wider than the panel
        legends = [_add_legend(panels[-1], lines, metric) for panels, lines in zip(grid, rows, strict=True)]
        legend_width = max(measure_width(legend, figure) for legend in legends) + MARGIN
        grid[0, 0].get_gridspec().set_width_ratios([*(WIDTH for _ in axes), legend_width])
        figure.set_figwidth(WIDTH * len(axes) + legend_width)
        _share_y_axis([panel for row in grid for panel in row[:-1]], is_logarithmic(list(shown.values()), metric))
        for panel, axis in zip(grid[-1], axes, strict=False):
            panel.set_xlabel(_axis_label(axis, list(shown.values())))
        add_heading(figure, f"{title}: {METRIC_TITLES.get(metric, metric)}", _subtitle(list(shown.values()), metric))


def format_options(options: Mapping[str, Any]) -> dict[str, str]:
    """A run's recorded options, written like those in the names of runs."""
    delay = {"delays": parse_delay(options["delays"])} if "delays" in options else {}
    return {key: format_value(value) for key, value in {**options, **delay}.items()}


def _subtitle(results: Sequence[RunResult], metric: str) -> str:
    """The subtitle, which explains what lines and bands show."""
    on_graph = any(True for result in results for _ in node_ranges(result, metric))
    if metric in GRAPH_METRICS or not on_graph:
        return "at the right: the last value"
    return (
        "on a graph the mean over the nodes; bands: from the least to the greatest node; at the right: the last value"
    )


def axis_end(results: Sequence[RunResult], axis: str) -> float:
    """The end of an axis. Single-worker runs, which are baselines, may extend beyond it, but begin before."""
    compared = [result for result in results if result.workers > 1] or results
    ends = [*(result.points[-1] for result in compared), *(result.points[:2][-1] for result in results)]
    return max(float(point[axis]) for point in ends)


def _draw_panel(panel: Axes, lines: Sequence[RunLine], metric: str, axis: str) -> None:
    unit = MEGABYTE if axis == "bytes" else 1.0
    has_bands = sum(any(True for _ in node_ranges(line.result, metric)) for line in lines) <= MAX_BANDS
    for line in lines:
        points = line.points(metric)
        xs = [point[axis] / unit for point in points]
        ys = [metric_value(point, metric) for point in points]
        panel.plot(xs, ys, color=line.color, linestyle=line.dashes())
        if len(points) == 1:
            panel.plot(xs, ys, "o", color=line.color, markersize=DOT * (line.slots - line.slot), clip_on=False)
        ends = list(node_ranges(line.result, metric))
        if ends and len(ends) == len(xs) and has_bands:
            low, high = zip(*ends, strict=True)
            panel.fill_between(xs, low, high, color=line.color, alpha=0.15, lw=0)
    end = axis_end([line.result for line in lines], axis) / unit or 1.0
    panel.set_xlim(-0.02 * end, 1.02 * end)
    panel.locator_params(axis="x", nbins=3)


def _share_y_axis(panels: Sequence[Axes], logarithmic: bool) -> None:
    """Give all panels the same vertical axis."""
    if logarithmic:
        for panel in panels:
            panel.set_yscale("log")
    ends = [panel.get_ylim() for panel in panels]
    limits = min(low for low, _ in ends), max(high for _, high in ends)
    for panel in panels:
        panel.set_ylim(limits)


def _axis_label(axis: str, results: Sequence[RunResult]) -> str:
    seconds = "seconds of the virtual clock" if all(result.virtual for result in results) else "real seconds"
    return AXIS_LABELS.get(axis, seconds)


def _add_legend(panel: Axes, lines: Sequence[RunLine], metric: str) -> Legend:
    """Write the name and the last value of each run in the space of a panel."""
    from matplotlib.lines import Line2D

    panel.set_axis_off()
    handles = [Line2D([], [], color=line.color, linestyle=line.dashes(shifted=False)) for line in lines]
    texts = [f"{wrap_label(line.label, LABEL_WIDTH)}   {metric_value(line.result.last, metric):.4g}" for line in lines]
    return panel.legend(handles, texts, loc="upper left", bbox_to_anchor=(-0.08, 1.0), handlelength=1.8)


def _row_height(lines: Sequence[RunLine]) -> float:
    """The height of a row with these names next to it, in inches."""
    return max(HEIGHT, 0.6 + sum(0.2 + 0.14 * wrap_label(line.label, LABEL_WIDTH).count("\n") for line in lines))
