"""Undoes load hooks that give a model other tensors, as by removing a weight norm or by fusing layers.

Optimizers, messages and checkpoints know a model's tensors by their places, so these have to outlast the hooks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy

from torch import nn
from torch.nn.utils.parametrize import is_parametrized

from nnlo.logs import LOG
from nnlo.torch_compat import MODULE_INTERNALS, non_persistent_buffers, own_buffers, own_parameters


class _SavedModule:
    """A module's class, attributes and tables of tensors, submodules and hooks. No tensor is copied."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._class = type(module)
        self._attributes = dict(vars(module))
        internals = (self._attributes.get(name) for name in MODULE_INTERNALS)
        self._tables = [(table, copy(table)) for table in internals if isinstance(table, dict | set)]
        # A parametrized module has a class of its own, with a property for each such tensor.
        own_class = vars(self._class) if is_parametrized(module) else {}
        self._properties = {name: value for name, value in own_class.items() if isinstance(value, property)}

    def restore(self) -> None:
        if type(self._module) is not self._class:
            self._module.__class__ = self._class
        for name, value in self._properties.items():
            setattr(self._class, name, value)
        vars(self._module).clear()
        vars(self._module).update(self._attributes)
        for table, contents in self._tables:  # in place, since the handles of hooks refer to them
            table.clear()
            table.update(contents)


@contextmanager
def keep_structure(model: nn.Module) -> Iterator[None]:
    """A context whose changes to the modules are undone if it adds or removes a parameter, or removes a buffer.

    A submodule that is built anew, with tensors of the same names, stays. Either way, `training` is as before.
    """
    modules = [_SavedModule(module) for module in model.modules()]
    modes = {path: module.training for path, module in model.named_modules()}
    parameters, buffers = _list_places(model)
    yield
    new_parameters, new_buffers = _list_places(model)
    if changed := (parameters ^ new_parameters) | (buffers - new_buffers):
        LOG.info("the model's load hooks add or remove '%s', so nnlo has undone them", min(changed))
        for saved in modules:
            saved.restore()
    for path, module in model.named_modules():
        if path in modes and module.training != modes[path]:
            module.training = modes[path]


def _list_places(model: nn.Module) -> tuple[set[str], set[str]]:
    """The names of the parameters, and those of the persistent buffers, which may be None."""
    parameters = set()
    buffers = set()
    for path, owner in model.named_modules(remove_duplicate=False):
        prefix = f"{path}." if path else ""
        parameters |= {prefix + leaf for leaf, parameter in own_parameters(owner).items() if parameter is not None}
        caches = non_persistent_buffers(owner)
        buffers |= {prefix + leaf for leaf, _ in own_buffers(owner).items() if leaf not in caches}
    return parameters, buffers
