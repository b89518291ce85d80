"""The plot of one training: loss, metrics, learning rate, staleness, speed and votes, below a heading."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from nnlo.optim.spec import MODEL_OPTIMIZER
from nnlo.reporting.plots.marks import raise_titles, set_up_x_axis
from nnlo.reporting.plots.panels import (
    draw_learning_rate,
    draw_metrics,
    draw_single_metric,
    draw_speed,
    draw_staleness,
    draw_votes,
)
from nnlo.reporting.plots.series import (
    History,
    choose_x_axis,
    distinct_metric_names,
    has_changing_rate,
    has_stale_updates,
    metric_names,
    step_curve,
    train_val_curves,
    vote_shares,
)
from nnlo.reporting.plots.style import add_heading, has_matplotlib, open_figure, set_height
from nnlo.reporting.traits import describe_clock

if TYPE_CHECKING:
    pass

#: The size of a figure with two rows, and the height of an additional row, without their legends.
_INCHES = (9.2, 6.2)
_ROW_INCHES = 2.6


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
    has_votes = bool(vote_shares(history, axis).levels)
    names = [each for each in metric_names(history) if each == metric] if metric else distinct_metric_names(history)
    # A letter for each panel: Loss, Metrics, Rate, Delay (staleness), Speed and Votes. A doubled letter fills its row.
    first_row = "LM" if names else "LR"
    has_lower_rate = bool(names) and has_changing_rate(history)
    if has_stale_updates(history):
        rows = [first_row, "DS", "RR"] if has_lower_rate else [first_row, "DS"]
    else:
        rows = [first_row, "RS" if has_lower_rate else "SS"]
    if has_votes:
        rows.append("VV")
    with open_figure(path, (_INCHES[0], _INCHES[1] + (len(rows) - 2) * _ROW_INCHES)) as figure:
        panels = figure.subplot_mosaic(";".join(rows), sharex=True)
        draw_single_metric(panels["L"], history, "loss", axis)
        if names:
            draw_metrics(panels["M"], history, names, axis)
        if "D" in panels:
            draw_staleness(panels["D"], history, axis)
        draw_speed(panels["S"], history, axis)
        if "R" in panels:
            draw_learning_rate(panels["R"], history, axis)
        if has_votes:
            draw_votes(panels["V"], history, axis)
        labelled = rows if rows[1] == "SS" else rows[1:]  # a wide panel has other ticks than those above it
        lowest = [panels[name] for name in "".join(labelled)]
        losses = [*train_val_curves(history, "loss", axis), step_curve(history, "loss", axis)]
        set_up_x_axis(list(panels.values()), lowest, losses, axis)
        for panel in panels.values():
            panel.tick_params(labelbottom=panel in lowest)
        legend_inches = sum(raise_titles([panels[letter] for letter in row]) for row in rows)
        set_height(figure, figure.get_figheight() + legend_inches)
        add_heading(figure, name or _run_title(history), _run_details(history))
    return True


def _run_title(history: History) -> str:
    """Model and trial, and the outcome if it is not "done"."""
    outcome = str(history.get("outcome") or "done")
    model = history.get("model_class") or history.get("model")
    parts = [str(part) for part in (model, history.get("trial")) if part]
    if outcome != "done":
        return "  ".join([*parts, f"({outcome})"])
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
