"""The plot that compares runs by one metric, along epochs, rounds, seconds and bytes.

Divides runs into groups for the panels of a plot: small enough to tell their lines apart, and alike in some options.

The name of a run that a list of values expands to contains its values: "async momentum=0.9 data_split=label".
Others may have a fixed value of the same option.

The lines of runs in a plot, and dashes that keep those visible that lie on one another.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np

from nnlo.experiments.delays import delay_of
from nnlo.experiments.results import ON_GRAPH, Point, Result, rises, spread, typical
from nnlo.experiments.runs import short
from nnlo.training.io.atomic import replacing
from nnlo.training.plots.curves import head_lines
from nnlo.training.plots.overlay import LOOKS
from nnlo.training.plots.style import measure_width, sheet, wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.legend import Legend


OPTION = re.compile(r" (\w+)=(\S+)")

#: How many lines can be told apart in one panel.
MOST = 6


@dataclass(frozen=True)
class Group:
    """Runs for one panel. `title`: the options that they share, perhaps none; `members`: {name without these: name}."""

    title: str
    members: Mapping[str, str]


def grouped(
    names: Sequence[str], most: int = MOST, fixed: Mapping[str, Mapping[str, str]] = MappingProxyType({})
) -> list[Group]:
    """Divide runs, given by name, into groups of at most `most`. fixed: by name, options that are not part of it.

    Runs are grouped by as few options as possible, and groups that are still too large are split in their order. A run
    that lacks one of these options, such as a baseline, is in every group that its other options match.
    """
    options = {name: dict(OPTION.findall(name)) for name in names}
    varied = {option for known in options.values() for option in known}
    for name, known in options.items():
        options[name] = {key: value for key, value in fixed.get(name, {}).items() if key in varied} | known
    chosen: list[str] = []
    left = list(dict.fromkeys(option for known in options.values() for option in known))
    groups = by_options(options, chosen)
    while left and largest(groups) > most:
        option = min(left, key=fewest(options, chosen))
        left.remove(option)
        finer = by_options(options, [*chosen, option])
        if largest(finer) > 1:  # a panel for each run would compare nothing
            chosen.append(option)
            groups = finer
    return [
        Group(title, _label_runs(part, chosen)) for title, members in groups.items() for part in parts(members, most)
    ]


def fewest(options: Mapping[str, Mapping[str, str]], chosen: Sequence[str]) -> Callable[[str], int]:
    """A sort key for options: the size of the largest group if that option is chosen as well."""
    return lambda option: largest(by_options(options, [*chosen, option]))


def by_options(options: Mapping[str, Mapping[str, str]], chosen: Sequence[str]) -> dict[str, list[str]]:
    """{title: names}: a group for each combination of values that the runs have for the `chosen` options."""
    own = {name: {key: known[key] for key in chosen if key in known} for name, known in options.items()}
    most = max(map(len, own.values()), default=0)
    kinds = [one for one in own.values() if len(one) == most]
    kinds += [one for one in own.values() if not any(one.items() <= kind.items() for kind in kinds)]
    titles = {", ".join(f"{key}={value}" for key, value in kind.items()): kind for kind in kinds}
    return {title: [name for name in own if own[name].items() <= kind.items()] for title, kind in titles.items()}


def largest(groups: Mapping[str, Sequence[str]]) -> int:
    return max(map(len, groups.values()), default=0)


def parts(names: Sequence[str], most: int) -> Iterable[Sequence[str]]:
    """Split `names` into as few parts of at most `most` as possible, of nearly equal size."""
    count = -(-len(names) // most)
    ends = [len(names) * number // count for number in range(count + 1)] if count else []
    return (names[begin:end] for begin, end in itertools.pairwise(ends))


def _label_runs(names: Sequence[str], options: Sequence[str]) -> dict[str, str]:
    """{label: name}: the names without these options, or the whole names if some would be alike then."""
    labels = {without(name, options): name for name in names}
    return labels if len(labels) == len(names) else {name: name for name in names}


def without(name: str, options: Sequence[str]) -> str:
    return OPTION.sub(lambda found: "" if found[1] in options else found[0], name)


DASH = 4.0
"""The length of a dash, in line widths."""
NEAR = 0.01
"""Lines closer than this share of the panel's height cover one another."""
LEAST = 0.25
"""The share of their length that two lines may have in common without being dashed."""


@dataclass(frozen=True)
class Line:
    """A run in a panel. turn: its place among the `turns` of lines that take turns where they coincide."""

    label: str
    result: Result
    style: Any
    color: str
    turn: int = 0
    turns: int = 1

    def dashes(self, shifted: bool = True) -> Any:
        """Its line style; shifted: so that it fills the gaps of the lines below it."""
        if not self.turn:
            return self.style
        period = DASH * self.turns
        return (period - DASH * self.turn if shifted else 0.0), (DASH, period - DASH)

    def points(self, metric: str) -> list[Point]:
        return [point for point in self.result.points if is_known(point, metric)]


def is_known(point: Mapping[str, Any], metric: str) -> bool:
    return math.isfinite(typical(point, metric))


def is_logarithmic(results: Sequence[Result], metric: str) -> bool:
    """Whether a loss or distance varies by more than 30 times."""
    values = [typical(point, metric) for one in results for point in one.points if is_known(point, metric)]
    return bool(values) and not rises(metric) and min(values) > 0 and max(values) > 30 * min(values)


def taking_turns(lines: Sequence[Line], metric: str, axes: Sequence[str]) -> list[Line]:
    """The lines with a turn for each, other than those of the lines that it covers along one of `axes`."""
    heights = [scaled(one, metric, is_logarithmic([line.result for line in lines], metric)) for one in lines]
    least, most = min(map(np.min, heights)), max(map(np.max, heights))
    places = [[np.array([point[axis] for point in one.points(metric)], float) for axis in axes] for one in lines]
    turns: list[int] = []
    for number, height in enumerate(heights):
        taken = {
            turns[other]
            for other in range(number)
            for own, theirs in zip(places[number], places[other], strict=True)
            if in_common(own, height, theirs, heights[other], NEAR * (most - least)) > LEAST
        }
        turns.append(next(turn for turn in range(number + 1) if turn not in taken))
    return [replace(line, turn=turn, turns=max(turns) + 1) for line, turn in zip(lines, turns, strict=True)]


def scaled(line: Line, metric: str, logarithmic: bool) -> Any:
    values = np.array([typical(point, metric) for point in line.points(metric)])
    return np.log(values) if logarithmic else values


def in_common(places: Any, heights: Any, other_places: Any, other_heights: Any, near: float) -> float:
    """The share of the range of both curves in which they are no further apart than `near`."""
    begin, end = max(places[0], other_places[0]), min(places[-1], other_places[-1])
    if begin > end:
        return 0.0
    along = np.linspace(begin, end, 200)
    apart = np.interp(along, places, heights) - np.interp(along, other_places, other_heights)
    return float(np.mean(np.abs(apart) <= near))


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
