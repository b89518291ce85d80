"""Writes the results of a training: weights, history and exports, or just the history if it fails."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from logging import ERROR, INFO

from torch import nn

from nnlo.errors import DataError, describe_error
from nnlo.logs import LOG
from nnlo.manager.data_probe import read_first_batch
from nnlo.manager.data_setup import unsharded_copy
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator
from nnlo.training.history import PREEMPTED, History
from nnlo.training.io.atomic import WriteError, try_overwrite
from nnlo.training.io.export import ModelExporter, export_inputs
from nnlo.training.io.files import OutputFiles
from nnlo.training.job import Job
from nnlo.training.profiling.timeline import RankSpans, write_timeline


class ResultWriter:
    """Writes the files of a training that has ended with the weights in `model`."""

    def __init__(self, files: OutputFiles, model: nn.Module, exports: ModelExporter | None) -> None:
        self._files = files
        self._model = model
        self._exports = exports

    def write_weights(self) -> WriteError | None:
        """Write the weights; returns the error if that fails."""
        return try_overwrite(partial(self._files.write_selected_weights, self._model))

    def write_other_files(self, history: History, spans: Sequence[RankSpans], failed: bool) -> list[WriteError | None]:
        """Write all other files, even if one of them cannot be written; returns the errors."""
        files = self._files
        exports = self._exports
        writers: list[Callable[[], object]] = (
            [partial(_write_partial_history, files, history)] if failed else files.writers(history)
        )
        if exports and not failed:
            writers.append(lambda: files.mark_written(*exports.write(self._model)))
        if spans:
            writers.append(lambda: files.mark_written(write_timeline(files.timeline, spans)))
        return [try_overwrite(write) for write in writers]


def prepare_exports(files: OutputFiles | None, job: Job, context: RankContext) -> ModelExporter | None:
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
    exports = ModelExporter(files.exports, export_inputs(context.module, job.loss.step.name_inputs(batch.x), batch.y))
    exports.check(context.module)
    return exports


@contextmanager
def record_failure(files: OutputFiles | None, history: History, coordinator: Coordinator) -> Iterator[None]:
    """If anything is raised inside, Ctrl-C included, write the status "failed" and the history so far."""
    try:
        yield
    except BaseException as error:
        # An error outside this rank's coroutine closes it by a GeneratorExit whose context is that error.
        cause = (isinstance(error, GeneratorExit) and error.__context__) or error
        try:
            coordinator.checkpointer.write_status("failed", 1)
        finally:
            history.setdefault("seconds", coordinator.seconds())
            history.setdefault("stop_reason", None)
            history["outcome"] = f"failed: {describe_error(cause)}"
            if files is not None:
                _write_partial_history(files, history)
        raise


def _write_partial_history(files: OutputFiles, history: History) -> None:
    """Write the history and log where. If that fails, only log it: it is not what ended the training."""
    try:
        paths = files.write_failed_run(history)
    except Exception as error:
        LOG.error("the history of the training that failed is lost: %s", error)
    else:
        level, prefix = (INFO, "") if history["outcome"] == PREEMPTED else (ERROR, "the training failed: ")
        LOG.log(level, "%swrote %s", prefix, ", ".join(map(str, paths)))
