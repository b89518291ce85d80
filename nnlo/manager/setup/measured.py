"""Records in the history which loss and metrics the run uses, which is known only after the set-up."""

from __future__ import annotations

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.training.history import History
from nnlo.training.metric_monitor import MeasuredNames, known_mode
from nnlo.training.plan.job_plan import JobPlan


def record_measured(history: History, job: JobPlan, module: nn.Module) -> None:
    """Write into `history` the metrics that the run really measures, with their modes; drop an unused default loss."""
    arguments = history["arguments"]
    step = job.loss.step
    if job.kind.own_loss or step.training or step.label_name or adapter_of(module).computes_loss(job):
        arguments["loss"] = None
    arguments["metrics"] = [metric.name for metric in job.metrics]
    measured = MeasuredNames(job.metrics, True, step)
    if names := [*step.list_measured(validates=False), *step.list_measured(validates=True)]:
        modes = {name: known_mode(name, measured) for name in names}
        arguments["metric_modes"] = arguments.get("metric_modes", {}) | modes
    if step.tracker and step.tracker.aliases:
        history["metric_aliases"] = list(step.tracker.aliases)
    if (name := adapter_of(module).display_name(job.builder.name)) != job.builder.name:
        history["model_class"] = name
