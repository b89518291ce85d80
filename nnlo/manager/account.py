"""What a failed training leaves behind: its history, and the report if one is wanted."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from logging import ERROR, INFO

from nnlo.errors import describe
from nnlo.logs import LOG
from nnlo.roles.coordinator.checkpointer import Checkpointer
from nnlo.training.history import PREEMPTED, History
from nnlo.training.io.files import OutputFiles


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
        checkpoints.tell("failed", 1)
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
