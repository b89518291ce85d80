"""Plots of an experiment: its metrics, the staleness of updates, votes, and graphs."""

from __future__ import annotations

import math
import textwrap
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import networkx as nx

from nnlo.experiments.comparing import Setting, group_seeds
from nnlo.experiments.file_names import METRIC_CHARACTERS, file_stems
from nnlo.experiments.plots.comparison import draw_metric
from nnlo.experiments.plots.lines import has_metric
from nnlo.experiments.results import ALL_AXES, Point, RunResult, default_axes
from nnlo.reporting.plots.series import total_staleness_histogram
from nnlo.reporting.plots.style import COLORS, open_picture, try_drawing

Counts = Mapping[int, int]

#: The most settings in one plot: the time for its layout grows faster than the number of its panels.
PAGE_RUNS = 96


def _draw_staleness(path: Path, title: str, results: Sequence[RunResult]) -> bool:
    """Plot the staleness of updates in each setting in which some were stale; returns False if there is none."""
    histograms = [(setting.name, total_staleness_histogram(_all_epochs(setting))) for setting in group_seeds(results)]
    bars = [(name, dict(enumerate(counts))) for name, counts in histograms if len(counts) > 1]
    subtitle = "the share of all updates that were so many steps late; logarithmic"
    return _draw_shares(path, f"{title}: staleness", subtitle, bars, "steps late")


def _all_epochs(setting: Setting) -> list[Point]:
    """The epochs of all seeds, whose counts a histogram adds up."""
    return [entry for run in setting.runs for entry in run.epochs]


def _draw_shares(path: Path, title: str, subtitle: str, bars: Sequence[tuple[str, Counts]], x_label: str) -> bool:
    """Plot counts as shares of their total, with a panel for each distinct set of counts; False if there is none."""
    if not bars:
        return False
    names: dict[tuple[tuple[int, int], ...], list[str]] = {}
    for name, counts in bars:
        names.setdefault(tuple(counts.items()), []).append(name)
    bars = [(common_label(alike), dict(items)) for items, alike in names.items()]
    columns = min(3, len(bars))
    rows = -(-len(bars) // columns)
    with open_picture(path, (3.3 * columns, 0.9 + 2.1 * rows), title, subtitle) as figure:
        panels = list(figure.subplots(rows, columns, squeeze=False).flat)
        for panel, (name, counts) in zip(panels, bars, strict=False):
            total = sum(counts.values())
            shares = [count / total for count in counts.values()]
            panel.bar(list(counts), shares, color=COLORS[0], width=0.9)
            panel.set_yscale("log")
            panel.set_ylim(10.0 ** math.floor(math.log10(min(filter(None, shares))) - 1), 1.0)
            panel.set_title(textwrap.fill(name, 40), fontsize=8)
            panel.set_xlabel(x_label)
            panel.xaxis.get_major_locator().set_params(integer=True)
        for panel in panels[len(bars) :]:
            panel.set_axis_off()
    return True


def common_label(names: Sequence[str]) -> str:
    """The words that all names have, and their number; the names themselves if they have none in common."""
    others = [set(name.split()) for name in names]
    words = [word for word in names[0].split() if all(word in other for other in others)]
    if not words:
        return textwrap.shorten(", ".join(names), 80, placeholder=" ...")
    if len(names) > 1:
        return " ".join([*words, f"({len(names)} runs)"])
    return " ".join(words)


def _draw_levels(path: Path, title: str, results: Sequence[RunResult]) -> bool:
    """Plot the outcomes of votes in each setting that counted them; returns False if there is none."""
    bars = []
    for setting in group_seeds(results):
        total: Counter[int] = Counter()
        for entry in _all_epochs(setting):
            total.update({int(level): count for level, count in (entry.get("usages") or {}).items()})
        if total:
            bars.append((setting.name, dict(sorted(total.items()))))
    subtitle = "the share of all votes, over the whole run; logarithmic"
    return _draw_shares(path, f"{title}: levels voted", subtitle, bars, "level")


def draw_graph(path: Path, title: str, graph: nx.Graph, gap: float) -> None:
    """Plot a graph on a circle, with the node numbers of its file. gap: the spectral gap of the mixing weights."""
    size = f"{len(graph)} nodes, {graph.number_of_edges()} edges, spectral gap {gap:.3g}"
    with open_picture(path, (4.6, 4.6), title, f"{size}; node 0 is worker 1") as figure:
        panel = figure.subplots()
        positions = nx.circular_layout(graph)
        nx.draw_networkx(
            graph, positions, ax=panel, node_color=COLORS[0], font_color="white", font_size=8, edge_color="0.6"
        )
        panel.set_axis_off()


def draw_all(
    folder: Path, title: str, results: Sequence[RunResult], separate: bool, show: Sequence[str] = ()
) -> list[Path]:
    """Write all plots of an experiment, and return their paths. One that fails is left out, with a warning.

    Settings beyond the first PAGE_RUNS go to `<name>.2.png` and so on. `show` has the metrics to plot; all if empty.
    With `separate`, each metric also gets a plot for each horizontal axis.
    """
    stems = file_stems((name for result in results for name in result.metrics(show)), METRIC_CHARACTERS)
    paths = []
    settings = group_seeds(results)
    for page, first in enumerate(range(0, len(settings), PAGE_RUNS), 1):
        runs = [run for setting in settings[first : first + PAGE_RUNS] for run in setting.runs]
        plots: dict[str, Callable[..., object]] = {}  # by the stem of the file
        for metric, stem in stems.items():
            if any(has_metric(point, metric) for run in runs for point in run.points):
                plots[stem] = partial(draw_metric, metric=metric, axes=default_axes(runs))
                for axis in default_axes(runs) if separate else ():
                    plots[f"{stem}_{ALL_AXES[axis]}"] = partial(draw_metric, metric=metric, axes=[axis])
        plots |= {"staleness": _draw_staleness, "levels": _draw_levels}
        for stem, draw in plots.items():
            path = folder / (f"{stem}.png" if page == 1 else f"{stem}.{page}.png")
            if try_drawing(path, partial(draw, title=title, results=runs)):
                paths.append(path)
    return paths
