"""The minima of many runs side by side: their figures as columns, and pictures in which seeds are grouped."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import TypeAlias

import numpy as np

from nnlo.landscape.plots import Results, plot_density, plot_slice
from nnlo.reporting.plots.style import COLORS, open_picture, try_drawing, wrap_label

#: By the name of a setting, the results of its runs, which differ in their seeds.
Groups: TypeAlias = Mapping[str, Sequence[Results]]

_SHARPNESS_COLUMNS = ("eigenvalue", "trace", "sharpness", "scaled_eigenvalue")


def columns_of(results: Results) -> dict[str, float]:
    """The single figures of a minimum, for a table: `eigenvalue` is the largest."""
    values = {**results, "train_loss": results.get("loss"), "eigenvalue": results.get("eigenvalues", [None])[0]}
    names = ("train_loss", "gap", "eigenvalue", "trace", "trace_error", "sharpness", "scaled_eigenvalue")
    return {name: values[name] for name in names if values.get(name) is not None}


def draw_comparison(folder: Path, title: str, groups: Groups) -> list[Path]:
    """Write the pictures that compare minima; returns their paths."""
    painters: dict[str, Callable[..., bool]] = {
        "landscape": _draw_columns,
        "landscape_gap": _draw_gap,
        "landscape_spectrum": partial(_draw_curves, key="density", plot=plot_density, what="spectra of the Hessian"),
        "landscape_slice": partial(_draw_curves, key="slice", plot=plot_slice, what="filter-normalised slices"),
    }
    paths = {folder / f"{name}.png": partial(paint, title=title, groups=groups) for name, paint in painters.items()}
    return [path for path, paint in paths.items() if try_drawing(path, paint)]


def _collect(groups: Groups) -> dict[str, list[list[float]]]:
    """For each column that some run has, the values in each group; NaN for a run without it."""
    rows = [[columns_of(results) for results in group] for group in groups.values()]
    names = dict.fromkeys(name for group in rows for row in group for name in row if name != "trace_error")
    return {name: [[row.get(name, np.nan) for row in group] for group in rows] for name in names}


def _scale(values: Sequence[Sequence[float]]) -> str:
    """Logarithmic for positive values that span more than a decade."""
    joined = np.concatenate(values)
    return "log" if 0 < 10 * np.nanmin(joined) < np.nanmax(joined) else "linear"


def _draw_columns(path: Path, title: str, groups: Groups) -> bool:
    columns = _collect(groups)
    inches = (2.8 + 1.7 * len(columns), 1.5 + 0.32 * len(groups))
    with open_picture(path, inches, f"{title}: the minima", "a dot for each seed, and a bar for their mean") as figure:
        panels = figure.subplots(1, len(columns), sharey=True, squeeze=False)[0]
        for panel, (name, values) in zip(panels, columns.items(), strict=True):
            for row, seeds in enumerate(values):
                panel.plot(seeds, [row] * len(seeds), "o", color=COLORS[0], alpha=0.6)
                panel.plot(np.mean(seeds), row, "|", color=COLORS[1], markersize=13, markeredgewidth=2)
            panel.set(title=name, xscale=_scale(values))
        panels[0].set_yticks(range(len(groups)), [wrap_label(name) for name in groups], fontsize=8.5)
        panels[0].set_ylim(len(groups) - 0.5, -0.5)
    return True


def _draw_gap(path: Path, title: str, groups: Groups) -> bool:
    columns = _collect(groups)
    names = [name for name in _SHARPNESS_COLUMNS if name in columns]
    if not names or "gap" not in columns:
        return False
    inches = (max(7.5, 2.9 * len(names)), 3.9 + 0.2 * -(-len(groups) // 3))
    with open_picture(path, inches, f"{title}: gap against sharpness", "a mark for each run") as figure:
        panels = figure.subplots(1, len(names), sharey=True, squeeze=False)[0]
        for panel, name in zip(panels, names, strict=True):
            marks = cycle(product("os^Dv", COLORS))
            for label, x, y, (marker, color) in zip(groups, columns[name], columns["gap"], marks, strict=False):
                panel.plot(x, y, marker, color=color, markersize=5, label=wrap_label(label))
            panel.set(xlabel=name, xscale=_scale(columns[name]))
        panels[0].set_ylabel("validation loss - training loss")
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    return True


def _draw_curves(path: Path, title: str, groups: Groups, key: str, plot: Callable[..., None], what: str) -> bool:
    if not all(key in results for group in groups.values() for results in group):
        return False
    columns = min(4, len(groups))
    rows = -(-len(groups) // columns)
    with open_picture(path, (3 * columns, 0.9 + 2.1 * rows), f"{title}: {what}", "a line for each seed") as figure:
        panels = list(figure.subplots(rows, columns, squeeze=False, sharey=True).flat)
        for panel, (name, group) in zip(panels, groups.items(), strict=False):
            for results, color in zip(group, cycle(COLORS)):
                plot(panel, results, color=color, linewidth=1.1)
            panel.set_title(wrap_label(name, 36), fontsize=8)
        for panel in panels[len(groups) :]:
            panel.set_axis_off()
    return True
