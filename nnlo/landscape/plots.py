"""Pictures of one analysis: the spectrum, and the loss on its lines and planes."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import cycle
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
