"""The plot of one training: loss, metrics, learning rate, staleness, speed and votes, below a heading."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.reporting.plots.marks import (
    add_explanation,
    add_note,
    add_title_and_legend,
    choose_scale,
    draw_curve,
    draw_step_curve,
    format_tick,
    marker_for,
    raise_titles,
    set_up_x_axis,
    start_at_zero,
)
from nnlo.reporting.plots.series import (
    Curve,
    History,
    VoteShares,
    XAxis,
    choose_x_axis,
    distinct_metric_names,
    epoch_curve,
    find_best_point,
    finest_curve,
    has_changing_rate,
    has_stale_updates,
    is_wide,
    list_resumes,
    mean_staleness,
    metric_names,
    metric_title,
    overall_rate,
    rate_curve,
    staleness_heat_map,
    step_curve,
    total_staleness_histogram,
    train_val_curves,
    training_set_curve,
    vote_shares,
    worker_rates,
)
from nnlo.reporting.plots.style import COLORS, has_matplotlib, open_picture, set_height, wrap_label
from nnlo.reporting.traits import describe_clock

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: The size of a figure with two rows, and the height of an additional row, without their legends.
_INCHES = (9.2, 6.2)
_ROW_INCHES = 2.6
#: With more workers than this, they are not drawn individually.
_MAX_WORKER_CURVES = 16

#: With more levels than this, the legend names only some of them.
_MAX_LEGEND_ENTRIES = 9


def draw_curves(
    history: History, path: Path, quantity: str = "epochs", metric: str | None = None, name: str = ""
) -> bool:
    """Plot the curves of a run to a .png, .pdf or .svg file. Returns False if matplotlib is not installed.

    Args:
        quantity: What the horizontal axis shows: epochs, seconds or samples.
        metric: The one to draw besides the loss; None for all.
        name: The title, instead of model and trial.
    """
    if not has_matplotlib():
        return False
    axis = choose_x_axis([history], quantity)
    votes = vote_shares(history, axis)
    names = [each for each in metric_names(history) if each == metric] if metric else distinct_metric_names(history)
    # A letter for each panel: Loss, Metrics, Rate, Delay (staleness), Speed and Votes. A doubled letter fills its row.
    first_row = "LM" if names else "LR"
    has_lower_rate = bool(names) and has_changing_rate(history)
    if has_stale_updates(history):
        rows = [first_row, "DS", "RR"] if has_lower_rate else [first_row, "DS"]
    else:
        rows = [first_row, "RS" if has_lower_rate else "SS"]
    if votes.levels:
        rows.append("VV")
    inches = (_INCHES[0], _INCHES[1] + (len(rows) - 2) * _ROW_INCHES)
    with open_picture(path, inches, name or _run_title(history), _run_details(history)) as figure:
        panels = figure.subplot_mosaic(";".join(rows), sharex=True)
        for number, position in enumerate(list_resumes(history, axis)):
            for letter, panel in panels.items():
                label = "resumed" if letter == "L" and not number else None
                panel.axvline(position, color="0.55", linestyle=":", linewidth=1.2, label=label)
        draw_single_metric(panels["L"], history, "loss", axis)
        if names:
            draw_metrics(panels["M"], history, names, axis)
        if "D" in panels:
            draw_staleness(panels["D"], history, axis)
        draw_speed(panels["S"], history, axis)
        if "R" in panels:
            draw_learning_rate(panels["R"], history, axis)
        if votes.levels:
            draw_votes(panels["V"], votes)
        labelled = rows if rows[1] == "SS" else rows[1:]  # a wide panel has other ticks than those above it
        lowest = [panels[name] for name in "".join(labelled)]
        losses = [*train_val_curves(history, "loss", axis), step_curve(history, "loss", axis)]
        set_up_x_axis(list(panels.values()), lowest, losses, axis)
        for panel in panels.values():
            panel.tick_params(labelbottom=panel in lowest)
        legend_inches = sum(raise_titles([panels[letter] for letter in row]) for row in rows)
        set_height(figure, figure.get_figheight() + legend_inches)
    return True


def _run_title(history: History) -> str:
    """Model and trial, and the outcome if it is not "done"."""
    outcome = str(history.get("outcome") or "done")
    model = history.get("model_class") or history.get("model")
    parts = [str(part) for part in (model, history.get("trial")) if part]
    if outcome != "done":
        parts.append(f"({outcome})")
    return "  ".join(parts)


def _run_details(history: History) -> str:
    """One line: what was trained, how, on what, and how long it took."""
    parts = [describe_mode(history.get("arguments") or {})]
    units = {"parameters": "parameters", "train_samples": "samples"}
    parts += [f"{history[key]:,} {unit}" for key, unit in units.items() if history.get(key) is not None]
    if ranks := history.get("processes") or history.get("ranks"):
        parts.append("one process" if ranks == 1 else f"{ranks:,} ranks")
    if history.get("seconds") is not None:
        parts.append(f"{history['seconds']:,.1f} s")
    return "   ·   ".join(filter(None, [*parts, describe_clock(history)]))


def describe_mode(arguments: Any) -> str:
    """Mode, optimizer, learning rate and batch size, as far as the arguments contain them."""
    optimizer = arguments.get("optimizer") or {}
    name = "the model's optimizer" if optimizer.get("name") == MODEL_OPTIMIZER else optimizer.get("name")
    rate = f"lr {optimizer['lr']:.4g}" if optimizer.get("lr") is not None else ""
    mode = " ".join(filter(None, ("synchronous" if arguments.get("synchronous") else "", arguments.get("mode"))))
    batch = f"batch {arguments['batch']}" if arguments.get("batch") else ""
    return "   ·   ".join(filter(None, (mode, " ".join(filter(None, (name, rate))), batch)))


def draw_single_metric(panel: Axes, history: History, name: str, axis: XAxis) -> None:
    """Draw a loss or metric: training solid, its steps thin, validation dashed, the training set dotted."""
    train_curve, val_curve = train_val_curves(history, name, axis)
    train_set_curve = training_set_curve(history, name, axis)
    steps = step_curve(history, name, axis)
    draw_step_curve(panel, steps, COLORS[0], f"training, by step  {_format_last_value(steps)}")
    when = " at epoch's end" if len(train_set_curve.positions) == len(history["epochs"]) else ""
    training = "mean while training" if train_set_curve.finite_values else "training"
    draw_curve(panel, train_curve, COLORS[0], label=f"{training}  {_format_last_value(train_curve)}")
    draw_curve(panel, train_set_curve, COLORS[3], ":", f"training set{when}  {_format_last_value(train_set_curve)}")
    label = f"validation  {_format_last_value(val_curve)}"
    if (best := find_best_point(val_curve)) and best[1] != val_curve.finite_values[-1]:
        label += f"  (best {best[1]:#.4g})"
    draw_curve(panel, val_curve, COLORS[1], "--", label)
    if not any(line.finite_values for line in (train_curve, val_curve, train_set_curve, steps)):
        add_note(panel, "no finite value")
    choose_scale(panel, (train_curve, val_curve, train_set_curve, steps))
    add_title_and_legend(panel, wrap_label(metric_title(name)))


def draw_metrics(panel: Axes, history: History, names: Sequence[str], axis: XAxis) -> None:
    """Draw the metrics with these names in one panel.

    If some metrics exceed 1 and others do not, the larger ones have an axis of their own on the right.
    """
    if len(names) == 1:
        draw_single_metric(panel, history, names[0], axis)
        return
    curves = {name: (*train_val_curves(history, name, axis), training_set_curve(history, name, axis)) for name in names}
    large = [
        name for name, group in curves.items() if any(abs(value) > 1 for line in group for value in line.finite_values)
    ]
    right = panel.twinx() if 0 < len(large) < len(curves) else None
    for (name, group), color in zip(curves.items(), itertools.cycle(COLORS), strict=False):
        side = right if right and name in large else panel
        draw_step_curve(side, step_curve(history, name, axis), color)
        _draw_metric_curves(side, group, color)
    add_title_and_legend(panel, "Metrics", right)
    dotted = any(train_set_curve.finite_values for *_, train_set_curve in curves.values())
    add_explanation(panel, f"dashed: validation{', dotted: training set' if dotted else ''}")
    if right:
        right.grid(False)
        right.spines["right"].set_visible(True)
        right.set_ylabel(wrap_label(", ".join(large)))


def _draw_metric_curves(panel: Axes, curves: tuple[Curve, Curve, Curve], color: str) -> None:
    """Draw one of several metrics: training, validation and training set share one color and one legend entry."""
    train_curve, val_curve, train_set_curve = curves
    values = " / ".join(_format_last_value(line) for line in curves if line.finite_values)
    draw_curve(panel, train_curve, color, label=f"{wrap_label(train_curve.name)}  {values}")
    label = "_" + val_curve.name if train_curve.finite_values else f"{wrap_label(val_curve.name)}  {values}"
    draw_curve(panel, val_curve, color, "--", label=label)
    draw_curve(panel, train_set_curve, color, ":", label="_" + train_set_curve.name)


def draw_learning_rate(panel: Axes, history: History, axis: XAxis) -> None:
    """Draw the learning rate: by step if that is recorded, otherwise by epoch."""
    rate = rate_curve(history, axis)
    last = _format_last_value(finest_curve(history, "lr", axis), ".4g")
    draw_curve(panel, rate, COLORS[0], label=f"last  {last}")
    if rate.finite_values and is_wide(rate.finite_values):
        choose_scale(panel, [rate])
    else:
        start_at_zero(panel)
    add_title_and_legend(panel, "Learning rate")


def draw_staleness(panel: Axes, history: History, axis: XAxis) -> None:
    """Draw each epoch's mean staleness over a heat map of its distribution; darker means more updates."""
    from matplotlib.colors import LinearSegmentedColormap

    mean = epoch_curve(history, "mean", ["staleness", "mean"], axis)
    positions, shares = staleness_heat_map(history, axis)
    add_explanation(panel, "steps missed by an update")
    if len(shares) > 1:
        colors = LinearSegmentedColormap.from_list("shares", ["white", "#56B4E9", "#00507d"])
        rows = [row - 0.5 for row in range(len(shares) + 1)]
        panel.grid(False)
        panel.plot([], [], "s", color="#56B4E9", label="updates, the darker the more")
        panel.pcolormesh(_column_edges(positions), rows, shares, cmap=colors, vmin=0.0, vmax=1.0, rasterized=True)
    label = f"mean {mean_staleness(total_staleness_histogram(history['epochs'])):.3g}, largest {len(shares) - 1}"
    draw_curve(panel, mean, COLORS[1], label=label)
    panel.locator_params("y", nbins=10, integer=True, min_n_ticks=1, steps=(1, 2, 5, 10))
    panel.set_ylim(-0.5, max(1.5, len(shares) - 0.5))
    add_title_and_legend(panel, "Staleness")


def draw_speed(panel: Axes, history: History, axis: XAxis) -> None:
    """Draw the speed of all workers together, and of each one if there are not too many."""
    workers = worker_rates(history, axis)
    if 1 < len(workers) <= _MAX_WORKER_CURVES:
        for line in workers:
            label = "each worker" if line is workers[0] else None
            panel.plot(line.positions, line.values, color="0.72", lw=0.8, marker=marker_for(line), ms=2.5, label=label)
    total = epoch_curve(history, "all", ["samples_per_second"], axis)
    prefix = f"all {len(workers)} workers: " if len(workers) > 1 else ""
    draw_curve(panel, total, COLORS[2], label=f"{prefix}mean {overall_rate(history):,.0f}")
    panel.yaxis.set_major_formatter(lambda value, _: format_tick(value))
    start_at_zero(panel)
    add_title_and_legend(panel, "Samples per second")


def draw_votes(panel: Axes, votes: VoteShares) -> None:
    """Draw how the votes of each epoch were distributed over the levels, as bands from blue (the lowest) to red."""
    from matplotlib.colors import LinearSegmentedColormap
    from matplotlib.ticker import PercentFormatter

    colors = LinearSegmentedColormap.from_list("signed", [COLORS[0], "0.93", COLORS[1]])
    largest = max(map(abs, votes.levels)) or 1
    panel.stackplot(
        _column_edges(votes.positions),
        [[*row, row[-1]] for row in votes.shares],
        step="post",
        colors=[colors(0.5 + level / largest / 2) for level in votes.levels],
        labels=[f"{level:+d}" if level else "0" for level in votes.levels],
    )
    panel.margins(y=0)
    panel.grid(False)
    panel.yaxis.set_major_formatter(PercentFormatter(1.0))
    panel.set_title("Levels voted")
    handles, labels = panel.get_legend_handles_labels()
    step = -(-(len(labels) - 1) // (_MAX_LEGEND_ENTRIES - 1)) or 1
    panel.legend(
        handles[::step],
        labels[::step],
        loc="lower right",
        bbox_to_anchor=(1.0, 1.0),
        ncols=_MAX_LEGEND_ENTRIES,
        borderpad=0.2,
        handlelength=1.0,
        columnspacing=1.2,
    )


def _column_edges(positions: Sequence[float]) -> list[float]:
    """The edges of columns centred on these positions: halfway between neighbours."""
    middles = [(left + right) / 2 for left, right in itertools.pairwise(positions)]
    if not middles:
        return [positions[0] - 0.2, positions[0] + 0.2]
    return [2 * positions[0] - middles[0], *middles, 2 * positions[-1] - middles[-1]]


def _format_last_value(curve: Curve, spec: str = "#.4g") -> str:
    return format(curve.finite_values[-1], spec) if curve.finite_values else ""
