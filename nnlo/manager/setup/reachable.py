"""Finds what the step and the loss of a job can reach beside the model."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.utils.data import Dataset

from nnlo.adapter import is_keras
from nnlo.model.inspect.attributes import list_attributes, list_plain_tensors
from nnlo.model.inspect.reachable import list_parts
from nnlo.model.inspect.walker import is_metric, walk
from nnlo.model.losses import Loss, torch_losses
from nnlo.tensors.loss_modules import LossModules, name_loss_module
from nnlo.tensors.named import saved_name
from nnlo.torch_compat import own_buffers


def list_roots(loss: Loss, module: nn.Module) -> dict[str, Any]:
    """Return the user's objects that a step runs, by the first part of their variables' names."""
    step = loss.step
    return {
        "model": module,
        "step": getattr(step.training, "function", step.training),
        "validation_step": step.validation,
        "loss": loss.function,
        type(module).__name__: {name: item for name, item in vars(type(module)).items() if inspect.isfunction(item)},
    }


def find_loss_modules(loss: Loss, models: Sequence[nn.Module]) -> LossModules:
    """Return the modules beside `models` that the loss and the training step can reach, and that hold tensors."""
    seen = {id(part) for model in models for part in model.modules()}
    of_models = frozenset(seen)

    def expand(path: str, value: Any) -> dict[Any, Any]:
        is_apart = id(value) in of_models or isinstance(value, Dataset) or _keeps_no_state(value)
        return {} if is_apart else list_parts(path, value)

    def list_owners(path: str, owner: Any) -> dict[str, nn.Module]:
        if not isinstance(owner, nn.Module) or id(owner) in seen or _keeps_no_state(owner):
            return {}
        seen.add(id(owner))
        owners = {saved_name(path): owner}
        for name, child in owner.named_children():
            owners |= list_owners(f"{path}.{name}", child)
        return owners

    step = loss.step.training
    found = LossModules()
    for member in walk({"loss": loss.function, "step": getattr(step, "function", step)}, expand):
        name = name_loss_module(member.path)
        owners = list_owners(name, member.value)
        if any(map(_has_tensors, owners.values())):
            found.roots[name] = member.value
            found.owners.update(owners)
    return found


def _keeps_no_state(value: Any) -> bool:
    """Return whether `value` is a module that no rank need follow.

    The buffers of torch's losses are settings. A network in eval mode is a fixed one, such as a teacher, whose buffers
    belong to its parameters. Each rank has its own state of a metric.
    """
    if not isinstance(value, nn.Module):
        return False
    is_fixed = not value.training and next(value.parameters(), None) is not None
    return is_fixed or type(value) in torch_losses().values() or is_metric(value) or is_keras(value, "Layer")


def _has_tensors(owner: nn.Module) -> bool:
    return len(own_buffers(owner)) > 0 or any(map(list_plain_tensors, list_attributes(owner).values()))
