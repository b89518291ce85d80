"""Any torch optimizer, on the parameters of a model, which become views of the flat vector for each step.

A user's function that makes the optimizer gets the model itself, and must leave it as it is. `ClosureOptimizer` is for
optimizers that evaluate the loss and its gradient several times in a step, such as L-BFGS and SAM.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from nnlo.adapter import adapter_of
from nnlo.errors import NnloError, OptionsError, TrainingError, describe_with_location
from nnlo.optim.clip import Clip
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.fusing import FUSED_CLASSES, FusedSteps
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.muon import Muon
from nnlo.optim.saved_state import list_attributes, load_optimizer, place_state, save_optimizer
from nnlo.tensors.hooks import list_hook_tables
from nnlo.tensors.missing import MissingFinder
from nnlo.tensors.named import (
    as_bytes,
    as_real,
    copy_structure,
    find_parameter,
    named_tensors,
    with_data,
    without_values,
)
from nnlo.tensors.structure import map_tensors
from nnlo.torch_compat import list_step_hooks, runs_step_hooks

#: The settings of a group that schedules change.
_SCHEDULED = ("lr", "momentum", "betas")
#: torch's classes whose state is tensors that start at 0, except for NAdam's "mu_product".
_ZERO_STATE = ("Adadelta", "Adafactor", "Adam", "Adamax", "AdamW", "Muon", "NAdam", "RAdam", "RMSprop", "SGD")
#: torch's classes that step each parameter by itself, and keep all their state by parameter.
_SEPARABLE = (*_ZERO_STATE, "Adagrad", "ASGD", "Rprop")


@contextmanager
def explain_creation(name: str) -> Iterator[None]:
    """Turn a failure to create the optimizer of that name into an OptionsError."""
    try:
        yield
    except NnloError:
        raise
    except Exception as error:
        raise OptionsError(f"optimizer '{name}' cannot be created: {describe_with_location(error)}") from error


class NeedsClosure(OptionsError):
    """An optimizer cannot step without a closure; it may or may not with one."""


class ModuleOptimizer(FlatOptimizer):
    """An optimizer that sees each parameter with its shape, and whose public `step` is called, hooks included.

    A user's function is called with the model itself. If it returns one of torch's classes without hooks, that is
    moved to stand-ins for the parameters, so that a master can validate the model in another thread. Any other result
    may reach the model by ways of its own, and so borrows the model's parameters for each step.

    Args:
        name: what messages call it.
        create: creates the torch optimizer for a model.
        device: where the vectors are, which need not be where the model is.
        may_fuse: says of a class whether its steps may be fused there, if the user has left that open.

    Attributes:
        borrows_parameters: whether a step uses the model's own parameters.

    Raises:
        OptionsError: if `create` fails, or gives something that cannot be used.
    """

    def __init__(
        self,
        name: str,
        create: Callable[[nn.Module], Any],
        model: OptimizedModel,
        clip: Clip,
        device: torch.device | str = "cpu",
        may_fuse: Callable[[type[Optimizer]], bool] = lambda kind: False,
    ) -> None:
        self._device = device
        self._may_fuse = may_fuse
        self._name = name
        self._create = create
        self._model = model
        super().__init__(self._create_optimizer(), (), clip)
        self._finder = MissingFinder(model.layout.parameters, model.missing)

    def _create_optimizer(self) -> torch.optim.Optimizer:
        with explain_creation(self._name):
            if self._model.gives_module:
                self._module = self._model.module
                optimizer, self._frozen_names = _call_with_model(self._name, self._create, self._module)
            else:
                self._module = self._choose_module()
                optimizer = self._create(self._module)
                self._frozen_names = set()
        adapter_of(self._module).adapt_optimizer(optimizer)
        known = set(self._module.parameters())
        if any(parameter not in known for group in optimizer.param_groups for parameter in group["params"]):
            raise OptionsError(
                f"optimizer '{self._name}' holds a tensor that is not a parameter of the model it was given: create "
                "the optimizer from the function's argument, and make all that is trained a part of the model"
            )
        is_torchs = type(optimizer).__module__.startswith("torch.optim.") and not _has_hooks(optimizer)
        self.has_known_state = _has_class_among(optimizer, _ZERO_STATE) and not _has_hooks(optimizer)
        self.borrows_parameters = self._model.gives_module and not is_torchs
        if self._model.gives_module and is_torchs:
            self._module = self._choose_module()
            stand_ins = dict(zip(self._model.module.parameters(), self._module.parameters(), strict=True))
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    if parameter in optimizer.state:
                        stand_in = stand_ins[parameter]
                        optimizer.state[stand_in] = place_state(optimizer.state.pop(parameter), stand_in, group)
                group["params"][:] = [stand_ins[parameter] for parameter in group["params"]]  # LBFGS keeps this list
        self._parameters = [(find_parameter(self._module, slot.name), slot) for slot in self._model.layout.parameters]
        if self._module is not self._model.module:  # each step brings the weights
            for parameter, _ in self._parameters:
                parameter.data = without_values(parameter)
        self._put_aside: list[tuple[Tensor, Tensor | None]] = []
        self._given_attributes = list_attributes(optimizer)
        self._given_groups = [dict(group) for group in optimizer.param_groups]
        self._fused: FusedSteps | None = None
        if type(optimizer) in FUSED_CLASSES and not _has_hooks(optimizer):  # a hook may lay out a gradient anew
            trained = {parameter for parameter, slot in self._parameters if slot.name not in self._frozen_names}
            self._fused = FusedSteps(optimizer, trained, self._may_fuse(type(optimizer)))
        return optimizer

    def _choose_module(self) -> nn.Module:
        def convert(tensor: Tensor) -> Tensor:
            is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
            return with_data(tensor, tensor.data if is_frozen else tensor.data.to(self._device))

        return copy_structure(self._model.module, convert)

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        step: Callable[..., object] = self._fused.step if self._fused else self.optimizer.step
        if self._condition is not None and self.skips_on_device:
            step = partial(step, found_inf=self._condition.logical_not().float())
        elif self._condition is not None and not self._condition:
            self._finder.log.take()
            return
        try:
            self._step_with(step, vector, gradient)
        except Exception as error:
            raise TrainingError(f"optimizer '{self._name}' has failed: {describe_with_location(error)}") from error

    @property
    def skips_on_device(self) -> bool:
        return self._fused is not None and self._fused.can_skip

    def check_step(self) -> None:
        """Take a trial step, which spoils the state. Raises OptionsError if it fails, or changes what is not trained.

        Hooks run only if the model has tensors that they must not change.
        """
        layout = self._model.layout
        trained = {slot.name for slot in layout.parameters}
        others = named_tensors(self._module).items() if _has_hooks(self.optimizer) else ()
        before = {name: as_bytes(tensor).clone() for name, tensor in others if name not in trained}
        step = type(self.optimizer).step
        if not before and runs_step_hooks(self.optimizer):
            step = step.__wrapped__  # type: ignore[attr-defined]
        vector = self._copy_weights()
        gradient = torch.randn(layout.numel, generator=torch.Generator().manual_seed(0), device="cpu").to(vector)
        try:
            self._step_with(lambda: step(self.optimizer), vector, gradient)
        except Exception as error:
            raise NeedsClosure(f"optimizer '{self._name}' cannot step ({describe_with_location(error)})") from error
        after = named_tensors(self._module)
        if changed := [name for name, old in before.items() if not torch.equal(old, as_bytes(after[name]))]:
            raise OptionsError(
                f"optimizer '{self._name}' changes '{changed[0]}', which is not trained: do that in the model's "
                "forward() instead of a step hook"
            )

    def _copy_weights(self) -> Tensor:
        """The model's weights as a new flat vector."""
        vector = torch.zeros(self._model.layout.numel, dtype=self._model.layout.dtype, device=self._device)
        for slot in self._model.layout.parameters:
            slot.view(vector).copy_(as_real(find_parameter(self._model.module, slot.name).detach()))
        return vector

    def _step_with(self, step: Callable[[], object], vector: Tensor, gradient: Tensor) -> None:
        if self.borrows_parameters:
            self._put_aside = [(parameter.data, parameter.grad) for parameter, _ in self._parameters]
        try:
            for parameter, slot in self._parameters:
                parameter.data = self._convert_like(slot.view(vector), parameter)
            self._set_gradients(gradient)
            step()
            self._write_back(vector)
        finally:
            for parameter, _ in self._parameters:
                parameter.grad = None
            self._swap_borrowed()
            self._put_aside = []

    def _swap_borrowed(self) -> None:
        """During a step, give the model the weights and gradients that it had before, or take them away again."""
        for index, (data, gradient) in enumerate(self._put_aside):
            parameter, _ = self._parameters[index]
            self._put_aside[index] = (parameter.data, parameter.grad)
            parameter.data = data
            parameter.grad = gradient

    def _set_gradients(self, gradient: Tensor) -> None:
        if self._model.keeps_missing:
            missing = {slot.name for slot in self._finder(gradient, self.frozen)}
        else:  # the marks get lost, so a parameter has no gradient if it seems unused and has zeros
            unused = [slot for slot in self._finder.slots if slot.name in self._model.unused]
            are_used = torch.stack([slot.view(gradient).any() for slot in unused]).tolist() if unused else []
            missing = {slot.name for slot, is_used in zip(unused, are_used, strict=True) if not is_used}
        missing |= self._frozen_names
        self._clip(gradient)
        for parameter, slot in self._parameters:
            parameter.grad = None if slot.name in missing else self._convert_like(slot.view(gradient), parameter)

    def _convert_like(self, view: Tensor, parameter: Tensor) -> Tensor:
        """A parameter's part of a flat vector in the parameter's type: the view itself, if that is the same."""
        if self.borrows_parameters:  # the model stays on its device
            view = view.to(parameter.device)
        if parameter.is_complex():
            return torch.view_as_complex(view.to(parameter.dtype.to_real(), copy=True))
        return view.to(parameter.dtype)

    def _write_back(self, vector: Tensor) -> None:
        """Copy the parameters to `vector` that have another type, or to whose `data` the step has assigned."""
        start = vector.data_ptr()
        for parameter, slot in self._parameters:
            if parameter.data_ptr() != start + slot.offset * vector.itemsize:
                slot.view(vector).copy_(as_real(parameter.detach()))

    def outline_state(self) -> None:
        """Outline the state of the parameters that have none yet, one at a time, if `has_known_state`."""
        if self.has_known_state:
            for parameter, _ in self._parameters:
                if self.optimizer.state.get(parameter):
                    continue
                data = parameter.data
                parameter.data = torch.zeros_like(parameter)
                parameter.grad = torch.ones_like(parameter)
                self.optimizer.step()
                parameter.data = data
                parameter.grad = None
                state = self.optimizer.state.get(parameter, {})
                for name, value in state.items():
                    state[name] = value.new_full((), name == "mu_product").expand(value.shape)

    def state_tensors(self) -> Iterator[tuple[dict[str, Any], str, Tensor]]:
        for parameter, _ in self._parameters:
            state = self.optimizer.state.get(parameter, {})
            yield from ((state, name, state[name]) for name in sorted(state) if isinstance(state[name], Tensor))

    def reset(self) -> None:
        """Create the optimizer anew, since it may keep state anywhere; what schedules have set stays."""
        fresh = self._create_optimizer()
        for old, new, given in zip(self.optimizer.param_groups, fresh.param_groups, self._given_groups, strict=True):
            kept = {key: value for key, value in old.items() if key in _SCHEDULED or key not in new}
            new.update(kept)
            given.update(kept)
        self.optimizer = fresh

    def _update_group(self, index: int, settings: Mapping[str, Any]) -> None:
        super()._update_group(index, settings)
        self._given_groups[index].update(settings)

    def state_dict(self) -> dict[str, Any]:
        """Of settings and attributes, only those that the optimizer has changed itself: others may be given anew."""
        saved = save_optimizer(self.optimizer, [parameter for parameter, _ in self._parameters])
        state = saved["optimizer"]
        if self._fused:
            state["state"] = self._fused.to_unfused_state(state["state"])
        groups = zip(state["param_groups"], self._given_groups, strict=True)
        attributes = saved["attributes"]
        containers = {path: value for path, value in attributes.items() if isinstance(value, list | tuple | dict)}
        return saved | {
            "optimizer": {**state, "param_groups": [_find_changed(group, given) for group, given in groups]},
            "attributes": _find_changed(attributes, self._given_attributes) | containers,
            "factor": self.factor,
            **({"evaluations": self.evaluations} if self.evaluations else {}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the state. Raises OptionsError if it was saved for other parameter groups."""
        self.adopt_state(map_tensors(state, torch.clone))

    def adopt_state(self, state: dict[str, Any]) -> None:
        saved = state.get("optimizer", {"param_groups": []})
        groups = self.optimizer.param_groups
        if [len(group["params"]) for group in saved["param_groups"]] != [len(group["params"]) for group in groups]:
            raise OptionsError(
                f"--restore: optimizer '{self._name}' has other parameter groups than in the checkpoint: create "
                "it as before, or start from --weights"
            )
        self._finder.log.void()  # the next step may use a restored sum
        self._set_rates(state["factor"])
        self.evaluations = state.get("evaluations", 0)
        existing = dict(self.optimizer.state) if self.has_known_state else {}
        load_optimizer(self.optimizer, state, [parameter for parameter, _ in self._parameters])
        for parameter, tensors in existing.items():  # they may lie in shared memory
            loaded = self.optimizer.state[parameter]
            loaded.update({name: value.copy_(loaded.get(name, value)) for name, value in tensors.items()})
        if self._fused:
            self._fused.note_loaded_state()


def _has_hooks(optimizer: torch.optim.Optimizer) -> bool:
    return "step" in vars(optimizer) or bool(list_step_hooks(optimizer))


def _has_class_among(optimizer: torch.optim.Optimizer, names: Sequence[str]) -> bool:
    """Whether the optimizer's class is nnlo's Muon or one of torch's with these names, and no subclass."""
    return type(optimizer) in (Muon, *(getattr(torch.optim, name, None) for name in names))


def explain_inseparable(optimizer: torch.optim.Optimizer) -> str:
    """Why copies of the optimizer that each step some parameters may give other weights; empty if they do not."""
    if not _has_class_among(optimizer, _SEPARABLE):
        return f"nnlo does not know the step of the class {type(optimizer).__module__}.{type(optimizer).__name__}"
    if list_step_hooks(optimizer):
        return "it has step hooks"
    if "step" in vars(optimizer):
        return "its step() has been replaced, as by a scheduler"
    return ""


def _find_changed(values: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of `values` that have been replaced, or may have changed in place."""
    return {
        key: value
        for key, value in values.items()
        if key not in given or value is not given[key] or isinstance(value, Tensor)
    }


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


def _call_with_model(name: str, create: Callable[[nn.Module], Any], module: nn.Module) -> tuple[Optimizer, set[str]]:
    """Return an optimizer for the model itself, and the names of the parameters that `create` has frozen.

    The model's hooks and frozen parameters are the same afterwards. Raises OptionsError for an unfit function.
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


class ClosureOptimizer(ModuleOptimizer):
    """An optimizer whose `step` is given a closure."""

    def minimize(self, vector: Tensor, gradient: Tensor, loss: float, evaluate: Callable[[], float]) -> None:
        """Take a step.

        Some optimizers expect a gradient before they call the closure, and others call it first. So the first
        evaluation is done in advance, and answers the first call unless the weights have moved by then.

        Args:
            vector: the weights, shape (n,), which are changed in place.
            gradient: their gradient, shape (n,).
            loss: their loss.
            evaluate: writes the gradient at `vector` to `gradient`, and returns the loss.
        """
        start: Tensor | None = vector.clone()

        def closure() -> Tensor:
            nonlocal start, loss
            own = vector.clone()  # the optimizer may have put this memory aside, and given the parameters another
            self._write_back(vector)
            if start is None or not torch.equal(start, vector):
                self._swap_borrowed()
                try:
                    loss = evaluate()
                finally:
                    self._swap_borrowed()
                self.evaluations += 1
            start = None
            vector.copy_(own)
            self._set_gradients(gradient.clone())
            return torch.tensor(loss, dtype=vector.dtype, device="cpu")

        self.evaluations += 1
        self._step_with(lambda: self.optimizer.step(closure), vector, gradient.clone())  # type: ignore[arg-type]

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """Does nothing: `minimize` has changed the weights already."""

    def check_step(self) -> None:
        """Take a trial step on half the squared norm of the weights. Raises OptionsError if it fails."""
        vector = self._copy_weights()
        gradient = torch.empty_like(vector)

        def evaluate() -> float:
            return float(gradient.copy_(vector).square().sum()) / 2

        try:
            self.minimize(vector, gradient, evaluate(), evaluate)
        except Exception as error:
            raise OptionsError(
                f"optimizer '{self._name}' cannot step ({describe_with_location(error)}): correct its settings, or "
                "choose one whose step() takes dense gradients"
            ) from error
