"""Writes the results of a training: weights, history and exports, or just the history if it fails."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torch import nn

from nnlo.errors import DataError, describe_error
from nnlo.logs import LOG, RunWarnings
from nnlo.manager.data_probe import read_first_batch
from nnlo.manager.data_setup.readers import unsharded_copy
from nnlo.manager.export.exporter import make_exporter
from nnlo.manager.guard import JobGuard
from nnlo.model.step.modes import eval_without_grad
from nnlo.reporting.files import OutputFiles
from nnlo.reporting.plots.style import add_heading, open_figure, try_drawing
from nnlo.reporting.profiling.timeline import RankSpans, write_timeline
from nnlo.reporting.traits import has_master, has_server
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.status import describe_ending
from nnlo.storage.io.atomic import WriteError, try_overwrite
from nnlo.storage.io.export import ModelExporter
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.placement import on_host
from nnlo.text.redaction import redact_message
from nnlo.training.history import PREEMPTED, History
from nnlo.training.plan.job_plan import JobPlan

_SAMPLES_INCHES = (9.2, 5.0)


@dataclass(eq=False)
class ResultWriter:
    """Writes the files of a training that has ended with the weights in `model`."""

    files: OutputFiles
    job: JobPlan
    context: RankContext
    model: nn.Module
    exports: ModelExporter | None

    def write_weights(self) -> WriteError | None:
        """Write the weights; returns the error if that fails."""
        return try_overwrite(partial(self.files.write_selected_weights, self.model))

    def write_other_files(self, history: History, spans: Sequence[RankSpans], failed: bool) -> list[WriteError | None]:
        """Write all other files, even if one of them cannot be written; returns the errors."""
        files = self.files
        writers: list[Callable[[], object]]
        if failed:
            writers = [partial(_write_partial_history, files, history)]
        else:
            writers = files.writers(history)
            if exports := self.exports:
                writers.append(lambda: files.mark_written(*exports.write(self.model)))
            if files.selection.samples:
                writers.append(self._write_samples)
        if spans:
            timeline = partial(write_timeline, files.timeline, spans, has_server(history), has_master(history))
            writers.append(lambda: files.mark_written(timeline()))
        return [try_overwrite(write) for write in writers]

    def _write_samples(self) -> None:
        if try_drawing(self.files.samples, partial(_draw_samples, self.job, self.context, self.model)):
            self.files.mark_written(self.files.samples)


def record_late_warnings(files: OutputFiles | None, history: History, warnings: RunWarnings) -> None:
    """Add the warnings that came after the history was written to it, and to its files; a failure is only logged."""
    if warnings.redacted() == history.get("warnings", []):
        return
    history.update(warnings.recorded())
    if files is None:
        return
    try:
        files.write_history(history)
        if files.selection.report:
            files.write_report(history)
    except DataError as error:
        LOG.error("%s", error)


def _draw_samples(job: JobPlan, context: RankContext, model: nn.Module, path: Path) -> bool:
    """Write the picture that the builder draws of the trained model; False if there are no validation data."""
    if context.val_data is None or job.builder.draw_samples is None:
        return False
    model = on_host(model)
    loader = context.val_data.make_loader(context.layout.input_dtype)
    batches = (batch.x if batch.y is None else (batch.x, batch.y) for batch in loader.iter_batches(0))
    with open_figure(path, _SAMPLES_INCHES) as figure:
        with eval_without_grad(model), isolated_rng(job.seed), redirect_default_device("cpu"):
            job.builder.draw_samples(model, batches, figure)
        add_heading(figure, job.builder.name, "the trained model, and the validation data")
    return True


def prepare_exports(files: OutputFiles | None, job: JobPlan, context: RankContext) -> ModelExporter | None:
    """Try each export format once, on rank 0; returns None if there are none.

    Raises:
        OptionsError: If the model cannot be exported in one of the formats.
        DataError: If a user's generator yields no sample to trace it with.
    """
    if not files or not files.exports:
        return None
    sample = context.train_data.sample or read_first_batch(unsharded_copy(job))  # only workers have run a generator
    if sample is None:
        raise DataError(f"generate_data() of {type(job.data).__name__} yields no sample to export the model with")
    batch = sample.to_batch(context.layout.input_dtype)
    exports = make_exporter(files.exports, job, context.module, batch)
    exports.check(context.module)
    return exports


@contextmanager
def record_failure(
    files: OutputFiles | None, history: History, coordinator: Coordinator, guard: JobGuard, warnings: RunWarnings
) -> Iterator[None]:
    """If anything is raised inside, Ctrl-C included, write the status "failed" and the history so far."""
    try:
        yield
    except BaseException as error:
        # An error outside this rank's coroutine closes it by a GeneratorExit whose context is that error.
        cause = (isinstance(error, GeneratorExit) and error.__context__) or error
        try:
            guard.report(**describe_ending(cause))
        finally:
            history.setdefault("seconds", coordinator.seconds())
            history.setdefault("stop_reason", None)
            history.update(warnings.recorded())
            history["outcome"] = redact_message(f"failed: {describe_error(cause)}")
            if files is not None and guard.is_writer():
                _write_partial_history(files, history)
        raise


def _write_partial_history(files: OutputFiles, history: History) -> None:
    """Write the history of a failed training. If that fails too, only log it, so that the first error is raised."""
    try:
        paths = files.write_failed_run(history)
    except Exception as error:
        LOG.error("the history of the training that failed is lost: %s", error)
    else:
        names = ", ".join(map(str, paths))
        if history["outcome"] == PREEMPTED:
            LOG.info("wrote %s", names)
        else:
            LOG.error("the training failed: wrote %s", names)
