"""The loss modules of a job: modules beside the model, such as a loss with a running mean, that keep state.

While a job runs, `named_tensors` and its relatives list their buffers behind those of the model. So the code that
undoes probes, exchanges buffers, validates and writes checkpoints needs no case for them. They do not become
submodules, which would change the model's `state_dict`, and what an `nn.Sequential` computes.

A name begins with the way to its loss module, as in "<loss>.centre" or "<step/criterion>.centre".
"""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from torch import nn

T = TypeVar("T")


class Turn:
    """Lets one of several roles in a process use a module, with a state of its own that `swap` puts in and out."""

    def swap(self) -> None:
        """Begin or end a turn."""

    @contextmanager
    def take(self) -> Iterator[None]:
        """A context in which the module has this role's state."""
        self.swap()
        try:
            yield
        finally:
            self.swap()

    @types.coroutine
    def run(self, role: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
        """Await `role`, which has its turn whenever it runs, and keeps the module when it ends or fails."""
        resume = partial(role.send, None)
        while True:
            self.swap()
            try:
                effect = resume()
            except StopIteration as stop:
                result: T = stop.value
                return result
            self.swap()
            try:
                resume = partial(role.send, (yield effect))
            except BaseException as error:
                resume = partial(role.throw, error)


class LossTurn(Turn):
    """Gives a virtual rank values of its own in a loss module that all ranks share, since a closure has no copy."""

    def __init__(self) -> None:
        self._places: list[tuple[Any, str]] = []
        self._held: list[Any] = []

    def separate(self, table: Any, name: str, copy: Callable[[Any], Any]) -> None:
        """During this rank's turn, give it a `copy` of an entry in a module's table of buffers or attributes."""
        self._places.append((table, name))
        self._held.append(table[name])
        table[name] = copy(table[name])

    def swap(self) -> None:
        for index, (table, name) in enumerate(self._places):
            table[name], self._held[index] = self._held[index], table[name]


@dataclass(frozen=True)
class LossModules:
    """The loss modules of one model.

    Attributes:
        roots: The outermost modules, by the first part of their buffers' names.
        owners: These modules and their submodules by path, without any that belong to the model.
    """

    roots: dict[str, nn.Module] = field(default_factory=dict)
    owners: dict[str, nn.Module] = field(default_factory=dict)


_NONE = LossModules()
_LINKED: dict[nn.Module, LossModules] = {}


def get_loss_modules(model: nn.Module) -> LossModules:
    """The loss modules that are linked to a model; none outside a job."""
    return _LINKED.get(model, _NONE) if _LINKED else _NONE


@contextmanager
def link_loss_modules(model: nn.Module, modules: LossModules) -> Iterator[None]:
    """A context in which the buffers of these modules count as the model's. Within another one, it does nothing."""
    if not modules.roots or model in _LINKED:
        yield
        return
    _LINKED[model] = modules
    try:
        yield
    finally:
        del _LINKED[model]


def name_loss_module(path: str) -> str:
    """The first part of the names in the loss module at a path such as "step.criterion"."""
    return f"<{path.replace('.', '/')}>"


def is_of_loss(name: str) -> bool:
    """Whether a tensor or an attribute of this name belongs to a loss module."""
    return name.startswith("<")
