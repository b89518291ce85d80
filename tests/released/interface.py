"""Describes the public interface in plain values: Python names with their arguments, and the flags of the commands."""

import dis
import inspect
import json
from dataclasses import MISSING
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import PurePath

#: The module whose `command()` builds each command line. Only `main` is public: follow these if they move.
COMMANDS = {
    "TrainingDriver": "nnlo.drivers.TrainingDriver",
    "OptimizationDriver": "nnlo.drivers.OptimizationDriver",
    "ExperimentDriver": "nnlo.drivers.ExperimentDriver",
    "PlotResults": "nnlo.drivers.PlotResults",
    "PlotHistory": "nnlo.drivers.PlotHistory",
    "GetData": "nnlo.drivers.GetData",
    "MPIGDriver": "nnlo.drivers.MPIGDriver",
    "nnlo check": "nnlo.check.command",
    "nnlo doctor": "nnlo.doctor.command",
    "nnlo landscape": "nnlo.cli.landscape",
    "nnlo supervise": "nnlo.supervisor.command",
}


def read_names(folders):
    """The public names of the releases in these folders, each as the last release describes it."""
    names = {}
    for folder in folders:
        names |= json.loads((folder / "names.json").read_text())
    return names


def read_flags(folders):
    """By command, the flags of the releases in these folders."""
    flags = {command: {} for command in COMMANDS}
    for folder in folders:
        for command, added in json.loads((folder / "flags.json").read_text()).items():
            flags[command] |= added
    return flags


@cache
def command_line(command):
    return import_module(COMMANDS[command]).command()


def describe_flags(command):
    """Each flag, also hidden ones, with its key in a config file, default and choices. Positionals are `<key>`."""
    line = command_line(command)
    flags = {}
    for action in line.parser._actions:
        description = {"key": action.dest, "nargs": action.nargs}
        if field := line.field(action.dest):
            default = field.default if field.default_factory is MISSING else field.default_factory()
            description["default"] = describe_default(default)
            if field.metadata["choices"]:
                description["choices"] = list(field.metadata["choices"]())
        flags |= dict.fromkeys(action.option_strings or [f"<{action.dest}>"], description)
    return flags


def describe_default(value):
    """The value as text that holds no name of an internal class."""
    if isinstance(value, Enum):
        return repr(value.value)
    if isinstance(value, PurePath):
        return repr(str(value))
    if isinstance(value, (tuple, list)):
        return f"[{', '.join(map(describe_default, value))}]"
    return repr(value) if isinstance(value, (type(None), int, float, str, bytes, dict)) else "<object>"


def describe_parameters(function):
    """[name, kind, default] of each parameter; the default is None if there is none."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # a class with a built-in constructor, such as an exception
        return [["args", "VAR_POSITIONAL", None]]
    return [
        [one.name, one.kind.name, None if one.default is one.empty else describe_default(one.default)]
        for one in parameters
    ]


def member_names(cls):
    """The public methods and attributes that nnlo gives a class, including those that its methods set."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("nnlo"):
            names |= {*vars(base), *inspect.get_annotations(base)}
            for method in filter(inspect.isfunction, vars(base).values()):
                names |= assigned_attributes(method)
    return {name for name in names if not name.startswith("_")}


def assigned_attributes(method):
    """The names in `self.name = ...`."""
    steps = list(dis.get_instructions(method))
    return {
        step.argval for before, step in pairwise(steps) if step.opname == "STORE_ATTR" and "self" in str(before.argval)
    }


def describe_member(cls, name):
    """The parameters of a method; None for an attribute or a property."""
    is_method = isinstance(inspect.getattr_static(cls, name, None), (classmethod, staticmethod))
    member = getattr(cls, name, None)
    return describe_parameters(member) if is_method or inspect.isfunction(member) else None


def signature_breaks(released, current):
    """Why a call that fits the `released` parameters may fail or mean something else with the `current` ones."""
    positional = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
    now = {name: (position, kind, default) for position, (name, kind, default) in enumerate(current)}
    breaks = []
    for position, (name, kind, default) in enumerate(released):
        if kind.startswith("VAR_"):
            breaks += [] if any(one[1] == kind for one in current) else [f"*{name} is gone"]
        elif name not in now:
            breaks.append(f"{name} is gone")
        elif now[name][1] not in (kind, "POSITIONAL_OR_KEYWORD"):
            breaks.append(f"{name} is {now[name][1]}")
        elif kind in positional and now[name][0] != position:
            breaks.append(f"{name} has moved")
        elif default is not None and now[name][2] != default:
            breaks.append(f"the default of {name} is {now[name][2]}, not {default}")
    known = {name for name, _, _ in released}
    required = [name for name, kind, default in current if default is None and not kind.startswith("VAR_")]
    return breaks + [f"{name} is new and required" for name in required if name not in known]
