"""Pictures of one analysis, and the minima of many runs side by side: as columns, and as pictures that group seeds."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from nnlo.reporting.plots.style import COLORS, open_picture, try_drawing, wrap_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

#: The contents of landscape.json, or a part of them.
Results: TypeAlias = Mapping[str, Any]

PICTURES = ("spectrum", "slice", "surface", "path", "plane")
_LEVELS = 24
_PATH_COLORS = ("#D55E00", "#000000", "#CC79A7", "#009E73", "#E69F00", "#7F3C8D")
#: By the name of a setting, the results of its runs, which differ in their seeds.
Groups: TypeAlias = Mapping[str, Sequence[Results]]

_SHARPNESS_COLUMNS = ("eigenvalue", "trace", "sharpness", "scaled_eigenvalue")


def draw(results: Results, folder: str | os.PathLike[str], prefix: str = "landscape") -> list[Path]:
    """Draw what `analyze` has measured, as `<folder>/<prefix>_spectrum.png` and so on.

    A picture that cannot be drawn or written is left out with a warning. Earlier pictures of those names are deleted.

    Returns:
        The files that were written; none without matplotlib.
    """
    painters = (_draw_spectrum, _draw_slice, _draw_surface, _draw_paths, _draw_plane)
    paths = [Path(folder) / f"{prefix}_{name}.png" for name in PICTURES]
    return [path for path, paint in zip(paths, painters, strict=True) if try_drawing(path, partial(paint, results))]


def plot_density(panel: Axes, minimum: Results, **style: Any) -> None:
    """Add the spectral density of a minimum to a panel."""
    density = minimum["density"]
    panel.plot(density["x"], np.maximum(density["density"], 1e-6 * min(1, max(density["density"]))), **style)
    panel.set(yscale="log", xlabel="eigenvalue", ylabel="density")


def plot_slice(panel: Axes, minimum: Results, **style: Any) -> None:
    """Add the slice of a minimum to a panel."""
    panel.plot(minimum["slice"]["x"], np.array(minimum["slice"]["loss"], float), **style)
    panel.set(xlabel="distance, in lengths of each filter", ylabel="training loss")


def _minima(results: Results, key: str) -> list[Results]:
    return [results, *results.get("others", ())] if key in results else []


def _labels(names: Sequence[str]) -> list[str]:
    """The names without their folders, if that keeps them apart."""
    short = [Path(name).name for name in names]
    return [wrap_label(name) for name in (short if len(set(short)) == len(set(names)) else names)]


def _labelled_minima(results: Results, key: str) -> list[tuple[Results, str, str]]:
    """Each minimum that has the key, with its label and colour."""
    minima = _minima(results, key)
    return list(zip(minima, _labels([minimum["weights"] for minimum in minima]), cycle(COLORS)))


def _on_samples(results: Results) -> str:
    return f"on {results['samples']:,} training samples"


def _draw_spectrum(results: Results, path: Path) -> bool:
    if not (minima := _labelled_minima(results, "density")):
        return False
    details = f"{results['parameters']:,} parameters, {_on_samples(results)}"
    with open_picture(path, (9, 4), f"{results['model']}: spectrum of the Hessian", details) as figure:
        density, largest = figure.subplots(1, 2, width_ratios=(2, 1))
        for minimum, label, color in minima:
            plot_density(density, minimum, color=color, label=label)
            values = minimum["eigenvalues"]
            largest.errorbar(range(1, len(values) + 1), values, minimum["eigenvalue_errors"], marker="o", color=color)
        density.legend(loc="upper right")
        largest.set(xlabel="the largest, with error bounds", ylabel="eigenvalue")
        largest.locator_params("x", integer=True)
    return True


def _draw_slice(results: Results, path: Path) -> bool:
    if not (minima := _labelled_minima(results, "slice")):
        return False
    details = f"along a filter-normalised random direction, {_on_samples(results)}"
    with open_picture(path, (6, 4), f"{results['model']}: slice", details) as figure:
        panel = figure.subplots()
        for minimum, label, color in minima:
            plot_slice(panel, minimum, color=color, label=label, marker="o")
        panel.legend(loc="upper center")
    return True


def _draw_surface(results: Results, path: Path) -> bool:
    if not (minima := _labelled_minima(results, "surface")):
        return False
    columns = min(3, len(minima))
    rows = -(-len(minima) // columns)
    details = f"along two filter-normalised random directions, {_on_samples(results)}"
    with open_picture(path, (1.4 + 3.9 * columns, 0.7 + 4 * rows), f"{results['model']}: surface", details) as figure:
        panels = list(figure.subplots(rows, columns, squeeze=False).flat)
        _fill_contours(figure, panels, [minimum["surface"] for minimum, _, _ in minima])
        for panel, (_, label, _) in zip(panels, minima, strict=False):
            panel.plot(0, 0, "+", color=_PATH_COLORS[0], markersize=9)
            panel.set(xlabel="first direction", ylabel="second direction", aspect="equal")
            panel.locator_params(nbins=4)  # more labels, such as -0.75, would overlap
            panel.set_title(label, fontsize=8.5)
        for panel in panels[len(minima) :]:
            panel.set_axis_off()
    return True


def _fill_contours(figure: Figure, panels: Sequence[Axes], grids: Sequence[Results]) -> None:
    """Draw the loss on grids with one scale of colours, which is logarithmic if all losses are positive."""
    losses = np.ma.masked_invalid(np.array([grid["loss"] for grid in grids], float))
    is_positive = losses.min() > 0
    shown = np.ma.log10(losses) if is_positive else losses
    levels = np.linspace(shown.min(), max(shown.max(), shown.min() + 1e-6), _LEVELS)
    for panel, grid, values in zip(panels, grids, shown, strict=False):
        contours = panel.contourf(grid["x"], grid["y"], values, levels, cmap="Blues")
        panel.contour(grid["x"], grid["y"], values, levels, colors="white", linewidths=0.3, linestyles="solid")
        panel.grid(False)
    ticks = np.linspace(levels[0], levels[-1], 6)
    bar = figure.colorbar(contours, ax=list(panels), label="training loss" + ", logarithmic" * bool(is_positive))
    bar.set_ticks(list(ticks), labels=[f"{10**tick if is_positive else tick:.3g}" for tick in ticks])


def _draw_paths(results: Results, path: Path) -> bool:
    if "paths" not in results:
        return False
    labels = _labels([minimum["weights"] for minimum in _minima(results, "paths")])
    details = f"on the straight line from one to the next, {_on_samples(results)}"
    with open_picture(path, (7, 4.6), f"{results['model']}: path between minima", details) as figure:
        panel = figure.subplots()
        panel.axvspan(0, 1, color="0.95", zorder=0)
        for line, start, end, color in zip(results["paths"], labels, labels[1:], cycle(COLORS)):
            label = f"0: {start}\n1: {end}\nbarrier {line['barrier']:.3g}"
            panel.plot(line["t"], np.array(line["loss"], float), color=color, marker="o", label=label)
        is_positive = np.nanmin(np.array([line["loss"] for line in results["paths"]], float)) > 0
        panel.set(xlabel="share of the way", ylabel="training loss", yscale="log" if is_positive else "linear")
        figure.legend(loc="outside lower center", ncols=2)
    return True


def _draw_plane(results: Results, path: Path) -> bool:
    if "plane" not in results:
        return False
    plane = results["plane"]
    runs = plane["trajectories"]
    details = f"in the plane of the first two principal components of the snapshots, {_on_samples(results)}"
    with open_picture(path, (10.5, 5), f"{results['model']}: trajectories", details) as figure:
        panel, curves = figure.subplots(1, 2, width_ratios=(5, 3))
        _fill_contours(figure, [panel], [plane])
        for run, label, color in zip(runs, _labels([run["name"] for run in runs]), cycle(_PATH_COLORS)):
            panel.plot(run["x"], run["y"], color=color, marker="o", markersize=2.5, linewidth=1.1)
            panel.plot(run["x"][0], run["y"][0], "s", color="white", markeredgecolor="black", markersize=6)
            panel.plot(run["x"][-1], run["y"][-1], "*", color=color, markersize=12)
            curves.plot(
                run["epoch"], np.array(run["loss"], float), color=color, marker="o", markersize=2.5, label=label
            )
        first, second = plane["explained_variance"]
        panel.set(xlabel=f"first component, {first:.1%} of the variance", ylabel=f"second component, {second:.1%}")
        panel.set_title("from the square to the star", fontsize=8.5)
        is_positive = min(np.nanmin(np.array(run["loss"], float)) for run in runs) > 0
        curves.set(xlabel="epoch", ylabel="training loss", yscale="log" if is_positive else "linear")
        curves.set_title("the snapshots, which lie off the plane", fontsize=8.5)
        curves.legend(loc="upper right")
    return True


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
