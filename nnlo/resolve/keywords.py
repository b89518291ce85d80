"""Makes the messages of `fit`, `search` and custom loops name their keywords instead of flags."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from nnlo.errors import NnloError
from nnlo.logs import spell_messages
from nnlo.resolve.fit import DRIVER_OPTIONS
from nnlo.resolve.option_set import OptionSet
from nnlo.training.config.keywords import spell_flags


def spell_as_keywords(message: str, option_set: OptionSet) -> str:
    """The message with "mode='easgd'" for "--mode easgd", and so on; flags that are no keywords stay."""
    fields = option_set.fields()
    return spell_flags(message, {name: (name, field) for name, field in fields.items() if name not in DRIVER_OPTIONS})


@contextmanager
def name_keywords(list_options: Callable[[], OptionSet]) -> Iterator[None]:
    """A context or a decorator whose errors and log name keywords in place of the flags of these options."""

    def spell(message: str) -> str:
        return spell_as_keywords(message, list_options()) if "--" in message else message

    with spell_messages(spell), name_keywords_in_errors(list_options):
        yield


@contextmanager
def name_keywords_in_errors(list_options: Callable[[], OptionSet]) -> Iterator[None]:
    """As `name_keywords`, for errors alone."""
    try:
        yield
    except NnloError as error:
        options = list_options()
        error.args = tuple(spell_as_keywords(part, options) if isinstance(part, str) else part for part in error.args)
        raise
