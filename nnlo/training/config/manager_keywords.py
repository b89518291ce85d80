"""Words the messages for a script that creates an `MPIManager`.

The log names keywords instead of flags, and a script that gives a keyword of `fit` is told what to write instead.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from typing import ParamSpec

from nnlo.algos import MODES
from nnlo.data.h5 import H5Data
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
P = ParamSpec("P")

_BATCH = "give batch_size to your Data, as in H5Data(batch_size=50)"
_SAMPLE_WEIGHTS = "give sample_weights_name to H5Data, or set has_sample_weights in your own Data"
#: The keywords of `fit` that neither `Algo` nor `H5Data` simply takes under the same name.
_ADVICE = {
    **{option: f"give {keyword}" for keyword, option in OPTION_NAMES.items()},
    "exp_name": "give trial_name",
    "model": "give model_builder, a ModelBuilder that builds the model",
    "weights": "give weights to ModelPytorch, or load them in your build_model",
    "train_data": "give files as train_list, and other data as data",
    "batch": _BATCH,
    "batch_size": _BATCH,
    "cache_data": "give cache to your Data",
    "copy_command": "give copy_command to your Data",
    "preload_data": "give preloading to H5Data",
    "val_features_name": "give val_data=H5Data(..., features_name=...)",
    "val_labels_name": "give val_data=H5Data(..., labels_name=...)",
    "val_sample_weights_name": "give val_data=H5Data(..., sample_weights_name=...)",
    "sample_weight": _SAMPLE_WEIGHTS,
    "sample_weights": _SAMPLE_WEIGHTS,
    "export_inputs": "set export_inputs in your ModelBuilder",
    "unique_datasets": "give data_split='even'",
    "digits": "give classes, such as '0-4' for 5 digits, and data_split='label'",
    "class_weight": "give class_weights to Algo; unlike in Keras, they weight validation too",
    "optimizer_params": "give each setting to Algo, as in Algo('adam', eps=1e-6)",
    "elastic_force": "give elastic_force to Algo, after you have divided it by the number of workers",
    "schedule_params": "give schedule=nnlo.optim.Schedule.of(name, params)",
    "warmup": "give schedule=nnlo.optim.Schedule.of(name, warmup=epochs)",
    "warmup_steps": "give the warm-up in epochs, as schedule=nnlo.optim.Schedule.of(name, warmup=epochs)",
    "callback": "give callbacks, a list of Callback objects",
    "csv": "give callbacks=[nnlo.callbacks.CSVLogger()]",
    "jsonl": "give callbacks=[nnlo.callbacks.JSONLinesLogger()]",
    "tensorboard": "give callbacks=[nnlo.callbacks.TensorBoard()]",
    "log_lr": "give callbacks=[nnlo.callbacks.LearningRateMonitor()]",
    "save_best": "give callbacks=[nnlo.callbacks.SaveBest()]",
    "log_level": "give verbose=True, or set up Python's logging for the logger 'nnlo'",
    "log_file": "add a logging.FileHandler to the logger 'nnlo'",
    "snapshots_per_epoch": "train with nnlo.fit",
    "backend": "drop it, since it has no effect",
    "tf": "drop it, since it has no effect",
}


def name_manager_keywords(manager_class: type) -> AbstractContextManager[None]:
    """A context in which the log names the keywords of `manager_class` and `Algo`."""
    return spell_messages(lambda text: spell_flags(text, _list_keywords(manager_class)) if "--" in text else text)


def _list_keywords(manager_class: type) -> Keywords:
    of_modes = {field.name: field for mode in MODES for field in fields_of(MODES[mode].options)}
    sections = (*SECTIONS.values(), ModelArguments, OptimizerArguments, ScheduleArguments)
    fields = of_modes | {field.name: field for section in sections for field in fields_of(section)}
    arguments = [*inspect.signature(manager_class).parameters, *inspect.signature(Algo).parameters]
    keywords = {OPTION_NAMES.get(name, name): name for name in (*arguments, *of_modes, *OPTIMIZER_SETTINGS)}
    keywords |= _DATA_KEYWORDS
    del keywords["elastic_force"]  # the keyword of that name is not divided by the number of workers, as the flag is
    return {name: (keyword, fields[name]) for name, keyword in keywords.items() if name in fields}


def explain_fit_keywords(constructor: Callable[P, None]) -> Callable[P, None]:
    """Decorate the constructor of `MPIManager`, so that its TypeError for a keyword of `fit` names the fix."""
    signature = inspect.signature(constructor)

    @wraps(constructor)
    def construct(*arguments: P.args, **keywords: P.kwargs) -> None:
        for name in keywords:
            if name not in signature.parameters and (advice := _advise(name)):
                raise TypeError(f"MPIManager got an unexpected keyword argument '{name}': {advice}")
        constructor(*arguments, **keywords)

    vars(construct)["__signature__"] = signature  # for `inspect.getfullargspec`, which does not unwrap
    return construct


def _advise(name: str) -> str | None:
    """What to write in place of the keyword `name`; None if neither `fit`, `Algo` nor `H5Data` has it."""
    if name in _ADVICE:
        return _ADVICE[name]
    of_modes = [field.name for mode in MODES for field in fields_of(MODES[mode].options)]
    if name in (*_list_parameters(Algo), *of_modes, *OPTIMIZER_SETTINGS, "learning_rate"):
        return f"give {name} to Algo"
    if name in _list_parameters(H5Data):
        return f"give {name} to H5Data"
    return None


def _list_parameters(kind: type) -> list[str]:
    parameters = inspect.signature(kind).parameters.values()
    return [parameter.name for parameter in parameters if parameter.kind is not parameter.VAR_KEYWORD]
