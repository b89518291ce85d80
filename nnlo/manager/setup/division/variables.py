"""Follows the variables that a step changes, such as a count of its calls, so that a step can be run once more.

A trial shows which variables these are. No trial has seen the first step of a new form, so the numbers in the nearest
of the user's objects are always saved, as are torch's generators.
"""

from __future__ import annotations

import inspect
import pickle
from collections import deque
from collections.abc import Callable, Collection
from functools import cached_property, partial
from typing import Any

from torch import Tensor, nn

from nnlo.manager.setup.reachable import list_generators
from nnlo.model.inspect.object_state import ObjectState
from nnlo.model.inspect.settings import assign_setting, is_plain, list_settings
from nnlo.model.inspect.state import LARGE, read_version
from nnlo.model.inspect.walker import MOST_ELEMENTS, SCALARS, Member, is_users
from nnlo.runtime.accelerator import global_generators
from nnlo.runtime.rng import RngState

#: Stands among the paths of the variables if the step draws from NumPy's or Python's global generator.
GLOBAL_DRAWS = "global generators"
_NUMBERS = (bool, int, float)
#: Each step pays for saving these.
_MOST_SCOPES = 8
_MOST_FUNCTIONS = 2
_Undo = Callable[[], object]


def mark_variables(members: list[Member]) -> dict[str, Any]:
    """Return for each variable, by its path, a value that differs once a step has changed that variable."""
    generators = list_generators(members)
    marks: dict[str, Any] = {}
    for path, owner, _key, value, writer in members:
        if owner is None or writer or isinstance(value, nn.Parameter):
            continue
        if isinstance(value, Tensor):
            marks[path] = read_version(value) if value.numel() < LARGE else 0
        elif is_plain(value):
            marks[path] = repr(value)
        elif isinstance(value, list | deque):
            marks[path] = len(value), repr(value[-1]) if value and is_plain(value[-1]) else ""
        elif any(value is generator for generator in generators):
            marks[path] = repr(value.get_state().tolist()) if hasattr(value, "manual_seed") else pickle.dumps(value)
    return marks


class StepVariables:
    """Saves the variables among `list_members()` that trials have seen change."""

    def __init__(self, list_members: Callable[[], list[Member]]) -> None:
        self._list_members = list_members
        self._members: dict[str, Member] = {}
        self._saves_all_generators = False

    def follow(self, paths: Collection[str]) -> None:
        """Save these variables from now on."""
        self._saves_all_generators |= GLOBAL_DRAWS in paths
        if set(paths) - self._members.keys() - {GLOBAL_DRAWS}:
            self._members |= {member.path: member for member in self._list_members() if member.path in paths}

    @cached_property
    def _nearest(self) -> tuple[list[dict[Any, Any]], list[Any]]:
        """The small dicts and the attributes in which a step may count, and the functions whose variables it may."""
        scopes, functions = [], []
        for _, owner, _key, value, writer in sorted(self._list_members(), key=lambda member: member.path.count(".")):
            if writer:
                continue
            if type(value) is dict and len(value) <= MOST_ELEMENTS:
                scopes.append(value)
            elif is_users(type(value).__module__) and type(getattr(value, "__dict__", None)) is dict:
                scopes.append(vars(value))
            elif type(value) in _NUMBERS and inspect.isroutine(owner) and owner not in functions:
                functions.append(owner)
        return scopes[:_MOST_SCOPES], functions[:_MOST_FUNCTIONS]

    def save(self) -> Callable[[], None]:
        """Return a function that gives the variables and the global generators their present states."""
        undoing = [undo for member in self._members.values() for undo in _save(member)]
        scopes, functions = self._nearest
        undoing += [partial(_restore_numbers, scope, scope.copy()) for scope in scopes]
        undoing += [partial(_restore_variables, function, list_settings("", function)) for function in functions]
        if self._saves_all_generators:
            undoing.append(RngState().restore)
        else:
            undoing += [partial(generator.set_state, generator.get_state()) for generator in global_generators()]
        return partial(_run_all, undoing)


def _save(member: Member) -> list[_Undo]:
    value = list_settings(member.path, member.owner).get(member.key, member.value)
    undoing: list[_Undo] = []
    if not isinstance(member.owner, tuple):
        undoing.append(partial(assign_setting, member.owner, member.key, None, value))
    if isinstance(value, list) and len(value) > MOST_ELEMENTS:  # a log, which only grows
        undoing.append(partial(value.__delitem__, slice(len(value), None)))
    elif type(value) not in SCALARS:
        undoing.append(ObjectState([value], most_elements=0).restore)
    return undoing


def _restore_numbers(scope: dict[Any, Any], saved: dict[Any, Any]) -> None:
    for key, value in list(scope.items()):
        if type(value) in _NUMBERS and key in saved:
            scope[key] = saved[key]
        elif type(value) in _NUMBERS:
            del scope[key]


def _restore_variables(function: Any, saved: dict[Any, Any]) -> None:
    for key, value in saved.items():
        if type(value) in _NUMBERS:
            assign_setting(function, key, None, value)


def _run_all(undoing: list[_Undo]) -> None:
    for undo in undoing:
        undo()
