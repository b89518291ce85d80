"""Rewrites the flags in a message as the keywords that a Python program gives."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from functools import partial

from nnlo.errors import NnloError
from nnlo.logs import LOG
from nnlo.model.losses import LOSSES
from nnlo.model.metrics import METRICS
from nnlo.resolve.fit import DRIVER_OPTIONS
from nnlo.resolve.option_set import OptionSet

#: A flag that is no part of a path, of a quotation or of a command, and the word after it.
_FLAG = re.compile(r"(?<![^\s(])(?<!Driver )--([a-z][a-z0-9-]*)(?: (-?\w+(?:[.-]\w+)*))?")
#: A flag that is followed by its keyword, for messages that reach the screen in either form.
_BOTH_FORMS = re.compile(r"--[a-z-]+ \((\w+=(?:True|False))\)")
_NUMBER = re.compile(r"-?\d+(\.\d+)?(e-?\d+)?")
#: Known values of the options that take others too, and so declare no choices.
_OPEN_CHOICES: dict[str, Container[str]] = {
    "loss": LOSSES,
    "metrics": METRICS,
    "batch": ("all",),
    "device": ("cpu",),
    "restore": ("auto",),
}


def spell_as_keywords(message: str, option_set: OptionSet) -> str:
    """The message with "mode='easgd'" for "--mode easgd", and so on; flags that are no keywords stay."""
    return _FLAG.sub(partial(_spell_flag, option_set), _BOTH_FORMS.sub(r"\1", message))


def _spell_flag(option_set: OptionSet, match: re.Match[str]) -> str:
    name = match[1].replace("-", "_")
    word = match[2]
    rest = f" {word}" if word else ""
    if name.startswith("no_") and option_set.field(name.removeprefix("no_")):
        return f"{name.removeprefix('no_')}=False{rest}"
    field = option_set.field(name)
    if field is None or name in DRIVER_OPTIONS:
        return match[0]
    choices = field.metadata["choices"]
    values = list(choices()) if choices else ()
    if word and _NUMBER.fullmatch(word):
        return f"{name}={word}"
    if word and (word in values or word in _OPEN_CHOICES.get(name, ())):
        return f"{name}={word!r}"
    return f"`{name}`{rest}"


@contextmanager
def name_keywords(list_options: Callable[[], OptionSet]) -> Iterator[None]:
    """A context or a decorator whose errors and warnings name keywords in place of the flags of these options."""

    def rewrite(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            record.msg = spell_as_keywords(record.getMessage(), list_options())
            record.args = ()
        return True

    LOG.filters.insert(0, rewrite)  # before the warning is collected for the history
    try:
        with name_keywords_in_errors(list_options):
            yield
    finally:
        LOG.removeFilter(rewrite)


@contextmanager
def name_keywords_in_errors(list_options: Callable[[], OptionSet]) -> Iterator[None]:
    """As `name_keywords`, for errors alone."""
    try:
        yield
    except NnloError as error:
        options = list_options()
        error.args = tuple(spell_as_keywords(part, options) if isinstance(part, str) else part for part in error.args)
        raise
