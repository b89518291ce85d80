"""The optimizer and scheduler objects that a script gives to `fit`."""

from __future__ import annotations

import copy
import inspect
from collections import OrderedDict
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from nnlo.errors import OptionsError
from nnlo.optim.module_optimizer import place_state
from nnlo.optim.optimizer_set import as_list
from nnlo.torch_compat import detach_schedulers, has_scheduler, mark_stepped


class OptimizerInstances:
    """An optimizer function that returns copies of a script's objects, so that no trial step changes their state.

    Args:
        given: An optimizer of `model`, or a list of them.
        schedulers: Schedulers of these optimizers.
        model: The model.

    Attributes:
        trained: The final `FlatOptimizer.state_dict()` of each peer in this process that has taken steps.
        settings: What schedulers and callbacks have set in each group by the end.
        scheduler_states: The final state of each scheduler.

    Raises:
        OptionsError: If the objects do not belong together.
    """

    def __init__(self, given: Any, schedulers: list[LRScheduler], model: nn.Module) -> None:
        self.optimizers = as_list(given)
        self.schedulers = schedulers
        self.trained: dict[int, Any] = {}
        self.settings: list[dict[str, Any]] = []
        self.scheduler_states: list[dict[str, Any]] = []
        self.__name__ = f"{type(self.optimizers[0]).__name__} object"
        self._given = given
        self._model = model
        if any(scheduler.optimizer not in self.optimizers for scheduler in schedulers):
            raise OptionsError("the scheduler belongs to another optimizer: give optimizer=scheduler.optimizer")
        if {parameter for group in self._list_groups() for parameter in group["params"]} - set(model.parameters()):
            raise OptionsError(
                "the optimizer holds a tensor that is not a parameter of the model: create the optimizer for this "
                "model, and make all that is trained a part of the model"
            )

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def __call__(self, module: nn.Module) -> tuple[Any, list[LRScheduler]]:
        """Copy the optimizers and the schedulers for `module`, which is the model or a copy of the model."""
        copies: dict[int, Any] = dict(zip(map(id, self._model.parameters()), module.parameters(), strict=True))
        copies.update(zip(map(id, self._model.modules()), module.modules(), strict=True))
        for optimizer in self.optimizers:
            _copy_optimizer(optimizer, copies)
        for optimizer in filter(has_scheduler, (scheduler.optimizer for scheduler in self.schedulers)):
            # A scheduler warns if its wrapper is gone. `drop_schedulers` removes the wrapper before any step.
            copies[id(optimizer)].step = optimizer.step
        return copy.deepcopy((self._given, self.schedulers), copies)

    def keep_control(self, control: dict[str, Any]) -> None:
        """Take `settings` and `scheduler_states` from the final `TrainingController.state_dict()`."""
        self.settings = control["groups"]
        self.scheduler_states = list(filter(None, [control["scheduler"], *control["further_schedulers"]]))

    def load_trained(self, has_slices: bool) -> None:
        """Give the script's optimizers the final rates, and the first peer's state with any other servers' slices."""
        if self.trained:
            state, *others = (self.trained[peer] for peer in sorted(self.trained))
            for other in others if has_slices else ():
                state["optimizer"]["state"] |= other["optimizer"]["state"]
            for optimizer, saved in zip(self.optimizers, state.get("optimizers", [state]), strict=True):
                self._load_optimizer(optimizer, saved)
        for group, settings in zip(self._list_groups(), self.settings, strict=False):
            group.update(settings)

    def _load_optimizer(self, optimizer: Optimizer, saved: dict[str, Any]) -> None:
        changes = saved["optimizer"]["param_groups"]
        groups = [group | changed for group, changed in zip(optimizer.param_groups, changes, strict=True)]
        optimizer.load_state_dict({**saved["optimizer"], "param_groups": groups})
        vars(optimizer).update(saved["attributes"])
        mark_stepped(optimizer)
        parameters = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        for name, states in saved.get("inner", {}).items():
            inner = getattr(optimizer, name)
            for parameter, state in zip(parameters, states, strict=True):
                if state:
                    inner.state[parameter] = place_state(state, parameter, inner.defaults)


def _copy_optimizer(optimizer: Optimizer, copies: dict[int, Any]) -> None:
    """Add a copy to the memo of `deepcopy`, which by itself would drop an optimizer's hooks and attributes."""
    twin = copies[id(optimizer)] = object.__new__(type(optimizer))
    for value in vars(optimizer).values():
        if isinstance(value, Optimizer) and id(value) not in copies:
            _copy_optimizer(value, copies)
        elif isinstance(value, OrderedDict):  # hooks stay the user's own objects
            copies.update({id(hook): hook for hook in value.values() if callable(hook)})
    vars(twin).update(copy.deepcopy(vars(optimizer), copies))
    detach_schedulers(twin)
    if inspect.isfunction(vars(twin).get("step")):
        raise OptionsError("the optimizer's step was replaced: give a function of the model that makes the optimizer")
    for group in twin.param_groups:
        for parameter in twin.state.keys() & group["params"]:
            twin.state[parameter].update(place_state(twin.state[parameter], parameter, group))
