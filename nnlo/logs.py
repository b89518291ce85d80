"""Log lines with time, role and rank, on stderr and, if one is given, in a log file.

       1.234 s  rank 0  mnist: 12,810 parameters, ...

Seconds count from the call of `configure_logging`. Rank 0 is "master 0" while it is a parameter server, and the
first rank of a search's block is named in the same way.
The file gets the lines of all ranks, stderr those of rank 0 and only warnings
and errors of the others. The `extra` of a log call may say that the line belongs to the worker on a rank,
{"worker": 3}, and may keep the line off the screen: `DETAIL`, `OFF_SCREEN`. Ranks are those of the launcher.

In a script that has configured no logging, Python prints the warnings and errors, as "nnlo: warning: ...".
"""

from __future__ import annotations

import logging
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from tqdm import tqdm

from nnlo.errors import OptionsError
from nnlo.text.redaction import redact_message

LOG = logging.getLogger("nnlo")
#: The start of every line in a log file.
LINE = re.compile(rb" *\d+\.\d{3} s  (rank|master|worker) \d+  ")

DETAIL: dict[str, Any] = {"screen": logging.DEBUG}
"""For the log file; the screen shows the line only at level debug."""
OFF_SCREEN: dict[str, Any] = {"screen": logging.NOTSET}
"""For the log file only: the screen shows the same in another form."""
EACH_TIME: dict[str, Any] = {"is_event": True}
"""For a warning that a search prints at once and each time, since it reports an event, such as a failure or a wait."""
#: The seconds after which a step of the set-up is announced.
PATIENCE_SECONDS = 3.0
#: Warnings that differ only in numbers are of one kind. Digits within a name or a path are no number.
_NUMBER = re.compile(r"(?<![\w./])[-+]?(\b(nan|inf)\b|\d+([.,]\d+)*(e[-+]?\d+)?)")
#: The most warnings that a run keeps: some name a step or a file, and may come without end.
MAX_WARNINGS = 100
#: The texts that `warn_once` has logged.
WARNED_ONCE: set[str] = set()
_collectors: list[RunWarnings] = []
_searches: list[SearchWarnings] = []
_spellers: list[Callable[[str], str]] = []
#: The open contexts of `keep_logging`.
_calls: list[ExitStack] = []
#: The logger's `level` and `propagate` as the script has set them, while the logger has handlers of nnlo.
_script_settings = logging.NOTSET, True


class RunWarnings:
    """The distinct warnings of a run, in order.

    As a context, it collects those that this process logs, except while a context that was entered later is open.
    """

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self.texts = list(texts)

    def __enter__(self) -> RunWarnings:
        _collectors.append(self)
        warn_once.cache_clear()
        return self

    def __exit__(self, *error: object) -> None:
        _collectors.remove(self)
        warn_once.cache_clear()

    def extend(self, texts: Iterable[str]) -> None:
        for text in texts:
            if len(self.texts) < MAX_WARNINGS and text not in self.texts:
                self.texts.append(text)

    def prepend(self, texts: Iterable[str]) -> None:
        self.texts = list(dict.fromkeys([*texts, *self.texts]))[:MAX_WARNINGS]

    def redacted(self) -> list[str]:
        return list(dict.fromkeys(map(redact_message, self.texts)))

    def recorded(self) -> dict[str, list[str]]:
        """The entry for a history or a checkpoint; empty if there are no warnings."""
        return {"warnings": self.redacted()} if self.texts else {}


class SearchWarnings:
    """A context in which this process logs each kind of warning once, however many trials give it.

    If it `relays`, it holds the warnings back, for the rank that logs those of all blocks. Any that have not been
    taken when the context ends are logged here.
    """

    def __init__(self, relays: bool = False) -> None:
        self._relays = relays
        self._kinds: set[str] = set()
        self._held: list[str] = []

    def __enter__(self) -> SearchWarnings:
        _searches.append(self)
        return self

    def __exit__(self, *error: object) -> None:
        _searches.remove(self)
        for text in self.take():
            LOG.warning("%s", text)

    def admit(self, text: str) -> bool:
        """Note a warning, and return whether to log it now."""
        kind = _NUMBER.sub("", text)
        if kind in self._kinds:
            return False
        self._kinds.add(kind)
        if self._relays:
            self._held.append(text)
        return not self._relays

    def take(self) -> list[str]:
        """Remove the warnings that are held back, and return them. Other threads may add some meanwhile."""
        texts = self._held.copy()
        del self._held[: len(texts)]
        return texts


@contextmanager
def spell_messages(spell: Callable[[str], str]) -> Iterator[None]:
    """Within the body, warnings and announcements pass through `spell`, which names options as the user gives them."""
    _spellers.append(spell)
    try:
        yield
    finally:
        _spellers.remove(spell)


def _spell_warning(record: logging.LogRecord) -> bool:
    if _spellers and record.levelno >= logging.WARNING:
        record.msg = _spellers[-1](record.getMessage())
        record.args = ()
    return True


def _collect_warning(record: logging.LogRecord) -> bool:
    if _collectors and record.levelno == logging.WARNING:
        _collectors[-1].extend([record.getMessage()])
    return not hasattr(record, "is_unlogged")


def _skip_repeated(record: logging.LogRecord) -> bool:
    if not _searches or record.levelno != logging.WARNING or hasattr(record, "is_event"):
        return True
    return _searches[-1].admit(record.getMessage())


def _prefix_unhandled(record: logging.LogRecord) -> bool:
    """Name nnlo and the level in a record that has no handler, since Python then prints the bare message."""
    if not LOG.hasHandlers():
        record.msg = f"nnlo: {record.levelname.lower()}: {record.msg}"
    return True


LOG.addFilter(_spell_warning)  # before the warning is collected for the history
LOG.addFilter(_collect_warning)
LOG.addFilter(_skip_repeated)
LOG.addFilter(_prefix_unhandled)


@contextmanager
def keep_logging() -> Iterator[ExitStack]:
    """A context or a decorator for a call of nnlo: what `configure_logging` sets within it ends with it.

    A log that has to last longer, as that of a custom loop does, is taken from the yielded stack with `pop_all`.
    """
    with ExitStack() as call:
        _calls.append(call)
        try:
            yield call
        finally:
            _calls.remove(call)


def configure_logging(level: str, file: Path | None, rank: int) -> None:
    """Log from `level` up, to stderr and to `file`; on stderr, ranks other than 0 show only warnings and errors.

    Within `keep_logging`, this holds for that call, and the files of enclosing calls go on. Otherwise it holds for the
    process, in place of any earlier log. The script's own handlers stay on the logger.

    Raises OptionsError if the file cannot be written or is not a log of nnlo.
    """
    level_number = logging.getLevelName(level.upper())
    screen = _ScreenHandler()
    screen.addFilter(lambda record: _is_on_screen(record, level_number, rank))
    handlers: list[_OwnHandler] = [screen]
    if file is not None:
        if file.is_file():
            with file.open("rb") as earlier:
                first_line = earlier.readline(200)
            if first_line and not LINE.match(first_line):
                raise OptionsError(f"--log-file {file} exists and is not a log of nnlo: name another file")
        try:
            handlers.append(_AppendingHandler(file))
        except OSError as error:
            raise OptionsError(f"--log-file {file}: {error.strerror}: name a file that can be written") from None
    formatter = _LineFormatter(rank)
    for handler in handlers:
        handler.setFormatter(formatter)
        handler.setLevel(level_number)
    if _calls:
        _calls[-1].callback(_replace_handlers, handlers, [])
    _replace_handlers([] if _calls else _list_own_handlers(), handlers)


def _list_own_handlers() -> list[_OwnHandler]:
    return [handler for handler in LOG.handlers if isinstance(handler, _OwnHandler)]


def _replace_handlers(old: Sequence[_OwnHandler], new: Sequence[_OwnHandler]) -> None:
    """Exchange handlers of nnlo, and fit the logger to those that it then has.

    Logs may end in any order, since a custom loop is no `with` block. After the last, the script's settings are back.
    """
    global _script_settings
    earlier = _list_own_handlers()
    if not earlier:
        _script_settings = LOG.level, LOG.propagate
    elif LOG.level != _choose_level(earlier):  # the script has set a level meanwhile
        _script_settings = LOG.level, _script_settings[1]
    # A new list, since another thread may be logging.
    LOG.handlers = [handler for handler in (*LOG.handlers, *new) if handler not in old]
    for handler in old:
        handler.close()
    if own := _list_own_handlers():
        LOG.setLevel(_choose_level(own))
        LOG.propagate = False  # or a root handler would print each line again
    else:
        level, LOG.propagate = _script_settings
        LOG.setLevel(level)


def _choose_level(handlers: Iterable[logging.Handler]) -> int:
    return min(logging.WARNING, *(handler.level for handler in handlers))  # a run keeps its warnings at any level


@cache
def warn_once(text: str) -> None:
    """Log a warning once in this process, however many trainings it runs; each of them keeps it in its history."""
    if text in WARNED_ONCE:
        LOG.log(logging.WARNING, "%s", text, extra={"is_unlogged": True})  # the filters spell it, keep it and drop it
    else:
        WARNED_ONCE.add(text)
        LOG.warning("%s", text)


def log_as_master() -> AbstractContextManager[None]:
    """Within the body, the log calls rank 0 the master."""
    return _mark_records("coordinator_role", "master")


def log_as_coordinator() -> AbstractContextManager[None]:
    """Within the body, this rank coordinates trainings as rank 0 otherwise does, so the log calls it no worker."""
    return _mark_records("has_coordinator", True)


@contextmanager
def _mark_records(name: str, value: object) -> Iterator[None]:
    def mark(record: logging.LogRecord) -> bool:
        setattr(record, name, value)
        return True

    LOG.addFilter(mark)
    try:
        yield
    finally:
        LOG.removeFilter(mark)


def log_fatal_error(text: str) -> None:
    """Write the error that ends the job to the log file; it is printed to the screen separately."""
    if LOG.handlers:
        LOG.error("%s", text, extra=OFF_SCREEN)


def log_off_screen(text: str) -> None:
    """Log what the screen shows in another form. The script's own handlers get it unless they write to the screen."""
    handlers = [*LOG.handlers, *logging.getLogger().handlers]
    streams = [handler for handler in handlers if isinstance(handler, logging.StreamHandler)]
    screens = [handler for handler in streams if handler.stream in (sys.stdout, sys.stderr)]

    def is_other_line(record: logging.LogRecord) -> bool:
        return record.name != LOG.name or record.getMessage() != text

    with ExitStack() as filters:
        for handler in screens:
            handler.addFilter(is_other_line)
            filters.callback(handler.removeFilter, is_other_line)
        LOG.info("%s", text, extra=OFF_SCREEN)


def announce(text: str, verbose: bool) -> None:
    """Tell the user something: in the log, or else with `verbose` on stderr, since a script's log has only warnings."""
    if _spellers:
        text = _spellers[-1](text)
    if LOG.isEnabledFor(logging.INFO):
        LOG.info("%s", text)
    elif verbose:
        print(f"nnlo: {text}", file=sys.stderr, flush=True)


@contextmanager
def announce_if_slow(activity: str, rank: int, verbose: bool = False) -> Iterator[None]:
    """On rank 0, say what the body does if it takes a few seconds: in the log, or else with `verbose` on stderr."""
    if rank or not (verbose or LOG.isEnabledFor(logging.INFO)):
        yield
        return

    timer = threading.Timer(PATIENCE_SECONDS, announce, (f"{activity} ...", verbose))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _is_on_screen(record: logging.LogRecord, level: int, rank: int) -> bool:
    """Whether the process of rank `rank` shows this record on its screen."""
    screen_level: int = getattr(record, "screen", record.levelno)
    is_from_coordinator = rank == 0 and not hasattr(record, "worker")  # rank 0 may run workers too
    return screen_level >= (level if is_from_coordinator else max(level, logging.WARNING))


class _LineFormatter(logging.Formatter):
    """Formats the log lines of the process of one rank; its clock starts now."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        self._rank = rank
        self._start = time.time()

    def format(self, record: logging.LogRecord) -> str:
        role = "worker"
        if (self._rank == 0 or hasattr(record, "has_coordinator")) and not hasattr(record, "worker"):
            role = getattr(record, "coordinator_role", "rank")
        rank = getattr(record, "worker", self._rank)
        level = f"{record.levelname.lower()}: " if record.levelno >= logging.WARNING else ""
        seconds = max(0.0, record.created - self._start)
        message = redact_message(super().format(record))
        return f"{seconds:8.3f} s  {role} {rank}  {level}{message}"


class _OwnHandler(logging.Handler):
    """A handler that `configure_logging` has added. Of nested calls that log to one place, only the innermost writes.

    Its `destination` tells that place from others.
    """

    destination: object

    def filter(self, record: logging.LogRecord) -> bool:
        rivals = [handler for handler in _list_own_handlers() if handler.destination == self.destination]
        return rivals[-1:] == [self] and bool(super().filter(record))


class _ScreenHandler(_OwnHandler, logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to stderr; a progress bar is cleared for the line and redrawn below it."""

    destination = "screen"

    def emit(self, record: logging.LogRecord) -> None:
        with tqdm.external_write_mode(self.stream, nolock=True):
            super().emit(record)


class _AppendingHandler(_OwnHandler):
    """Appends each line with a single write, so that lines of several processes on a host do not interleave.

    The first line that cannot be written is followed by a warning on the screen.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.destination = os.path.realpath(path)
        self._path = path
        self._file = -1
        self._failed = False
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o666)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            os.write(self._file, f"{self.format(record)}\n".encode(errors="backslashreplace"))
        except OSError as error:
            if not self._failed:
                self._failed = True
                LOG.warning("--log-file %s: cannot write (%s): lines are missing there", self._path, error.strerror)

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
        super().close()
