"""Finds the call that an export traces the model with: the user's `export_inputs`, or else the call in a real step.

The step runs on two samples, and on the same two samples twice. The axes that differ are those of the batch, wherever
the step has put them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from nnlo.data.loader import Batch
from nnlo.errors import OptionsError
from nnlo.manager.data_probe import has_sample_rows, repeat_rows
from nnlo.model.builder import ModelPytorch
from nnlo.model.inputs import (
    as_positional,
    count_required_inputs,
    list_optional_labels,
    name_arguments,
    split_labels,
    spread_arguments,
)
from nnlo.model.inspect.kernel_asserts import eager_mode
from nnlo.model.inspect.state import SavedState
from nnlo.model.replica import batch_on_device
from nnlo.model.step.modes import eval_without_grad
from nnlo.model.user_code import user_code
from nnlo.runtime.rng import RngState, isolated_rng
from nnlo.storage.io.example_call import ExampleCall, copy_to_host
from nnlo.storage.io.export import INPUTS_ADVICE
from nnlo.tensors.structure import LABEL_NAMES, copy_trial_batch, list_held_tensors, list_non_tensors
from nnlo.training.plan.job_plan import JobPlan


class _Arguments(NamedTuple):
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    @property
    def shapes(self) -> list[tuple[torch.Size, torch.dtype]]:
        return [(tensor.shape, tensor.dtype) for tensor in list_held_tensors(self)]


class _ModelHasRun(BaseException):
    """Ends a step after its call of the model. No `except Exception` of the step may take it for a failure."""


def read_export_inputs(job: JobPlan, module: nn.Module) -> ExampleCall | None:
    """The call that the user's `export_inputs` describes; None if there is none. Raises OptionsError."""
    builder = job.builder
    given = builder.export_inputs
    source = builder.source if isinstance(builder, ModelPytorch) else None
    what, file = (source.what, source.file) if source else (builder.name, None)
    if callable(given):
        with RngState(), user_code(what, file):  # noise that is drawn for an export must not change the training
            given = given(module)
    if given is None:
        return None
    if isinstance(given, Mapping):
        call = _Arguments((), given)
    else:
        call = _Arguments(tuple(given) if isinstance(given, tuple | list) else (given,), {})
    if not _has_rows(call) or not all(isinstance(name, str) for name in call.kwargs):
        raise OptionsError(
            f"{what}: export_inputs must {'return' if callable(builder.export_inputs) else 'be'} the arguments of "
            "forward(): a tensor with a row for each sample, a tuple of arguments or a dict of keywords"
        )
    return ExampleCall.of_rows(*call)


def observe_call(job: JobPlan, module: nn.Module, batch: Batch, validates: bool = False) -> ExampleCall:
    """Return how the step first calls the model; the validation step if `validates`. This changes nothing.

    Raises:
        OptionsError: If the call is not known, or has an argument that can be neither an input nor a constant.
    """
    with SavedState(module, is_sparing=True) as state:
        watcher = _StepWatcher(job, state, validates)
        if has_sample_rows(batch):
            few, twice = (watcher.find_call(repeat_rows(batch, [0, 1] * repeats)) for repeats in (1, 2))
            if few and twice and (example := _compare(module, few, twice)):
                return example
        if call := watcher.find_call(batch) or _read_batch(job, module, batch):
            return ExampleCall.of_rows(*call)
    raise OptionsError(f"--export: the step does not show which tensors forward() takes: {INPUTS_ADVICE}")


def _has_rows(call: _Arguments) -> bool:
    lengths = [len(tensor) for tensor in list_held_tensors(call) if tensor.ndim]
    return bool(lengths and lengths[0])


def _keep(argument: Any) -> Any:
    """The argument as it is now: `forward` may take entries out of a dict or a list."""
    return argument.copy() if type(argument) in (dict, list) else argument


def _read_batch(job: JobPlan, module: nn.Module, batch: Batch) -> _Arguments | None:
    """The call with the batch's inputs as they are; None if they do not suit the first parameters of `forward`."""
    x = job.loss.step.name_inputs(batch.x)
    if batch.y is None:
        x, _ = split_labels(module, x)
    if isinstance(x, Mapping):
        x = {name: value for name, value in x.items() if name not in LABEL_NAMES}
    inputs = as_positional(module, x)
    return _Arguments(tuple(inputs), {}) if inputs else None


def _compare(module: nn.Module, few: _Arguments, twice: _Arguments) -> ExampleCall | None:
    """The example from the calls for some samples and for twice as many; None if these show no axis of the batch."""
    small, large = list_held_tensors(few), list_held_tensors(twice)
    if [tensor.ndim for tensor in small] != [tensor.ndim for tensor in large]:
        return None
    others = name_arguments(module, *twice)
    for name, value in name_arguments(module, *few).items():
        if not list_held_tensors(value) and not _is_same_constant(value, others.get(name)):
            raise OptionsError(
                f"--export: the step gives forward() a value for '{name}' that changes with the batch and is no "
                f"tensor, so an export would fix it: pass a tensor, or {INPUTS_ADVICE}"
            )
    axes = [
        tuple(axis for axis in range(one.ndim) if one.shape[axis] != other.shape[axis])
        for one, other in zip(small, large, strict=True)
    ]
    sizes = [tensor.shape[axis] for tensor, own in zip(small, axes, strict=True) for axis in own]
    if not sizes:
        return None
    args, kwargs = copy_to_host(few if min(sizes) > 1 else twice)  # the exporters treat a size of one as a constant
    return ExampleCall(args, kwargs, dict(zip(list_held_tensors((args, kwargs)), axes, strict=True)))


def _is_same_constant(one: Any, other: Any) -> bool:
    """Whether two values have the same numbers and texts. Other objects, such as functions, may be made anew."""
    kinds = (int, float, str, np.ndarray, np.generic)
    first, second = ([leaf for leaf in list_non_tensors(value) if isinstance(leaf, kinds)] for value in (one, other))
    return len(first) == len(second) and all(map(np.array_equal, first, second))


class _StepWatcher:
    """Runs the step and the model in eval mode, and undoes what they change."""

    def __init__(self, job: JobPlan, state: SavedState, validates: bool) -> None:
        self._job = job
        self._state = state
        self._module = state.module
        self._validates = validates

    def find_call(self, batch: Batch) -> _Arguments | None:
        """The arguments that the step gives the model for `batch`, without the labels of a loss; None if not known."""
        step = self._job.loss.step
        x, y = batch_on_device(batch, self._module)
        if step.micro_batching and batch.samples > max(4, step.micro_batching.most):
            x, y, _ = step.micro_batching.cut(x, y, None)[0]
        own_x, own_y = copy_trial_batch((x, y))  # a step may change its batch
        calls, _ = self._watch(lambda: step(self._module, own_x, own_y, self._validates))
        call = calls.get("") or self._match_layers(calls, Batch(x, y, batch.samples))
        call = call and self._drop_labels(call)
        return call if call and _has_rows(call) else None

    def _match_layers(self, calls: Mapping[str, _Arguments], batch: Batch) -> _Arguments | None:
        """The call with which `forward` gives its first layer what the step has given that layer in `calls`.

        No hook sees a step that calls `forward` itself, or only the layers, as Lightning modules often do.
        """
        layers = (call for name, call in calls.items() if not any(name.startswith(f"{other}.") for other in calls))
        for call in chain(self._list_batch_calls(batch), layers):
            own_calls, output = self._run_forward(call)
            first = next(iter(own_calls), None)
            if output is not None and (
                not first or (first in calls and calls[first].shapes == own_calls[first].shapes)
            ):
                return call
        return None

    def _list_batch_calls(self, batch: Batch) -> Iterator[_Arguments]:
        """The calls with the batch's inputs, and with as many of its arrays in a row as `forward` requires."""
        if call := _read_batch(self._job, self._module, batch):
            yield call
        tensors = list_held_tensors((batch.x, batch.y))
        count = max(1, count_required_inputs(self._module))
        for first in range(len(tensors) - count + 1):
            yield _Arguments(tuple(tensors[first : first + count]), {})

    def _drop_labels(self, call: _Arguments) -> _Arguments:
        """The call without optional labels, unless a user's step passes them for the output itself, as a condition."""
        arguments = name_arguments(self._module, *call)
        labels = list_optional_labels(self._module, arguments)
        if not labels:
            return call
        kept = {name: value for name, value in arguments.items() if name not in labels}
        without = _Arguments(*spread_arguments(self._module, kept))
        if not self._job.loss.step.function(self._validates):
            return without
        given, bare = (list_held_tensors(self._run_forward(one)[1]) for one in (call, without))
        gives_loss = any(tensor.ndim == 0 for tensor in given)
        is_same = len(given) == len(bare) and all(map(torch.equal, given, bare))
        return without if bare and (gives_loss or is_same) else call

    def _run_forward(self, call: _Arguments) -> tuple[dict[str, _Arguments], Any]:
        args, kwargs = copy_trial_batch(call)
        return self._watch(lambda: self._module(*args, **kwargs), is_step=False)

    def _watch(self, run: Callable[[], Any], is_step: bool = True) -> tuple[dict[str, _Arguments], Any]:
        """The first call of each submodule in `run`, by name, and the result; None for a failure.

        A step ends once the model has returned. That call has the name "", and replaces any that have failed, such as
        with a dict for a model that takes its one tensor.
        """
        calls: dict[str, _Arguments] = {}
        result = None

        def record(name: str, _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            if not name or name not in calls:
                calls[name] = _Arguments(tuple(map(_keep, args)), {key: _keep(value) for key, value in kwargs.items()})

        def stop(*_: object) -> None:
            raise _ModelHasRun

        with ExitStack() as stack:
            stack.enter_context(isolated_rng(0))
            stack.enter_context(self._state.undoing(locks_arrays=True))
            stack.enter_context(eager_mode())
            stack.enter_context(eval_without_grad(self._module))
            for name, layer in self._module.named_modules():
                if name or is_step:  # TorchScript hides the method
                    hook = partial(record, name)
                    stack.enter_context(
                        nn.Module.register_forward_pre_hook(layer, hook, prepend=True, with_kwargs=True)
                    )
            if is_step:
                stack.enter_context(nn.Module.register_forward_hook(self._module, stop))
            # A step may need training mode, or more samples.
            with suppress(Exception), suppress(_ModelHasRun):
                result = run()
        return calls, result
