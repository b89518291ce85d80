"""The hooks that torch keeps on modules and parameters."""

from __future__ import annotations

from typing import Any

from torch import nn

from nnlo.torch_compat import accumulation_hooks, backward_hooks, module_hooks


def list_hook_tables(module: nn.Module, recurse: bool = True) -> list[dict[int, Any]]:
    """The dicts with the forward and backward hooks of a module and its parameters, by the ids of the hooks."""
    parts = module.modules() if recurse else [module]
    tables = [table for part in parts for table in module_hooks(part)]
    for parameter in module.parameters(recurse):
        tables += [backward_hooks(parameter) or {}, accumulation_hooks(parameter) or {}]
    return tables


def list_users_hooks(module: nn.Module) -> list[Any]:
    """The user's hooks on a module and on its own parameters."""
    return [hook for table in list_hook_tables(module, recurse=False) for hook in table.values() if is_users_hook(hook)]


def is_users_hook(hook: Any) -> bool:
    """Whether a hook is none of those that nnlo adds during training."""
    function = getattr(hook, "func", hook)
    return not str(getattr(function, "__module__", "")).startswith("nnlo.")
