"""Plots of an experiment: its metrics, the staleness of updates, votes, and graphs."""

from __future__ import annotations

import math
import textwrap
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import networkx as nx

from nnlo.experiments.file_names import METRIC_CHARACTERS, file_stems
from nnlo.experiments.plots.comparison import draw_metric, is_known
from nnlo.experiments.results import AXES, Result
from nnlo.training.io.atomic import replacing
from nnlo.training.plots.curves import head_lines
from nnlo.training.plots.style import COLORS, sheet, try_drawing

Counts = Mapping[int, int]

#: The most runs in one picture: the time for its layout grows faster than the number of its panels.
PAGE_RUNS = 96


def draw_staleness(path: Path, title: str, results: Sequence[Result]) -> bool:
    """Plot the staleness of updates in each run in which some were stale; returns False if there is none."""
    late = [(one, histogram(one)) for one in results]
    late = [(one, counts) for one, counts in late if len(counts) > 1]
    if late:
        bars = [(one.name, dict(enumerate(counts))) for one, counts in late]
        what = "the share of all updates that were so many steps late; logarithmic"
        draw_shares(path, f"{title}: staleness", what, bars, "steps late")
    return bool(late)


def draw_shares(path: Path, title: str, what: str, bars: Sequence[tuple[str, Counts]], along: str) -> None:
    """Plot counts as shares of their total, with a panel for each run; runs with equal counts share one.

    what: the subtitle. along: the label of the horizontal axis.
    """
    bars = merged(bars)
    columns = min(3, len(bars))
    rows = -(-len(bars) // columns)
    with replacing(path) as scratch, sheet(scratch, (3.3 * columns, 0.9 + 2.1 * rows)) as figure:
        panels = list(figure.subplots(rows, columns, squeeze=False).flat)
        for panel, (name, counts) in zip(panels, bars, strict=False):
            total = sum(counts.values())
            shares = [count / total for count in counts.values()]
            panel.bar(list(counts), shares, color=COLORS[0], width=0.9)
            panel.set_yscale("log")
            panel.set_ylim(10.0 ** math.floor(math.log10(min(filter(None, shares))) - 1), 1.0)
            panel.set_title(textwrap.fill(name, 40), fontsize=8)
            panel.set_xlabel(along)
            panel.xaxis.get_major_locator().set_params(integer=True)
        for panel in panels[len(bars) :]:
            panel.set_axis_off()
        head_lines(figure, title, what)


def merged(bars: Sequence[tuple[str, Counts]]) -> list[tuple[str, Counts]]:
    """Merge runs with equal counts into one entry, named by the words that their names have in common."""
    names: dict[tuple[tuple[int, int], ...], list[str]] = {}
    for name, counts in bars:
        names.setdefault(tuple(counts.items()), []).append(name)
    return [(in_common(alike), dict(counts)) for counts, alike in names.items()]


def in_common(names: Sequence[str]) -> str:
    """The words that all names have, and their number; the names themselves if they have none in common."""
    others = [set(name.split()) for name in names]
    words = [word for word in names[0].split() if all(word in other for other in others)]
    if not words:
        return textwrap.shorten(", ".join(names), 80, placeholder=" ...")
    return " ".join([*words, *([f"({len(names)} runs)"] if len(names) > 1 else [])])


def histogram(result: Result) -> list[int]:
    """The number of updates of each staleness, from 0, over the whole run."""
    all_of_them = [entry["staleness"]["histogram"] for entry in result.epochs]
    longest = max(map(len, all_of_them), default=0)
    return [sum(one[delay] if delay < len(one) else 0 for one in all_of_them) for delay in range(longest)]


def draw_levels(path: Path, title: str, results: Sequence[Result]) -> bool:
    """Plot the outcomes of votes in each run that counted them; returns False if there is none."""
    counted = [(one.name, levels(one)) for one in results if any(entry.get("usages") for entry in one.epochs)]
    if counted:
        what = "the share of all votes, over the whole run; logarithmic"
        draw_shares(path, f"{title}: levels voted", what, counted, "level")
    return bool(counted)


def levels(result: Result) -> Counts:
    """How often each level was the outcome of a vote, over the whole run."""
    total: Counter[int] = Counter()
    for entry in result.epochs:
        total.update({int(level): count for level, count in (entry.get("usages") or {}).items()})
    return dict(sorted(total.items()))


def draw_graph(path: Path, title: str, graph: nx.Graph, gap: float) -> None:
    """Plot a graph on a circle, with the node numbers of its file. gap: the spectral gap of the mixing weights."""
    with replacing(path) as scratch, sheet(scratch, (4.6, 4.6)) as figure:
        panel = figure.subplots()
        where = nx.circular_layout(graph)
        nx.draw_networkx(
            graph, where, ax=panel, node_color=COLORS[0], font_color="white", font_size=8, edge_color="0.6",
        )  # fmt: skip
        panel.set_axis_off()
        size = f"{len(graph)} nodes, {graph.number_of_edges()} edges, spectral gap {gap:.3g}"
        head_lines(figure, title, f"{size}; node 0 is worker 1")


def draw_all(
    folder: Path, title: str, results: Sequence[Result], separate: bool, show: Sequence[str] = ()
) -> list[Path]:
    """Write all plots of an experiment to `folder` and return their paths; none without matplotlib.

    separate: for each metric, also write one plot per horizontal axis. show: the metrics to plot (default all). A plot
    that fails is left out, with a warning. Runs beyond the first PAGE_RUNS go to `<name>.2.png` and so on.
    """
    stems = file_stems((name for one in results for name in one.metrics(show)), METRIC_CHARACTERS)
    paths = []
    for page, first in enumerate(range(0, len(results), PAGE_RUNS), 1):
        runs = results[first : first + PAGE_RUNS]
        for stem, draw in _list_pictures(runs, stems, separate).items():
            path = folder / (f"{stem}.png" if page == 1 else f"{stem}.{page}.png")
            if try_drawing(path, partial(draw, title=title, results=runs)):
                paths.append(path)
    return paths


def _list_pictures(
    results: Sequence[Result], stems: Mapping[str, str], separate: bool
) -> dict[str, Callable[..., object]]:
    """{file name without ending: function that draws it}; stems: those names for the metrics to plot."""
    pictures: dict[str, Callable[..., object]] = {}
    for metric, stem in stems.items():
        if any(is_known(point, metric) for one in results for point in one.points):
            pictures[stem] = partial(draw_metric, metric=metric, axes=[*AXES])
            for axis in AXES if separate else ():
                pictures[f"{stem}_{AXES[axis]}"] = partial(draw_metric, metric=metric, axes=[axis])
    return pictures | {"staleness": draw_staleness, "levels": draw_levels}
