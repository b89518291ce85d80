"""The call that an export traces a model with.

A call may have keywords, and values that are no tensors. An export takes only the arguments that hold tensors, by
position and in the order of the parameters of `forward`. The other values become constants of its graph.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.model.inputs import name_arguments, spread_arguments
from nnlo.tensors.structure import list_children, list_held_tensors, map_tensors


def copy_to_host(value: Any) -> Any:
    """The value with tensors of their own on the CPU. A tensor that is passed twice thus becomes two inputs."""
    return map_tensors(value, lambda tensor: tensor.detach().cpu().clone())


@dataclass(frozen=True)
class ExampleCall:
    """The arguments of a call of a model, on the CPU. `batch_axes`: for each tensor, those that grow with the batch."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    batch_axes: Mapping[Tensor, tuple[int, ...]]

    @classmethod
    def of_rows(cls, args: Sequence[Any], kwargs: Mapping[str, Any] = {}) -> ExampleCall:
        """A call whose first tensor with an axis has a row for each sample, as have all others of its length."""
        call = copy_to_host((tuple(args), dict(kwargs)))
        lengths = [len(tensor) for tensor in list_held_tensors(call) if tensor.ndim]
        if len(set(lengths)) == 1:  # two samples, since the exporters would treat a batch size of one as a constant
            call = map_tensors(call, lambda tensor: torch.cat([tensor[:2]] * 2)[:2] if tensor.ndim else tensor)
        tensors = list_held_tensors(call)
        rows = next((tensor.shape[:1] for tensor in tensors if tensor.ndim), None)
        return cls(call[0], call[1], {tensor: (0,) if tensor.shape[:1] == rows else () for tensor in tensors})

    @property
    def batch_size(self) -> int | None:
        """The size of the first axis that grows with the batch; None if there is none."""
        return next((tensor.shape[axes[0]] for tensor, axes in self.batch_axes.items() if axes), None)

    def list_constants(self, module: nn.Module) -> dict[str, Any]:
        """The arguments that hold no tensors, by name."""
        arguments = name_arguments(module, self.args, self.kwargs)
        return {name: value for name, value in arguments.items() if not list_held_tensors(value)}

    def bind(self, module: nn.Module) -> tuple[nn.Module, ExampleCall]:
        """The module to trace, and its call, whose arguments are positional and hold nothing but tensors.

        If `module` can be called so, it is not wrapped, and the export has the names of its `state_dict`.
        """
        arguments = name_arguments(module, self.args, self.kwargs)
        inputs = {name: _keep_tensors(value) for name, value in arguments.items() if list_held_tensors(value)}
        call = ExampleCall(tuple(inputs.values()), {}, self.batch_axes)
        _, keywords = spread_arguments(module, arguments, into_varargs=False)
        if not keywords and all(map(_holds_only_tensors, arguments.values())):
            return module, call
        return _CalledModel(module, arguments, list(inputs)), call

    def describe_shapes(self) -> tuple[Any, ...]:
        """The `dynamic_shapes` of the positional arguments, for torch's exporters."""
        sizes = {tensor.shape[axis] for tensor, axes in self.batch_axes.items() for axis in axes}
        # torch works out how axes of different sizes are related, as when a step flattens samples and time.
        batch = torch.export.Dim("batch") if len(sizes) == 1 else torch.export.Dim.AUTO
        shapes: tuple[Any, ...] = map_tensors(self.args, lambda tensor: dict.fromkeys(self.batch_axes[tensor], batch))
        return shapes

    def double(self, tensor: Tensor) -> Tensor:
        """One of the call's tensors, for twice the samples."""
        return tensor.repeat([1 + (axis in self.batch_axes[tensor]) for axis in range(tensor.ndim)])


def _holds_only_tensors(value: Any) -> bool:
    if type(value) in (dict, list, tuple):
        return bool(value) and all(map(_holds_only_tensors, list_children(value) or ()))
    return isinstance(value, Tensor)


def _keep_tensors(value: Any) -> Any:
    """The tensors of a value in plain dicts, lists and tuples, which an export can take without the model's source."""
    if isinstance(value, Tensor):
        return value
    if isinstance(value, Mapping):
        return {key: _keep_tensors(item) for key, item in value.items() if list_held_tensors(item)}
    items = [_keep_tensors(item) for item in list_children(value) or () if list_held_tensors(item)]
    return items if isinstance(value, list) else tuple(items)


class _CalledModel(nn.Module):
    """Takes the tensors of `arguments` under `names`, and calls `model` with them in the form of `arguments`."""

    def __init__(self, model: nn.Module, arguments: Mapping[str, Any], names: Sequence[str]) -> None:
        super().__init__()
        self.model = model
        self.training = model.training

        def forward(*inputs: Any) -> Any:
            tensors: Iterator[Tensor] = iter(list_held_tensors(inputs))
            args, kwargs = spread_arguments(model, map_tensors(arguments, lambda _: next(tensors)))
            return model(*args, **kwargs)

        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
        # The exporters name the inputs by this signature.
        vars(forward)["__signature__"] = inspect.Signature([inspect.Parameter(name, kind) for name in names])
        vars(self)["forward"] = forward
