"""Makes the log of a script that creates an `MPIManager` name keywords instead of flags."""

from __future__ import annotations

import inspect
from contextlib import AbstractContextManager
from functools import partial

from nnlo.algos import MODES
from nnlo.logs import spell_messages
from nnlo.options import fields_of
from nnlo.training.algo import Algo
from nnlo.training.config.core import ModelArguments, OptimizerArguments, ScheduleArguments
from nnlo.training.config.keywords import Keywords, spell_flags
from nnlo.training.config.run_config import OPTION_NAMES, SECTIONS

#: What the script gives in place of the flags for the data.
_DATA_KEYWORDS = {"batch": "batch_size", "train_data": "train_list", "val_data": "val_list"}
#: The settings of the optimizer that have flags. `Algo` takes them among its further keywords.
OPTIMIZER_SETTINGS = ("lr", "momentum", "weight_decay")


def name_manager_keywords(manager_class: type) -> AbstractContextManager[None]:
    """A context in which the log names the keywords of `manager_class` and `Algo`."""
    return spell_messages(partial(_spell, manager_class))


def _spell(manager_class: type, message: str) -> str:
    return spell_flags(message, _list_keywords(manager_class)) if "--" in message else message


def _list_keywords(manager_class: type) -> Keywords:
    of_modes = {field.name: field for mode in MODES for field in fields_of(MODES[mode].options)}
    sections = (*SECTIONS.values(), ModelArguments, OptimizerArguments, ScheduleArguments)
    fields = of_modes | {field.name: field for section in sections for field in fields_of(section)}
    arguments = [*inspect.signature(manager_class).parameters, *inspect.signature(Algo).parameters]
    keywords = {OPTION_NAMES.get(name, name): name for name in (*arguments, *of_modes, *OPTIMIZER_SETTINGS)}
    keywords |= _DATA_KEYWORDS
    del keywords["elastic_force"]  # the keyword of that name is not divided by the number of workers, as the flag is
    return {name: (keyword, fields[name]) for name, keyword in keywords.items() if name in fields}
