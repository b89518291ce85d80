"""The optimizers of a manual step, which that step calls itself, as one optimizer for schedules and checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from nnlo.errors import OptionsError, TrainingError
from nnlo.observer import Observer
from nnlo.optim.clip import Clip
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.gradient_watch import AveragedGradients, GradientChanges
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer, explain_creation
from nnlo.optim.wrappers import read_defaults
from nnlo.tensors.gradients import GradientVector
from nnlo.tensors.named import find_parameter
from nnlo.tensors.structure import map_tensors
from nnlo.torch_compat import runs_step_hooks


class MeanRequest(NamedTuple):
    """The occasion on which a worker asks for the mean of a gradient.

    Attributes:
        optimizer: The number of the optimizer that the gradient is for.
        loss: The loss of its closure; None outside a closure.
        is_explicit: Whether the step has called `nnlo.average_gradients`.
        is_averaged: Whether this worker's gradient is the mean already. If that holds for all workers, none is sent.
    """

    optimizer: int
    loss: float | None = None
    is_explicit: bool = False
    is_averaged: bool = False


#: Replaces a gradient, shape (k,), by its mean over the workers, and returns the mean of the request's loss.
Average: TypeAlias = Callable[[MeanRequest, Tensor], float]


def as_list(optimizers: Any) -> list[Any]:
    """What `get_optimizer` has returned, as a list."""
    return list(optimizers) if isinstance(optimizers, list | tuple) else [optimizers]


def describe_unfrozen(optimizer: Optimizer, frozen: Mapping[nn.Parameter, str]) -> str:
    """The fault if a step of `optimizer` would train one of `frozen`, which are not exchanged; else an empty string."""
    if frozen:
        for parameter in _list_parameters(optimizer):
            if parameter in frozen and parameter.grad is not None:
                return (
                    f"the step trains '{frozen[parameter]}', which was frozen when the model was built: build it "
                    "trainable, and freeze it in the step"
                )
    return ""


def _list_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class _Member(ModuleOptimizer):
    """One of the optimizers, on the parameters of the model itself."""

    def _choose_module(self) -> nn.Module:
        return self._model.module


class _AllGroups(Optimizer):
    """Has copies of the parameter groups of several optimizers, for a scheduler or a callback to change."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        super().__init__([torch.zeros(1, device="cpu")], {})
        first, *others = map(read_defaults, optimizers)
        self.defaults = {key: first[key] for key in first if all(key in other for other in others)}
        self.param_groups = [dict(group) for optimizer in optimizers for group in optimizer.param_groups]


class OptimizerSet(FlatOptimizer):
    """Before one of the optimizers steps, and after each call of its closure, its gradients are averaged and clipped.

    Args:
        name: what messages call them.
        create: creates one torch optimizer, or a list of them, for a model.
        clip: the clipping, for each optimizer by itself.

    Attributes:
        given: the third argument of the step.
        changes: if set, looks for changes of the gradients before their averaging.
        on_evaluation: called after each evaluation of a closure.
        optimizer: takes no steps, and has the initial groups of all optimizers in their order.

    Raises:
        OptionsError: if `create` fails, or gives something that cannot be used.
    """

    has_known_state = False

    def __init__(self, name: str, create: Callable[[nn.Module], Any], model: OptimizedModel, clip: Clip) -> None:
        module = model.module
        self._name = name
        self._create = partial(create, module)
        self._slots = {find_parameter(module, slot.name): slot for slot in model.layout.parameters}
        self._untrained = {value: key for key, value in module.named_parameters() if value not in self._slots}
        self._average: tuple[Average, Tensor] | None = None
        self._averaged = AveragedGradients()
        self.changes: GradientChanges | None = None
        self.on_evaluation: Callable[[], None] = lambda: None
        self.given = self._create_hooked()
        own = OptimizedModel((), module, model.layout)
        self._optimizers = [
            _Member(name, partial(self._select, index), own, clip) for index in range(len(as_list(self.given)))
        ]
        super().__init__(_AllGroups(as_list(self.given)), (), clip)

    def _create_hooked(self) -> Any:
        with explain_creation(self._name):
            given = self._create()
        for index, optimizer in enumerate(as_list(given)):
            if runs_step_hooks(optimizer):
                optimizer.register_step_pre_hook(partial(self._before_step, index))
            else:
                optimizer.step = partial(self._call_step, index, optimizer, optimizer.step)
        return given

    def _call_step(self, index: int, optimizer: Optimizer, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        args, kwargs = self._before_step(index, optimizer, (optimizer, *args), kwargs)
        return step(*args[1:], **kwargs)

    def _select(self, index: int, module: nn.Module) -> Any:
        return as_list(self.given)[index]

    def copy_initial_groups(self) -> Optimizer:
        """A copy of `optimizer`, so that trying a scheduler leaves the initial rates as they are."""
        return _AllGroups([self.optimizer])

    def average_with(self, average: Average, memory: Tensor) -> None:
        """From now on, average gradients with that function, in `memory`, which is as long as the weights."""
        self._average = (average, memory)

    @contextmanager
    def follow_batch(self) -> Iterator[None]:
        """A context for one call of the step. Nothing is remembered beyond it, so a checkpoint needs none of that."""
        if self.changes:
            self.changes.begin_batch(self._slots)
        try:
            yield
        finally:
            self._averaged.end_batch()
            if self.changes:
                self.changes.end_batch()

    @torch.no_grad()
    def average_now(self, index: int) -> None:
        """Average the gradients of the optimizer with this number ahead of its step, if there is averaging."""
        if self._average:
            parameters = self._select_trained(index)
            self._average_gradients(MeanRequest(index, is_explicit=True), parameters)
            self._averaged.add(parameters)

    def _before_step(
        self, index: int, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        self._prepare_gradients(index, None)
        if len(args) > 1 and callable(args[1]):
            args = (args[0], partial(self._evaluate, index, args[1]), *args[2:])
        elif kwargs.get("closure"):
            kwargs = {**kwargs, "closure": partial(self._evaluate, index, kwargs["closure"])}
        return args, kwargs

    def _evaluate(self, index: int, closure: Callable[[], Any]) -> Any:
        loss = closure()
        self._optimizers[index].evaluations += 1
        self.evaluations += 1
        self.on_evaluation()
        mean = self._prepare_gradients(index, float(loss.detach() if isinstance(loss, Tensor) else loss or 0.0))
        if mean is None or loss is None:
            return loss
        return torch.full_like(loss, mean) if isinstance(loss, Tensor) else mean

    @torch.no_grad()
    def _prepare_gradients(self, index: int, loss: float | None) -> float | None:
        """Give an optimizer's parameters the gradients to step with; returns the mean loss, if there is averaging."""
        if fault := describe_unfrozen(self._optimizers[index].optimizer, self._untrained):
            raise TrainingError(fault)
        parameters = self._select_trained(index)
        if self.frozen:
            for parameter in parameters:
                if any(start <= self._slots[parameter].offset < stop for start, stop in self.frozen):
                    parameter.grad = None
        mean = None
        if self._average:
            request = MeanRequest(index, loss, is_averaged=self._averaged.take(parameters))
            mean = self._average_gradients(request, parameters)
        if Observer.current:
            gradients = [parameter.grad for parameter in parameters]
            Observer.current.see_step(parameters, gradients, index, len(self._optimizers))
        if self._clip.value is not None and any(parameter.grad is not None for parameter in parameters):
            nn.utils.clip_grad_value_(parameters, self._clip.value)
        if self._clip.norm is not None:
            nn.utils.clip_grad_norm_(parameters, self._clip.norm)
        return mean

    def _select_trained(self, index: int) -> list[nn.Parameter]:
        optimizer = self._optimizers[index].optimizer
        return [parameter for parameter in _list_parameters(optimizer) if parameter in self._slots]

    def _average_gradients(self, request: MeanRequest, parameters: Sequence[nn.Parameter]) -> float:
        assert self._average is not None
        clipped = self.changes.find_clipped(request.optimizer, parameters) if self.changes else {}
        average, memory = self._average
        gradients = GradientVector({parameter: self._slots[parameter] for parameter in parameters}, memory)
        gradients.pack()
        mean = average(request, gradients.vector)
        gradients.clear()  # the step may still use the old tensors
        gradients.unpack(gradients.find_marked(range(len(gradients.parameters))))
        if self.changes and clipped:
            self.changes.report(clipped)
        return mean

    def step(self, vector: Tensor, gradient: Tensor) -> None:
        """Does nothing: the manual step has changed the weights already."""

    @property
    def lr(self) -> float:
        return self._optimizers[0].lr

    def state_tensors(self) -> Iterator[tuple[dict[str, Any], str, Tensor]]:
        return chain.from_iterable(member.state_tensors() for member in self._optimizers)

    def reset(self) -> None:
        """Create the optimizers anew, for the model as it was built."""
        for parameter in self._slots:
            parameter.requires_grad = True
            parameter.grad = None
        self.given = self._create_hooked()
        for member in self._optimizers:
            member.reset()

    def scale(self, factor: float) -> None:
        self.factor = factor
        for member in self._optimizers:
            member.scale(factor)

    def set_group_settings(self, settings: Sequence[Mapping[str, Any]]) -> None:
        remaining = iter(settings)
        for member in self._optimizers:
            member.set_group_settings(list(islice(remaining, len(member.optimizer.param_groups))))

    def state_dict(self) -> dict[str, Any]:
        return {"optimizers": [member.state_dict() for member in self._optimizers]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises OptionsError if the state is that of other optimizers."""
        self.adopt_state(map_tensors(state, torch.clone))

    def adopt_state(self, state: dict[str, Any]) -> None:
        if len(state.get("optimizers", ())) != len(self._optimizers):
            raise OptionsError(
                "--restore: the step has other optimizers than in the checkpoint: create them as before, or "
                "start from --weights"
            )
        for member, saved in zip(self._optimizers, state["optimizers"], strict=True):
            member.adopt_state(saved)
        self.factor = self._optimizers[0].factor
        self.evaluations = sum(member.evaluations for member in self._optimizers)
