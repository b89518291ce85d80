"""The optimizer that schedulers and callbacks get on rank 0. It has the training's settings, and takes no steps."""

from __future__ import annotations

import math
import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from numbers import Real
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.optim import Optimizer

from nnlo.errors import TrainingError
from nnlo.logs import LOG, warn_once
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.optimizer_set import OptimizerSet
from nnlo.optim.plain_state import to_plain_state_dict
from nnlo.optim.saved_state import number_parameters
from nnlo.roles.context import RankContext
from nnlo.tensors.structure import map_tensors
from nnlo.torch_compat import mark_stepped
from nnlo.training.plan.job_plan import JobPlan


class AbsentState(defaultdict[Tensor, Any]):
    """The `state` of the optimizer that callbacks see. That takes no steps, so a change would have no effect."""

    def refuse(self, *_: Any) -> NoReturn:
        raise TrainingError(
            "manager.optimizer has only the settings in param_groups, not the state or the steps: to change either, "
            "register a step hook in the function that you give as optimizer="
        )

    clear = pop = popitem = __delitem__ = refuse

    def __missing__(self, parameter: Tensor) -> Any:
        self._warn()
        return {}

    def items(self) -> Any:
        self._warn()
        return super().items()

    def values(self) -> Any:
        self._warn()
        return super().values()

    def _warn(self) -> None:
        if not vars(self).get("has_warned"):
            LOG.warning("manager.optimizer.state is empty: read manager.optimizer.state_dict() in a callback")
        self.has_warned = True


class IdleOptimizer:
    """Holds a torch optimizer that takes no steps, and builds it only when something asks for it.

    Attributes:
        initial: The settings with which each parameter group began; empty until `optimizer` has been built.
        find_stepper: Gives the optimizer that takes the steps; None if other ranks have its state.
        fetch_state: Gives a worker's state dict, without the settings that rank 0 has; empty if there is none.
    """

    def __init__(self, job: JobPlan, context: RankContext) -> None:
        self._job = job
        self._context = context
        self.initial: list[dict[str, Any]] = []
        self.find_stepper: Callable[[], FlatOptimizer | None] = lambda: None
        self.fetch_state: Callable[[], dict[str, Any]] = dict

    def build(self) -> Optimizer:
        """Build an optimizer with the initial settings. Unlike `optimizer`, it is not kept."""
        layout = self._context.layout
        if isinstance(self._context.optimized.optimizers, OptimizerSet):
            return self._context.optimized.optimizers.copy_initial_groups()
        if spec := self._job.torch_optimizer:
            vector = torch.empty(layout.numel, dtype=layout.dtype, device="cpu")
            return spec.build(vector, self._context.optimized).optimizer
        rate = self._job.algorithm.rate
        return torch.optim.SGD([torch.zeros(1, device="cpu")], lr=1.0 if math.isnan(rate) else rate)

    @cached_property
    def optimizer(self) -> Optimizer:
        """An optimizer with the groups and settings of those that take the steps; plain SGD if the mode has none."""
        optimizer = self.build()
        mark_stepped(optimizer)
        vars(optimizer)["state"] = AbsentState()
        copy_state = weakref.WeakMethod(self._copy_optimizer_state)  # a cycle would keep shared memory open
        after_training = partial(type(optimizer).state_dict, weakref.proxy(optimizer))
        vars(optimizer)["state_dict"] = lambda: (copy_state() or after_training)()
        self.initial = [
            {name: to_plain_setting(value) for name, value in group.items() if name != "params"}
            for group in optimizer.param_groups
        ]
        return optimizer

    def _copy_optimizer_state(self) -> dict[str, Any]:
        """What `optimizer.state_dict()` returns: its settings, with the state of the optimizer that takes the steps."""
        stepper = self.find_stepper()
        fetched = map_tensors(self.fetch_state(), torch.clone)
        if stepper is None and not fetched:
            warn_once(
                "manager.optimizer.state_dict() has only the settings, since other ranks hold the state: save it with "
                "checkpoint='folder', keep_best='val_loss'"
            )
        groups = number_parameters(self.optimizer)
        own = to_plain_state_dict(groups, stepper, self._job.torch_optimizer, self._context.optimized)
        if not fetched:
            return own
        pairs = zip(own["param_groups"], fetched["param_groups"], strict=True)
        return {**fetched, "param_groups": [settings | changes for settings, changes in pairs]}

    def start_from(self, rates: Sequence[float]) -> None:
        """Make `rates` the initial learning rates of the groups, and their present ones."""
        for group, initial, rate in zip(self.optimizer.param_groups, self.initial, rates, strict=True):
            group["lr"] = initial["lr"] = rate

    def set_lr(self, lr: float) -> None:
        """Set the learning rate of the first group; other groups keep their proportion to it."""
        groups = self.optimizer.param_groups
        reference = groups if groups[0]["lr"] else self.initial
        rates = [group["lr"] for group in reference]
        for group, rate in zip(groups, rates, strict=True):
            group["lr"] = lr * (rate / rates[0]) if rates[0] else lr


def to_plain_setting(value: Any) -> Any:
    """A setting with its numbers as floats, and its lists as tuples."""
    if isinstance(value, list | tuple):
        return tuple(map(to_plain_setting, value))
    is_number = (isinstance(value, Real) and not isinstance(value, bool)) or (
        isinstance(value, Tensor) and value.numel() == 1
    )
    return float(value) if is_number else value
