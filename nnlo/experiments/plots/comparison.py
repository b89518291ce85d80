"""The plot that compares runs by one metric, along epochs, rounds, seconds and bytes, and the layout of its panels."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from nnlo.errors import OptionsError
from nnlo.experiments.comparing import OPTION, Setting, Spread, format_options, group_seeds
from nnlo.experiments.plots.lines import RunLine, assign_dashes, has_metric, is_logarithmic
from nnlo.experiments.results import GRAPH_METRICS, RunResult, metric_value, node_ranges, with_plot_axes
from nnlo.reporting.plots.overlay import LINE_STYLES
from nnlo.reporting.plots.style import add_heading, measure_width, open_figure, wrap_label
from nnlo.text.formatting import pluralize

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.legend import Legend

AXIS_LABELS = {
    "evaluations": "evaluations of loss and gradient",
    "epoch": "epochs",
    "updates": "rounds",
    "bytes": "MB sent",
}
METRIC_TITLES = {
    "val_loss": "validation loss",
    "val_acc": "validation accuracy",
    "loss": "training loss",
    "acc": "training accuracy",
    "consensus": "distance of the nodes' weights from their mean (2-norm), mean over the nodes",
    "consensus_max": "distance of the nodes' weights from their mean (2-norm), the largest",
    "consensus_unit": "distance of the nodes' weights from their mean, as vectors of length 1",
    "forward_passes": "samples that a node has gone through",
    "own_epochs": "epochs of a node's own samples",
}
#: Labels of the vertical axis where the title is too long for it.
SHORT_TITLES = {
    "consensus": "mean distance",
    "consensus_max": "largest distance",
    "consensus_unit": "mean distance at length 1",
    "forward_passes": "samples of a node",
    "own_epochs": "epochs of a node",
}
MEGABYTE = 1e6
MAX_BANDS = 4
DOT = 4.0  # points: the diameter of a lone point, and by how much those below it are larger
LABEL_WIDTH = 40  # characters in a line of a legend
CHARACTERS_PER_INCH = 14
Y_LABEL_WIDTH = 26  # characters in a line of the label of the vertical axis
#: How many lines can be told apart in one panel.
MAX_LINES = 6

# The lengths of the layout are in inches.
WIDTH = 2.7  # of a panel
HEIGHT = 2.2
MARGIN = 0.4  # around a legend, and between panels
Y_LABEL_MARGIN = 0.7  # for the label and the ticks of the vertical axis
ROW_MARGIN = 0.85  # for the ticks, the label and the gaps of a row with a legend below it
TITLE_HEIGHT = 0.24
LEAST_WIDTH_BESIDE = 1.8  # of a panel and its gap: with less, the legend goes below
LEAST_WIDTH = 0.9
LEAST_HEIGHT = 0.5
#: How far the text of a legend may be scaled down to fit.
LEAST_SCALE = 0.6


def draw_metric(
    path: Path,
    title: str,
    results: Sequence[RunResult],
    metric: str,
    axes: Sequence[str],
    appearance: Appearance | None = None,
) -> None:
    """Plot a metric, with a row of panels for each group of settings and a column for each of `axes` (of `ALL_AXES`).

    A line is the mean over the seeds of a setting. The names, last values and lost seeds stand next to each row.
    Complete runs without the metric are left out. Raises OptionsError if the given size or labels do not fit.
    """
    appearance = appearance or Appearance()
    settings = group_seeds([with_plot_axes(result) for result in results])
    shown = [  # the legend must also tell of a setting whose seeds are all lost
        setting
        for setting in settings
        if not setting.complete or any(has_metric(point, metric) for run in setting.runs for point in run.points)
    ]
    titles, rows = _arrange_rows(shown, metric, axes)
    if appearance.labels:
        rows = _relabel(rows, appearance.labels)
    drawn = [run for lines in rows for line in lines for run in line.runs(metric)]
    logarithmic = is_logarithmic(drawn, metric)
    metric_title = METRIC_TITLES.get(metric, metric)
    y_label = SHORT_TITLES.get(metric, metric_title) if appearance.y_label is None else appearance.y_label
    heights = [_row_height(lines, metric) for lines in rows]
    inches = appearance.inches or (WIDTH, 0.8 + sum(heights))
    with open_figure(path, inches) as figure:
        legends = [_measure_legend(figure, lines, metric) for lines in rows]
        grid = _create_rows(figure, len(axes), heights, legends, is_fixed=appearance.inches is not None)
        for (panels, legend_panel, placement), row_title, lines in zip(grid, titles, rows, strict=True):
            for column, axis in enumerate(axes):
                _draw_panel(panels[column], lines, metric, axis, logarithmic)
                panels[column].tick_params(labelleft=column == 0)
            panels[0].set_ylabel(wrap_label(y_label, Y_LABEL_WIDTH))
            panels[0].set_title(row_title).set_in_layout(False)  # it may be wider than the panel
            legend_panel.set_axis_off()
            _add_legend(legend_panel, lines, metric, **placement).set_in_layout(False)
        _share_y_axis([panel for row in grid for panel in row.panels], logarithmic)
        # In a narrow panel, a long label would reach into the next.
        label_width = round(CHARACTERS_PER_INCH * figure.get_figwidth() / (len(axes) + 1))
        seconds = "seconds of the virtual clock" if all(run.virtual for run in drawn) else "real seconds"
        for panel, axis in zip(grid[-1].panels, axes, strict=True):
            panel.set_xlabel(wrap_label(AXIS_LABELS.get(axis, seconds), max(label_width, 14)))
        heading = f"{title}: {metric_title}" if appearance.title is None else appearance.title
        if appearance.title is None and appearance.inches is None:
            add_heading(figure, heading, _subtitle(rows, metric))
        else:
            _add_title_alone(figure, heading, has_row_titles=any(titles))


def _arrange_rows(
    settings: Sequence[Setting], metric: str, axes: Sequence[str]
) -> tuple[list[str], list[list[RunLine]]]:
    """The title and the lines of each row. Lines with the same label have the same colour in all rows."""
    by_name = {setting.name: setting for setting in settings}
    fixed = {setting.name: format_options(setting.runs[0].options) for setting in settings}
    groups = group_runs(list(by_name), fixed=fixed)
    labels = dict.fromkeys(label for group in groups for label in group.members)
    styles = dict(zip(labels, itertools.cycle(LINE_STYLES), strict=False))
    rows = [
        [RunLine(label, by_name[name], *styles[label]) for label, name in group.members.items()] for group in groups
    ]
    return [group.title for group in groups], [assign_dashes(lines, metric, axes) for lines in rows]


def _relabel(rows: Sequence[Sequence[RunLine]], labels: Sequence[str]) -> list[list[RunLine]]:
    """Give the lines the user's labels. An entry that several rows share takes one label. Raises OptionsError."""
    entries = list(dict.fromkeys(line.label for lines in rows for line in lines))
    if len(labels) != len(entries):
        listed = ", ".join(f"'{entry}'" for entry in entries)
        raise OptionsError(
            f"--labels has {pluralize(len(labels), 'text')}: give {len(entries)}, with commas between them, "
            f"for {listed}"
        )
    new_labels = dict(zip(entries, labels, strict=True))
    return [[replace(line, label=new_labels[line.label]) for line in lines] for lines in rows]


def _subtitle(rows: Sequence[Sequence[RunLine]], metric: str) -> str:
    """The subtitle, which explains what lines and bands show."""
    lines = [line for row in rows for line in row]
    has_nodes = any(node_ranges(run, metric) for line in lines for run in line.runs(metric))
    on_graph = has_nodes and metric not in GRAPH_METRICS
    parts = ["on a graph the mean over the nodes"] if on_graph else []
    if counts := sorted({len(line.setting.runs) for line in lines} - {1}):
        parts.append(f"means over {' or '.join(map(str, counts))} seeds; bands and ±: their standard deviation")
    elif on_graph:
        parts.append("bands: from the least to the greatest node")
    return "; ".join([*parts, "at the right: the last value"])


def axis_end(results: Sequence[RunResult], axis: str) -> float:
    """The end of an axis. Single-worker runs, which are baselines, may extend beyond it, but begin before."""
    compared = [result for result in results if result.workers > 1] or results
    ends = [*(result.points[-1] for result in compared), *(result.points[:2][-1] for result in results)]
    return max(float(point[axis]) for point in ends)


def _draw_panel(panel: Axes, lines: Sequence[RunLine], metric: str, axis: str, logarithmic: bool) -> None:
    unit = MEGABYTE if axis == "bytes" else 1.0
    lines = [line for line in lines if line.runs(metric)]
    if not lines:
        return
    has_seeds = any(len(line.setting.runs) > 1 for line in lines)  # then bands mean nothing else
    node_bands = [[] if has_seeds else node_ranges(line.setting.runs[0], metric) for line in lines]
    for line, node_band in zip(lines, node_bands, strict=True):
        curve = line.curve(metric, axis)
        xs = curve.x / unit
        panel.plot(xs, curve.mean, color=line.color, linestyle=line.dashes())
        if len(xs) == 1:
            panel.plot(xs, curve.mean, "o", color=line.color, markersize=DOT * (line.slots - line.slot), clip_on=False)
        if len(line.runs(metric)) > 1:
            low = curve.mean - curve.std
            if logarithmic:  # such an axis has no place for 0
                low = np.where(low > 0, low, curve.least)
            panel.fill_between(xs, low, curve.mean + curve.std, color=line.color, alpha=0.15, lw=0)
        elif len(node_band) == len(xs) and sum(map(bool, node_bands)) <= MAX_BANDS:
            least, greatest = zip(*node_band, strict=True)
            panel.fill_between(xs, least, greatest, color=line.color, alpha=0.15, lw=0)
    end = axis_end([run for line in lines for run in line.runs(metric)], axis) / unit or 1.0
    panel.set_xlim(-0.02 * end, 1.02 * end)
    panel.locator_params(axis="x", nbins=3)


def _share_y_axis(panels: Sequence[Axes], logarithmic: bool) -> None:
    if logarithmic:
        for panel in panels:
            panel.set_yscale("log")
    ends = [panel.get_ylim() for panel in panels]
    limits = min(low for low, _ in ends), max(high for _, high in ends)
    for panel in panels:
        panel.set_ylim(limits)


def _add_legend(parent: Axes | Figure, lines: Sequence[RunLine], metric: str, **placement: Any) -> Legend:
    """Write the name and the last value of each line."""
    from matplotlib.lines import Line2D

    handles = [
        Line2D([], [], color=line.color, linestyle=line.dashes(shifted=False) if line.runs(metric) else "none")
        for line in lines
    ]
    return parent.legend(handles, [_legend_text(line, metric) for line in lines], handlelength=1.8, **placement)


def _measure_legend(figure: Figure, lines: Sequence[RunLine], metric: str) -> tuple[float, float]:
    """The width and the height of the legend of these lines, in inches."""
    legend = _add_legend(figure, lines, metric)
    width = measure_width(legend, figure)
    height = legend.get_window_extent().height / figure.dpi
    legend.remove()
    return width, height


def _legend_text(line: RunLine, metric: str) -> str:
    last = Spread.of(metric_value(run.last, metric) for run in line.setting.complete)
    parts = [wrap_label(line.label, LABEL_WIDTH)]
    if math.isfinite(last.std):
        parts.append(f"{last.mean:.3g} ± {last.std:.2g}")
    elif math.isfinite(last.mean):
        parts.append(f"{last.mean:.4g}")
    if losses := line.setting.describe_losses():
        parts.append(f"({losses})")
    return "   ".join(parts)


def _row_height(lines: Sequence[RunLine], metric: str) -> float:
    """The height of a row with these names next to it, in inches."""
    return max(HEIGHT, 0.6 + sum(0.2 + 0.14 * _legend_text(line, metric).count("\n") for line in lines))


@dataclass(frozen=True)
class _RunGroup:
    """Runs for one panel. `title`: the options that they share, perhaps none; `members`: {label: name} of the runs."""

    title: str
    members: Mapping[str, str]


def group_runs(
    names: Sequence[str], max_size: int = MAX_LINES, fixed: Mapping[str, Mapping[str, str]] = MappingProxyType({})
) -> list[_RunGroup]:
    """Divide runs into groups by as few options as possible; groups that are still too large are split in their order.

    Each group gets a panel, which must be small enough to tell its lines apart. The name of a run of a sweep contains
    its options: "async momentum=0.9 data_split=label". A run that lacks an option, such as a baseline, is in every
    group that its other options match. `fixed` has, for each run, the options that are not part of its name.
    """
    options = {name: dict(OPTION.findall(name)) for name in names}
    varied = {option for known in options.values() for option in known}
    for name, known in options.items():
        options[name] = {key: value for key, value in fixed.get(name, {}).items() if key in varied} | known
    chosen: list[str] = []
    candidates = list(dict.fromkeys(option for known in options.values() for option in known))
    groups = _group_by_options(options, chosen)
    while candidates and _largest_size(groups) > max_size:
        option = min(candidates, key=lambda candidate: _largest_size(_group_by_options(options, [*chosen, candidate])))
        candidates.remove(option)
        finer = _group_by_options(options, [*chosen, option])
        if _largest_size(finer) > 1:  # a panel for each run would compare nothing
            chosen.append(option)
            groups = finer
    parts = []
    for title, members in groups.items():
        count = math.ceil(len(members) / max_size)  # as few parts as possible, of nearly equal size
        ends = [len(members) * number // count for number in range(count + 1)]
        parts += [(title, members[begin:end]) for begin, end in itertools.pairwise(ends)]
    return [_RunGroup(title, _label_runs(part, chosen)) for title, part in parts]


def _group_by_options(options: Mapping[str, Mapping[str, str]], chosen: Sequence[str]) -> dict[str, list[str]]:
    """{title: names}: a group for each combination of values that the runs have for the `chosen` options."""
    chosen_values = {name: {key: known[key] for key in chosen if key in known} for name, known in options.items()}
    most_keys = max(map(len, chosen_values.values()), default=0)
    combinations = [values for values in chosen_values.values() if len(values) == most_keys]
    combinations += [
        values
        for values in chosen_values.values()
        if not any(values.items() <= combination.items() for combination in combinations)
    ]
    titles = {", ".join(f"{key}={value}" for key, value in one.items()): one for one in combinations}
    return {
        title: [name for name in chosen_values if chosen_values[name].items() <= combination.items()]
        for title, combination in titles.items()
    }


def _largest_size(groups: Mapping[str, Sequence[str]]) -> int:
    return max(map(len, groups.values()), default=0)


def _label_runs(names: Sequence[str], options: Sequence[str]) -> dict[str, str]:
    """{label: name}: the names without these options, or the whole names if some would be alike then."""
    labels = {OPTION.sub(lambda match: "" if match[1] in options else match[0], name): name for name in names}
    return labels if len(labels) == len(names) else {name: name for name in names}


@dataclass(frozen=True)
class Appearance:
    """What the user has chosen for a plot. A title or a size replaces the heading that explains the plot.

    Attributes:
        title: The title; empty for none, None for the experiment's name and the metric.
        y_label: The label of the vertical axis; None for the metric.
        inches: The width and the height; None for as much as the panels and legends take.
        labels: The texts of the legend's entries, in their order; empty for the names of the runs.
    """

    title: str | None = None
    y_label: str | None = None
    inches: tuple[float, float] | None = None
    labels: tuple[str, ...] = ()


class Row(NamedTuple):
    """The panels of a row, the empty panel for its legend, and the arguments that place the legend there."""

    panels: Sequence[Axes]
    legend_panel: Axes
    placement: dict[str, Any]


def _create_rows(
    figure: Figure, columns: int, heights: Sequence[float], legends: Sequence[tuple[float, float]], is_fixed: bool
) -> list[Row]:
    """Create the panels, with each legend to the right of its row, or below it if the figure is too narrow.

    `heights` are those of the rows with their legends beside them, and `legends` has each legend's width and height.
    Unless its size `is_fixed`, the figure gets the width that the rows take. Raises OptionsError if it is too small.
    """
    legend_width = max(width for width, _ in legends)
    if is_fixed:
        panel_width = (figure.get_figwidth() - Y_LABEL_MARGIN - legend_width - MARGIN) / columns
        if panel_width < LEAST_WIDTH_BESIDE:
            return _create_rows_above_legends(figure, columns, legends)
        _check_size(figure, figure.get_figwidth(), sum(max(height, LEAST_HEIGHT) + 0.6 for _, height in legends))
    else:
        panel_width = WIDTH
        figure.set_figwidth(Y_LABEL_MARGIN + columns * WIDTH + legend_width + MARGIN)
    widths = [*[panel_width - MARGIN] * columns, legend_width]
    grid = figure.subplots(len(legends), columns + 1, squeeze=False, height_ratios=heights, width_ratios=widths)
    return [Row(row[:-1], row[-1], {"loc": "upper left", "bbox_to_anchor": (-0.05, 1.0)}) for row in grid]


def _create_rows_above_legends(figure: Figure, columns: int, legends: Sequence[tuple[float, float]]) -> list[Row]:
    import matplotlib

    legend_width = max(width for width, _ in legends)
    scale = min(1.0, max(LEAST_SCALE, (figure.get_figwidth() - MARGIN) / legend_width))
    # A legend also fills the gaps above and below its panel.
    legend_heights = [max(0.05, scale * height - 0.2) for _, height in legends]
    taken = TITLE_HEIGHT + sum(legend_heights) + ROW_MARGIN * len(legends)
    least_width = max(Y_LABEL_MARGIN + columns * LEAST_WIDTH, MARGIN + LEAST_SCALE * legend_width)
    _check_size(figure, least_width, taken + LEAST_HEIGHT * len(legends))
    panel_height = (figure.get_figheight() - taken) / len(legends)
    heights = [height for legend_height in legend_heights for height in (panel_height, legend_height)]
    grid = figure.add_gridspec(len(heights), columns, height_ratios=heights)
    rows = []
    for number in range(0, len(heights), 2):
        panels = [figure.add_subplot(grid[number, column]) for column in range(columns)]
        legend_panel = figure.add_subplot(grid[number + 1, :])
        placement = {
            "loc": "center right",
            "bbox_to_anchor": (1.0, 0.5),
            "borderaxespad": 0,
            "frameon": False,
            "fontsize": scale * matplotlib.rcParams["legend.fontsize"],
        }
        rows.append(Row(panels, legend_panel, placement))
    return rows


def _check_size(figure: Figure, least_width: float, least_height: float) -> None:
    width, height = figure.get_size_inches()
    if width < least_width or height < least_height:
        enough = (math.ceil(10 * inches) / 10 for inches in (max(width, least_width), max(height, least_height)))
        raise OptionsError(
            f"--size {width:g},{height:g}: too small for the panels and legends: "
            f"give at least {','.join(f'{inches:g}' for inches in enough)}, or choose fewer with --x and --only"
        )


def _add_title_alone(figure: Figure, title: str, has_row_titles: bool) -> None:
    """Write a title that keeps the figure's size, and give the panels the room of the usual heading."""
    line = TITLE_HEIGHT / figure.get_figheight()
    top = 1 - line * has_row_titles
    if title:
        text = figure.text(0.5, 1 - 0.3 * line, title, ha="center", va="top", fontsize=11, fontweight="bold")
        text.set_fontsize(11 * min(1.0, 0.94 * figure.get_figwidth() / measure_width(text, figure)))
        top -= line * (1 + title.count("\n"))
    engine: Any = figure.get_layout_engine()
    engine.set(rect=(0, 0, 1, top))
