"""Writes the results of a training: at its end or, if that failed, when it is run again.

What a failed training leaves behind: its history, and the report if one is wanted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from logging import ERROR, INFO

from torch import nn

from nnlo.errors import describe
from nnlo.logs import LOG
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.checkpointer import Checkpointer
from nnlo.roles.coordinator.validation import Snapshot
from nnlo.training.checkpoint.contents import Restored
from nnlo.training.checkpoint.store import Store
from nnlo.training.history import PREEMPTED, History
from nnlo.training.io.atomic import WriteError, joined, superseding
from nnlo.training.io.export import Exports
from nnlo.training.io.files import OutputFiles
from nnlo.training.profiling.timeline import RankSpans, write_timeline


@contextmanager
def accounted(files: OutputFiles | None, history: History, seconds: Callable[[], float]) -> Iterator[None]:
    """Write the history so far if anything is raised inside, Ctrl-C included, then re-raise it.

    `seconds` is the training clock. If the error was raised outside this rank's coroutine, the coroutine is closed by a
    GeneratorExit whose context is that error.
    """
    try:
        yield
    except BaseException as error:
        cause = (isinstance(error, GeneratorExit) and error.__context__) or error
        history.setdefault("seconds", seconds())
        history.setdefault("stop_reason", None)
        history["outcome"] = f"failed: {describe(cause)}"
        write_account(files, history)
        raise


@contextmanager
def told_of(checkpoints: Checkpointer) -> Iterator[None]:
    """If anything is raised inside, set the status in the checkpoint folder to "failed" as well."""
    try:
        yield
    except BaseException:
        checkpoints.write_status("failed", 1)
        raise


def write_account(files: OutputFiles | None, history: History) -> None:
    """Write the history and log where. If that fails, only log it: it is not what ended the training."""
    if files is None:
        return
    try:
        written = files.write_account(history)
    except Exception as error:
        LOG.error("the history of the training that failed is lost: %s", error)
    else:
        level, what = (INFO, "") if history["outcome"] == PREEMPTED else (ERROR, "the training failed: ")
        LOG.log(level, "%swrote %s", what, ", ".join(map(str, written)))


class Results:
    """The files of a training that has ended with the weights in `model`."""

    def __init__(self, files: OutputFiles, model: nn.Module, exports: Exports | None) -> None:
        self._files, self._model, self._exports = files, model, exports

    def keep_weights(self) -> WriteError | None:
        """Write the weights; returns the error if that fails."""
        return superseding(partial(self._files.keep, self._model))

    def write(self, history: History, spans: Sequence[RankSpans], failed: bool) -> list[WriteError | None]:
        """Write all other files, even if one of them cannot be written; returns the errors."""
        files, exports = self._files, self._exports
        parts: list[Callable[[], object]] = (
            [partial(write_account, files, history)] if failed else files.writers(history)
        )
        if exports and not failed:
            parts.append(lambda: files.wrote(*exports.write(self._model)))
        if spans:
            parts.append(lambda: files.wrote(write_timeline(files.timeline, spans)))
        return [superseding(part) for part in parts]


def written_late(
    restored: Restored, setup: RankContext, files: OutputFiles, prepare: Callable[[], Exports | None]
) -> bool:
    """Write the results of a training that ended without them, from its last checkpoint; returns whether it had.

    prepare: returns the exports to write. Raises Unwritten if the files cannot be written now either.
    """
    store = Store(restored.saved.folder.parent)
    if store.told("state") in ("done", "stopped") or not restored.saved.about["over"]:
        return False
    centre = restored.master.get("stepper", restored.master)
    Snapshot(setup.module, setup.layout).load_state_dict(
        {name: centre[name] for name in ("vector", "buffers", "counters")}
    )
    results, stopped = Results(files, setup.module, prepare()), restored.record["stopping"]
    state = "stopped" if stopped else "done"
    about = {"seconds": restored.master["seconds"], "outcome": state, "stop_reason": restored.record["stop"]}
    if unwritten := joined([results.keep_weights(), *results.write({**restored.history, **about}, [], failed=False)]):
        raise unwritten
    store.status(state=state, checkpoint=restored.saved.folder.name, exit_code=0)
    return True
