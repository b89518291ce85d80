"""Renders the report of a run from its history."""

from __future__ import annotations

from pathlib import Path

from jinja2 import Environment, PackageLoader, StrictUndefined

from nnlo.reporting.plots.series import History
from nnlo.reporting.report import charts, configuration, content, tables
from nnlo.storage.io.atomic import atomic_write


def write_report(path: Path, history: History) -> None:
    """Write the page to `path`. Raises DataError if it cannot be written."""
    with atomic_write(path) as temporary:
        temporary.write_text(render_page(history), encoding="utf-8", errors="backslashreplace")


def render_page(history: History) -> str:
    """The report as self-contained HTML; all text from the history is escaped."""
    loader = PackageLoader("nnlo.reporting", "report")
    environment = Environment(
        loader=loader, autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    changed_options, default_options = configuration.option_lists(history)
    variables = {
        "head": content.headline(history),
        "tiles": content.summary_tiles(history),
        "warnings": history.get("warnings") or (),
        "learning": charts.learning_charts(history),
        "staleness": charts.staleness_charts(history),
        "speed": charts.speed_chart(history),
        "load": charts.load_charts(history),
        "workers": tables.worker_table(history),
        "shares": tables.worker_metrics_table(history),
        "traffic": tables.traffic_table(history),
        "epochs": tables.epoch_table(history),
        "changed_options": changed_options,
        "default_options": default_options,
        "environment": configuration.environment_list(history),
        "seeds": configuration.seed_list(history),
        "bar": tables.BAR_CELL,
    }
    return environment.get_template("report.html").render(variables)
