"""Pictures of a survey: the plan with paths and scans, the maps, their losses, and an animation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from nnlo.lidar.floor_plan import SOLID, FloorPlan
from nnlo.lidar.survey import Survey
from nnlo.reporting.plots.style import COLORS, open_picture, wrap_label
from nnlo.storage.io.atomic import atomic_write

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: A moment that `MapRecorder` has kept.
Frame = Mapping[str, Any]

_PANEL_INCHES = 2.0
_ANIMATION_COLUMNS = 4
_FRAMES_PER_SECOND = 5
#: The most samples of a robot's hits that are drawn.
_MAX_HITS = 4000
#: Robots differ by colour alone, so they need more colours than the lines of other plots.
_ROBOT_COLORS = (*COLORS, "#000000", "#7F3C8D", "#8C564B", "#999933", "#332288", "#E7298A")


class LossCurve(NamedTuple):
    """The validation losses of a run: at each of its `epochs`, those of all its models."""

    epochs: Sequence[float]
    losses: Sequence[Sequence[float]]


def draw_plan(path: Path, title: str, survey: Survey) -> None:
    """Draw the plan with each robot's path, its first scan, and the walls that it has hit."""
    width, height = survey.plan.size
    details = "each robot's path, the samples of its first scan, and all its hits"
    with open_picture(path, (7.0, 1.1 + 6.7 * height / width), f"{title}: the plan", details) as figure:
        panel = figure.subplots()
        _show(panel, survey.plan, 0.25 * survey.plan.pixels)
        for robot, scans in enumerate(survey.robots):
            color = _color(robot)
            points, density = (tensor.numpy() for tensor in scans.tensors)
            hits = points[density[:, 0] >= SOLID]
            hits = hits[:: len(hits) // _MAX_HITS + 1]
            first = points[: scans.starts[1]] if len(scans.starts) > 1 else points
            style = "." if survey.options.route == "random" else "-"
            panel.plot(*scans.places.T, style, color=color, label=f"robot {robot + 1}")
            panel.scatter(hits[:, 0], hits[:, 1], s=1, color=color, linewidths=0)
            panel.scatter(first[:, 0], first[:, 1], s=4, color=color, alpha=0.6, linewidths=0)
        figure.legend(loc="outside lower center", ncols=min(len(survey.robots), 7))


def draw_maps(path: Path, title: str, plan: FloorPlan, maps: Mapping[str, Any]) -> None:
    """Draw a row for each run, with the truth and its `maps`, bytes of shape (models, rows, columns)."""
    columns = 1 + max(map(len, maps.values()))
    inches = (_PANEL_INCHES * columns, 0.6 + (0.4 + _PANEL_INCHES * plan.size[1] / plan.size[0]) * len(maps))
    details = "the probability of a wall at the end, from white to black"
    with open_picture(path, inches, f"{title}: the maps", details) as figure:
        for row, (name, own) in zip(figure.subplots(len(maps), columns, squeeze=False), maps.items(), strict=True):
            _show(row[0], plan, plan.pixels)
            row[0].set_title("truth")
            row[0].set_ylabel(wrap_label(name, 22))
            for robot, (panel, learned) in enumerate(zip(row[1:], own, strict=False)):
                _show(panel, plan, np.asarray(learned) / 255)
                panel.set_title(f"robot {robot + 1}" if len(own) > 1 else "one model")
            for panel in row[1 + len(own) :]:
                panel.set_axis_off()


def draw_losses(path: Path, title: str, curves: Mapping[str, LossCurve], constant: float) -> None:
    """Draw the validation loss of each run, and that of the best constant map."""
    details = "lines are means over the robots; bands reach from the best robot to the worst"
    with open_picture(path, (7.5, 4.4), f"{title}: validation loss", details) as figure:
        panel = figure.subplots()
        for number, (name, (epochs, losses)) in enumerate(curves.items()):
            low, mean, high = ([reduce(own) for own in losses] for reduce in (np.min, np.mean, np.max))
            style = ("-", "--", "-.")[number // len(COLORS) % 3]
            color = COLORS[number % len(COLORS)]
            panel.plot(epochs, mean, style, color=color, label=wrap_label(name))
            panel.fill_between(epochs, low, high, color=color, alpha=0.2, linewidth=0)
        panel.axhline(constant, color="0.3", linestyle=":", label="the best constant")
        panel.set(yscale="log", xlabel="epochs: samples processed, over those of all robots", ylabel="val_loss")
        panel.legend(loc="upper left", bbox_to_anchor=(1, 1))


def draw_animation(path: Path, title: str, plan: FloorPlan, frames: Sequence[Frame]) -> None:
    """Write a GIF of the robots on the plan, with their links, and of each one's map."""
    from matplotlib.animation import PillowWriter
    from matplotlib.collections import LineCollection
    from matplotlib.figure import Figure

    robots = len(frames[0]["maps"])
    rows = robots // _ANIMATION_COLUMNS + 1
    columns = -(-(robots + 1) // rows)
    height = 0.4 + (0.4 + _PANEL_INCHES * plan.size[1] / plan.size[0]) * rows
    figure = Figure(figsize=(_PANEL_INCHES * columns, height))
    spacing = {"left": 0.01, "right": 0.99, "bottom": 0.02, "top": 1 - 0.65 / height, "wspace": 0.04, "hspace": 0.22}
    overview, *panels = figure.subplots(rows, columns, squeeze=False, gridspec_kw=spacing).flat
    _show(overview, plan, 0.25 * plan.pixels)
    overview.set_title("the plan", fontsize=10)
    links = LineCollection([], colors="0.1")
    overview.add_collection(links)
    markers = overview.scatter([], [], zorder=3)
    images = [_show(panel, plan, plan.pixels) for panel in panels[:robots]]
    for robot, panel in enumerate(panels):
        panel.set_title(f"robot {robot + 1}", color=_color(robot), fontsize=10)
        panel.set_visible(robot < robots)
    writer = PillowWriter(fps=_FRAMES_PER_SECOND)
    with atomic_write(path) as scratch, writer.saving(figure, scratch, dpi=100):
        for frame in frames:
            figure.suptitle(f"{title}, round {frame['round']}", y=1 - 0.08 / height, parse_math=False)
            for image, learned in zip(images, frame["maps"], strict=True):
                image.set_data(learned.numpy() / 255)
            if "positions" in frame:
                positions = frame["positions"].numpy()
                markers.set(offsets=positions, facecolor=[_color(robot) for robot in range(robots)])
                links.set_segments(list(positions[np.argwhere(frame["links"].numpy())]))
            writer.grab_frame()


def _show(panel: Axes, plan: FloorPlan, density: Any) -> Any:
    """Draw densities from 0 to 1 over the whole plan; returns the image."""
    x, y = plan.size / 2
    panel.grid(False)
    panel.set(xticks=[], yticks=[], xlim=(-x, x), ylim=(y, -y))
    panel.spines[:].set_visible(True)
    return panel.imshow(density, cmap="gray_r", vmin=0, vmax=1, extent=(-x, x, y, -y))


def _color(robot: int) -> str:
    return _ROBOT_COLORS[robot % len(_ROBOT_COLORS)]
