"""Calls a user's function from the model to an optimizer, which gets the model itself and must leave it as it is."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim import Optimizer

from nnlo.errors import OptionsError
from nnlo.tensors.hooks import list_hook_tables


@contextmanager
def undo_changes(module: nn.Module) -> Iterator[None]:
    """Afterwards, the same parameters are frozen as before, and the module has no new hooks."""
    was_trainable = {parameter: parameter.requires_grad for parameter in module.parameters()}
    old_hooks = _list_hook_ids(module)
    try:
        yield
    finally:
        for parameter, is_trainable in was_trainable.items():
            if parameter.requires_grad != is_trainable:
                parameter.requires_grad = is_trainable
        for table in list_hook_tables(module):
            for hook_id in table.keys() - old_hooks:
                del table[hook_id]


def _list_hook_ids(module: nn.Module) -> set[int]:
    return {key for table in list_hook_tables(module) for key in table}


def call_with_model(name: str, create: Callable[[nn.Module], Any], module: nn.Module) -> tuple[Optimizer, set[str]]:
    """Create an optimizer for the model itself.

    Args:
        name: What messages call the optimizer.
        create: The function.
        module: The model, whose hooks and frozen parameters are the same afterwards.

    Returns:
        The optimizer, and the names of the parameters that the function has frozen.

    Raises:
        OptionsError: If the function unfreezes a parameter, adds a hook, or returns the same optimizer each time.
    """
    parameters = dict(module.named_parameters())
    was_trainable = {key: parameter.requires_grad for key, parameter in parameters.items()}
    old_hooks = _list_hook_ids(module)
    with undo_changes(module):
        optimizer = create(module)
        is_reused = create(module) is optimizer
        changed = {key for key, parameter in parameters.items() if parameter.requires_grad != was_trainable[key]}
        new_hooks = _list_hook_ids(module) - old_hooks
    if is_reused:
        raise OptionsError(
            f"optimizer '{name}' returns the same object each time: create a new optimizer in that function"
        )
    if unfrozen := [key for key in changed if not was_trainable[key]]:
        raise OptionsError(f"optimizer '{name}' unfreezes '{min(unfrozen)}': do that when the model is built")
    if new_hooks:
        raise OptionsError(
            f"optimizer '{name}' adds hooks to the model, and is created several times: add them when the model is "
            "built, or give a step(model, batch, optimizers)"
        )
    return optimizer, changed
