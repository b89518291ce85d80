"""Records what a callback does with modules: which it runs, and which of their attributes it assigns.

It wraps `nn.Module.__setattr__` during a hook, since an assignment of the present value must reach the workers too.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook


@contextmanager
def record_calls() -> Iterator[set[type]]:
    """Yields the classes of the modules that the body runs."""
    called: set[type] = set()
    with register_module_forward_pre_hook(lambda module, inputs: called.add(type(module))):
        yield called


@contextmanager
def record_assignments(select: Callable[[str, Any], bool] | None = None) -> Iterator[Container[tuple[int, str]]]:
    """Yields the module's id and the name for each attribute that the body assigns, even its present value.

    `select`, given the name and the value, tells whether to record an assignment. By default, all are recorded.
    """
    assigned: WeakValueDictionary[tuple[int, str], nn.Module] = WeakValueDictionary()
    assign = nn.Module.__setattr__

    def record(module: nn.Module, name: str, value: Any) -> None:
        if not torch.compiler.is_compiling() and (select is None or select(name, value)):
            assigned[id(module), name] = module
        assign(module, name, value)

    nn.Module.__setattr__ = record  # type: ignore[method-assign, assignment]
    try:
        yield assigned
    finally:
        nn.Module.__setattr__ = assign  # type: ignore[method-assign]
