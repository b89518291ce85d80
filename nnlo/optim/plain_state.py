"""An optimizer's state dict as a plain torch loop has it, with the model's parameters instead of the flat vector."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer
from nnlo.optim.spec import OptimizerSpec
from nnlo.tensors.structure import map_tensors


def to_plain_state_dict(
    groups: list[dict[str, Any]], stepper: FlatOptimizer | None, spec: OptimizerSpec | None, model: OptimizedModel
) -> dict[str, Any]:
    """A state dict for the optimizer that a user's function makes, or that a class makes of `model.parameters()`.

    Args:
        groups: The "param_groups" in the state dict of an optimizer that `spec` has built, with the current settings.
        stepper: The optimizer that takes the steps, whose state is copied; None for no state.
        spec: What the optimizer is built from; None if the mode has none of torch's.
    """
    result: dict[str, Any] = {"state": {}, "param_groups": groups}
    if model.optimizers is not None:
        return result
    if isinstance(stepper, ModuleOptimizer):
        result = map_tensors(stepper.state_dict()["optimizer"], torch.clone)
        result["param_groups"] = [old | new for old, new in zip(groups, result["param_groups"], strict=True)]
    elif spec and spec.is_flat:
        result = _split_by_parameter(groups, stepper, model)
    if len(result["param_groups"]) == 1 and (spec is None or (spec.kind and not model.groups)):
        # torch numbers the frozen parameters too.
        numbers = {name: number for number, (name, _) in enumerate(model.module.named_parameters())}
        trained = [numbers[slot.name] for slot in model.layout.parameters]
        result["state"] = {trained[index]: state for index, state in result["state"].items()}
        result["param_groups"][0]["params"] = list(numbers.values())
    return result


def _split_by_parameter(
    flat_groups: list[dict[str, Any]], stepper: FlatOptimizer | None, model: OptimizedModel
) -> dict[str, Any]:
    """The state dict of an optimizer of the flat vector, with a number for each trained parameter."""
    parameters = dict(model.module.named_parameters())
    states: list[dict[str, Tensor]] = []
    groups = []
    for group in model.covering_groups:
        slots = group.select(model.layout.parameters)
        settings = next(own for own, part in zip(flat_groups, model.flat_groups, strict=True) if part.select(slots))
        implementation = dict.fromkeys(settings.keys() & {"fused", "foreach"})
        groups.append(settings | implementation | {"params": list(range(len(states), len(states) + len(slots)))})
        for slot in slots:
            state = stepper.copy_state(slot) if stepper else {}
            if parameters[slot.name].is_complex():
                state |= {name: torch.view_as_complex(value) for name, value in state.items() if value.dim()}
            states.append(state)
    return {"state": {number: state for number, state in enumerate(states) if state}, "param_groups": groups}
