"""The optimizer and scheduler objects that a script gives to `fit`."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from nnlo.adapter import adapter_of
from nnlo.errors import OptionsError
from nnlo.optim.optimizer_set import as_list
from nnlo.optim.saved_state import join_slices, load_optimizer, place_state
from nnlo.optim.use import note_final_rates, note_training
from nnlo.optim.wrappers import drives_any, list_states, named_optimizers
from nnlo.tensors.placement import deep_copy
from nnlo.torch_compat import detach_schedulers, has_scheduler, mark_stepped


class OptimizerInstances:
    """An optimizer function that returns copies of a script's objects, so that no trial step changes their state.

    Args:
        given: An optimizer of `model`, or a list of them.
        schedulers: Schedulers of these optimizers.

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
        self._parameters = list(model.parameters())  # a move to a device may replace them for the time of the run
        self._trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
        if not all(drives_any(scheduler, self.optimizers) for scheduler in schedulers):
            raise OptionsError("the scheduler belongs to another optimizer: give optimizer=scheduler.optimizer")
        members = self._list_members()
        try:
            for optimizer in self.optimizers:
                adapter_of(model).adapt_optimizer(optimizer)
            self._trained_members = self._list_members()
        finally:
            self._set_members(members)
        if set(chain(*self._trained_members)) - set(self._parameters):
            raise OptionsError(
                "the optimizer holds a tensor that is not a parameter of the model: create the optimizer for this "
                "model, and make all that is trained a part of the model"
            )

    def list_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def _list_members(self) -> list[list[Tensor]]:
        """The tensors of each group."""
        return [list(group["params"]) for group in self.list_groups()]

    def _set_members(self, members: list[list[Tensor]]) -> None:
        for group, tensors in zip(self.list_groups(), members, strict=True):
            group["params"][:] = tensors  # LBFGS keeps this list

    @contextmanager
    def _hiding_untrained(self) -> Iterator[None]:
        """A context in which the optimizers lack the tensors that the model's adapter leaves out, and their state.

        These are the frozen weights of a Keras model, which the script may unfreeze for its next training.
        """
        members = self._list_members()
        untrained = set(chain(*members)) - set(chain(*self._trained_members))
        states = [state for optimizer in self.optimizers for state in list_states(optimizer)]
        hidden = [{tensor: state.pop(tensor) for tensor in untrained if tensor in state} for state in states]
        try:
            self._set_members(self._trained_members)
            yield
        finally:
            self._set_members(members)
            for state, entries in zip(states, hidden, strict=True):
                state.update(entries)

    def __call__(self, module: nn.Module) -> tuple[Any, list[LRScheduler]]:
        """Copy the optimizers and the schedulers for `module`, which is the model or a copy of the model."""
        copies: dict[int, Any] = dict(zip(map(id, self._parameters), module.parameters(), strict=True))
        copies.update(zip(map(id, self._model.modules()), module.modules(), strict=True))
        with self._hiding_untrained():
            for optimizer in self.optimizers:
                _copy_optimizer(optimizer, copies)
        for optimizer in filter(has_scheduler, (scheduler.optimizer for scheduler in self.schedulers)):
            # A scheduler warns if its wrapper is gone. `drop_schedulers` removes the wrapper before any step.
            copies[id(optimizer)].step = optimizer.step
        return deep_copy((self._given, self.schedulers), copies)

    def keep_control(self, control: dict[str, Any]) -> None:
        """Take `settings` and `scheduler_states` from the final `TrainingController.state_dict()`."""
        self.settings = control["groups"]
        self.scheduler_states = list(filter(None, [control["scheduler"], *control["further_schedulers"]]))

    def load_trained(self, has_slices: bool) -> None:
        """Give the script's optimizers the final rates, and the first peer's state with any other servers' slices."""
        if self.trained:
            states = [self.trained[peer] for peer in sorted(self.trained)]
            state = join_slices(states) if has_slices else states[0]
            for optimizer, saved in zip(self.optimizers, state.get("optimizers", [state]), strict=True):
                with self._hiding_untrained():
                    load_optimizer(optimizer, saved, self._trainable)
                for part in named_optimizers(optimizer).values():
                    mark_stepped(part)
        for group, settings in zip(self.list_groups(), self.settings, strict=False):
            group.update(settings)
        for optimizer in self.optimizers:
            note_training(optimizer)
            note_final_rates(optimizer)


def _copy_optimizer(optimizer: Optimizer, copies: dict[int, Any]) -> None:
    """Add a copy to the memo of `deepcopy`, which by itself would drop an optimizer's hooks and attributes."""
    twin = copies[id(optimizer)] = object.__new__(type(optimizer))
    for inner in named_optimizers(optimizer).values():
        if id(inner) not in copies:
            _copy_optimizer(inner, copies)
    for value in vars(optimizer).values():
        if isinstance(value, OrderedDict):  # hooks stay the user's own objects
            copies.update({id(hook): hook for hook in value.values() if callable(hook)})
    vars(twin).update(deep_copy(vars(optimizer), copies))
    detach_schedulers(twin)
    if inspect.isfunction(vars(twin).get("step")):
        raise OptionsError("the optimizer's step was replaced: give a function of the model that makes the optimizer")
    state = vars(twin).get("state", {})
    for group in twin.param_groups:
        for parameter in state.keys() & group["params"]:
            state[parameter].update(place_state(state[parameter], parameter, group))
