"""Calls that draw random numbers, from torch, NumPy or Python, in one form in which the check can repeat them."""

from __future__ import annotations

import copy
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from nnlo.torch_compat import operator_schema

Arguments = tuple[Any, dict[str, Any]]
Shape = tuple[int, ...]

#: The operators whose result depends on the shape of a tensor, but not on its values.
_NOISE = {"rand", "rand_like", "randn", "randn_like", "uniform_", "normal_", "exponential_"}
_PERMUTATIONS = {"randperm", "permutation", "shuffle"}
_SEED_BYTES = 7
#: Seeds from here on are too large for nnlo to take them for the script's.
LEAST_SEED = 1 << 62
#: These are bound before the check replaces the functions of the modules.
_NUMPY_BYTES = np.random.bytes
_PYTHON_BYTES = random.randbytes


class Rows(NamedTuple):
    """Where a worker's draw, of the shape `part`, lies in the draw of the global batch, of the shape `whole`."""

    part: Shape
    whole: Shape
    axis: int
    start: int

    @property
    def slices(self) -> tuple[slice, ...]:
        return (*[slice(None)] * self.axis, slice(self.start, self.start + self.part[self.axis]))


def map_arguments(value: Any, function: Callable[[Any], Any]) -> Any:
    """An operator's arguments, with `function` applied to each of them and to each tensor of a list."""
    if isinstance(value, dict):
        return {name: map_arguments(item, function) for name, item in value.items()}
    if type(value) is tuple or (isinstance(value, list) and any(isinstance(item, Tensor) for item in value)):
        return type(value)(map_arguments(item, function) for item in value)
    return function(value)


class RandomCall(ABC):
    """A call with its arguments. Apart from `take_seed` and `run`, its methods draw from the global generators.

    Attributes:
        name: The name of the function.
        generator: The generator that the script has passed, if any.
    """

    name: str
    generator: torch.Generator | None = None

    @property
    def is_permutation(self) -> bool:
        return self.name in _PERMUTATIONS

    @property
    def is_noise(self) -> bool:
        """Whether `make_constant` works."""
        return False

    @abstractmethod
    def take_seed(self) -> int:
        """Draw a seed from the generator that the call would use."""

    @abstractmethod
    def run(self) -> Any:
        """Make the call as the script has written it."""

    @abstractmethod
    def draw(self) -> Any:
        """Make the call, which may be repeated."""

    @abstractmethod
    def draw_whole(self, rows: Rows) -> Any:
        """Make the call for the global batch."""

    @abstractmethod
    def measure(self, result: Any) -> Shape | None:
        """The shape of the numbers that were drawn; None if the result does not show them."""

    def make_constant(self, result: Any) -> Any:
        """The result with one number in all its elements."""
        raise NotImplementedError

    def overwrite(self, result: Any, values: Any) -> Any:
        """What the call has to return if its numbers are to be `values`."""
        return values


class OperatorCall(RandomCall):
    """A random operator of torch."""

    def __init__(self, operator: Any, arguments: Arguments) -> None:
        self._operator = operator
        self._arguments = arguments
        self.name = operator_schema(operator).name.removeprefix("aten::")
        self.generator = next(filter(_is_generator, (*arguments[0], *arguments[1].values())), None)

    @property
    def is_noise(self) -> bool:
        return self.name in _NOISE or self.name == "bernoulli_"

    def is_dropout(self, module: str) -> bool:
        """Whether this is the dropout of one of torch's layers or of its attention, if `module` is the caller."""
        if self.name != "bernoulli_":
            return self.name == "native_dropout"
        shape = self._arguments[0][0].shape
        return module.startswith("torch.nn.") or (len(shape) > 3 and min(shape[1:]) > 1)

    def keep_all(self) -> Any:
        """The result of a dropout that drops nothing. In training, CUDA's kernel drops a few even at p = 0."""
        tensor = self._arguments[0][0]
        return tensor.fill_(1) if self.name == "bernoulli_" else self._operator(tensor, 0.0, False)

    def take_seed(self) -> int:
        device = self.generator.device if self.generator else "cpu"
        return LEAST_SEED | int(torch.randint(256**_SEED_BYTES, (), generator=self.generator, device=device))

    def run(self) -> Any:
        return self._operator(*self._arguments[0], **self._arguments[1])

    def draw(self, change: Callable[[Any], Any] = lambda item: item) -> Any:
        args, kwargs = map_arguments(self._arguments, lambda item: None if _is_generator(item) else change(item))
        return self._operator(*args, **kwargs)

    def draw_whole(self, rows: Rows) -> Any:
        return self.draw(lambda item: _extend(item, rows))

    def measure(self, result: Any) -> Shape | None:
        keeps_noise_in_argument = self.name.startswith("rrelu")
        return tuple(result.shape) if isinstance(result, Tensor) and not keeps_noise_in_argument else None

    def make_constant(self, result: Any) -> Any:
        if self.name == "bernoulli_":
            return result.fill_(1)
        return result.copy_(self.draw(lambda item: _shrink(item, list(result.shape))))

    def overwrite(self, result: Any, values: Any) -> Any:
        return result.copy_(values)


class FunctionCall(RandomCall):
    """A method of NumPy's or Python's global generator."""

    def __init__(self, method: Any, arguments: Arguments) -> None:
        self._method = method
        self._args, self._kwargs = arguments
        self.name = method.__name__
        self._is_of_python = isinstance(getattr(method, "__self__", None), random.Random)
        self._shuffled = [*self._args, *self._kwargs.values()][0] if self.name == "shuffle" else None
        self._first_order: Any = copy.copy(self._shuffled)

    def take_seed(self) -> int:
        return LEAST_SEED | int.from_bytes((_PYTHON_BYTES if self._is_of_python else _NUMPY_BYTES)(_SEED_BYTES))

    def run(self) -> Any:
        return self._method(*self._args, **self._kwargs)

    def draw(self) -> Any:
        if isinstance(self._shuffled, list | np.ndarray):
            self._shuffled[:] = self._first_order
        return self.run()

    def draw_whole(self, rows: Rows) -> Any:
        """The size is all arguments, or else the last argument that looks like it."""
        if self.name in ("rand", "randn"):
            return self._method(*rows.whole)
        values: list[Any] = [*self._args, *self._kwargs.values()]
        for index, value in reversed(list(enumerate(values))):
            if (tuple(value) if isinstance(value, tuple | list) else (value,) * isinstance(value, int)) == rows.part:
                values[index] = rows.whole[0] if isinstance(value, int) else rows.whole
                break
        count = len(self._args)
        return self._method(*values[:count], **dict(zip(self._kwargs, values[count:], strict=True)))

    def measure(self, result: Any) -> Shape | None:
        if self._shuffled is not None:
            return (len(self._shuffled),)
        if self._is_of_python:
            return (len(result),) if self.name in ("sample", "choices") else ()
        return result.shape if isinstance(result, np.ndarray) else ()


def _is_generator(argument: Any) -> bool:
    return isinstance(argument, torch.Generator)


def _shrink(argument: Any, shape: list[int]) -> Any:
    """The argument for drawing one number."""
    if isinstance(argument, Tensor):
        return argument.new_empty(1)
    return [1] if argument == shape else argument


def _extend(argument: Any, rows: Rows) -> Any:
    """The argument for drawing the global batch. The other workers' rows get the parameters of the nearest own row."""
    part, whole, axis, start = rows
    if not isinstance(argument, Tensor):
        return list(whole) if argument == list(part) else argument
    if argument.shape[axis : axis + 1] != (part[axis],):
        return argument
    nearest = (torch.arange(whole[axis], device=argument.device) - start).clamp(0, part[axis] - 1)
    return argument.index_select(axis, nearest)
