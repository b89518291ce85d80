"""Writes format1/names.json and format1/flags.json. Like make_format1.py, it is for commit e32334c alone:

python -m tests.released.make_interface
"""

import inspect
import json
from enum import Enum
from importlib import import_module

from tests.released import interface
from tests.released.make_format1 import check_release
from tests.released.trainings import FORMAT1

LATER_COMMANDS = ("MPIGDriver", "nnlo check", "nnlo landscape", "nnlo supervise")
COMMANDS = [name for name in interface.COMMANDS if name not in LATER_COMMANDS]
#: Modules whose whole `__all__` is public.
EXPORTING = """
    nnlo nnlo.callbacks nnlo.algos nnlo.data nnlo.data.prepare nnlo.optimize nnlo.optim nnlo.model nnlo.compress
    nnlo.topology nnlo.optimize.searchers nnlo.optimize.pruners nnlo.optimize.plots nnlo.training.loggers
"""
NAMES = {
    "nnlo.algos.base": "Algorithm ServerAlgorithm CollectiveAlgorithm Mode Pattern Place Lineage Update",
    "nnlo.algos.gossip": "GossipAlgorithm Value",
    "nnlo.options": "Options option",
    "nnlo.errors": "NnloError OptionsError DataError TrainingError Preempted Finished",
    "nnlo.comm.virtual": "VirtualWorld",
    "nnlo.comm.costs": "Costs Host Fault FaultKind",
    "nnlo.data.base": "Data",
    "nnlo.data.h5": "H5Data",
    "nnlo.data.fold": "Fold",
    "nnlo.optim.schedules": "Schedule Step Exponential Cosine",
    "nnlo.manager": "MPIManager",
    "nnlo.model.builder": "ModelBuilder ModelPytorch",
    "nnlo.training.algo": "Algo",
    "nnlo.training.callbacks": "Callback",
    "nnlo.training.save_best": "SaveBest",
    "nnlo.training.stopping": "EarlyStopping TargetMetric",
    "nnlo.main": "main",
    "nnlo.models._checks": "whole share yes_or_no",
    **{f"nnlo.models.{name}": "get_model" for name in ("cifar10", "conv1", "mlp", "mnist", "topclass")},
    **{f"nnlo.drivers.{name}": "main" for name in COMMANDS if name != "nnlo doctor"},
}
#: Classes that are documented with all their members. Of other classes, the constructor and `SOME_MEMBERS` are public.
ALL_MEMBERS = """
    Algo Callback ModelBuilder ModelPytorch Algorithm ServerAlgorithm CollectiveAlgorithm GossipAlgorithm Mode Place
    Lineage Update Value Costs Host Fault Fold Limits Search Space Trial Prepared
"""
DATA = "load_data generate_data count_data file_names shards_itself batch_size worker num_workers"
SOME_MEMBERS = {
    "MPIManager": "train stop evaluate figure_of_merit record_details close check_data rehearse "
    "model history stop_training stop_reason",
    "Data": DATA,
    "H5Data": f"{DATA} features_name labels_name preloading",
    "Schedule": "of decay factor",
    "EarlyStopping": "of",
    "TargetMetric": "of",
    "Options": "check",
    "NnloError": "exit_code",
}


def public_objects():
    names = {module: import_module(module).__all__ for module in EXPORTING.split()}
    # A star import leaves these out, and releases before 0.9.0 lack them.
    unlisted = [name for name in ("evaluate", "rank", "size") if hasattr(import_module("nnlo"), name)]
    names["nnlo"] = [*names["nnlo"], *unlisted]
    names |= {module: text.split() for module, text in NAMES.items()}
    return {f"{module}:{name}": getattr(import_module(module), name) for module in names for name in names[module]}


def describe_class(cls, paths):
    if issubclass(cls, Enum):
        return {"values": {member.name: interface.describe_default(member) for member in cls}}
    members = SOME_MEMBERS.get(cls.__name__, "").split()
    if cls.__name__ in ALL_MEMBERS.split():
        members = sorted(interface.member_names(cls))
    return {
        "parameters": interface.describe_parameters(cls),
        "bases": [paths[id(base)] for base in cls.__mro__[1:] if id(base) in paths],
        "abstract": sorted(getattr(cls, "__abstractmethods__", ())),
        "members": {name: interface.describe_member(cls, name) for name in members},
    }


def describe_names():
    objects = public_objects()
    paths = {id(value): path for path, value in reversed(objects.items())}
    described = {}
    for path, value in objects.items():
        if not (inspect.isclass(value) or inspect.isfunction(value)):
            described[path] = {}
        elif paths[id(value)] != path:
            described[path] = {"same_as": paths[id(value)]}
        elif inspect.isclass(value):
            described[path] = describe_class(value, paths)
        else:
            described[path] = {"parameters": interface.describe_parameters(value)}
    return described


def as_lines(entries):
    return "{\n" + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items()) + "\n}"


if __name__ == "__main__":
    check_release()
    (FORMAT1 / "names.json").write_text(as_lines(describe_names()) + "\n")
    flags = [f'"{command}": {as_lines(interface.describe_flags(command))}' for command in COMMANDS]
    (FORMAT1 / "flags.json").write_text("{\n" + ",\n".join(flags) + "\n}\n")
