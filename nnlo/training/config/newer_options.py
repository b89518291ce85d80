"""Leaves a custom mode the options whose names a later release of nnlo has taken."""

from collections.abc import Mapping
from typing import Any

from nnlo.algos import MODES
from nnlo.combinations import Facts, describe_option
from nnlo.options import Options, fields_of
from nnlo.released.option_names import NEWER_OPTIONS


def without_names_of_mode(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options without those newer ones that their mode declares too, and therefore gets alone."""
    mode = options.get("mode")
    if not isinstance(mode, str) or mode not in MODES:
        return dict(options)
    taken = {field.name for field in fields_of(MODES[mode].options)}.intersection(NEWER_OPTIONS)
    return {name: value for name, value in options.items() if name not in taken}


def describe_mode_options(options: Options) -> Facts:
    """The facts of a mode's options, without those that the rules would take for nnlo's options of the same names."""
    facts = dict(options.facts())
    for field in fields_of(type(options)):
        if field.name in NEWER_OPTIONS:
            for term in describe_option(field.name, getattr(options, field.name), None):
                facts.pop(term, None)
    return facts


class SectionWithNewerOptions(Options):
    """Base class of the sections that declare one of `NEWER_OPTIONS`."""

    _yields_to_modes = True

    @classmethod
    def _select_own_values(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        return super()._select_own_values(without_names_of_mode(values))
