"""Wraps calls to the random functions of torch, NumPy and Python in one interface, so the check can repeat them."""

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

#: The operators whose first argument is the mean, or the largest value, of each number that they draw.
_DRAWN_AROUND = {"poisson", "_standard_gamma", "binomial"}
_DIRICHLET = "_sample_dirichlet"
_PERMUTATIONS = {"randperm", "permutation", "shuffle"}
_SEED_BYTES = 7
#: The check's seeds are at least this large, so that nnlo does not mistake them for seeds that the script has set.
LEAST_SEED = 1 << 62
#: These are bound before the check replaces the functions of the modules.
_NUMPY_BYTES = np.random.bytes
_PYTHON_BYTES = random.randbytes


class Rows(NamedTuple):
    """The position of a worker's random tensor (shape `part`) in the global batch's tensor (shape `whole`)."""

    part: Shape
    whole: Shape
    axis: int
    start: int

    @property
    def slices(self) -> tuple[slice, ...]:
        return (*[slice(None)] * self.axis, slice(self.start, self.start + self.part[self.axis]))


def map_arguments(value: Any, function: Callable[[Any], Any]) -> Any:
    """Return an operator's arguments with `function` applied to each, also inside tuples, dicts and tensor lists."""
    if isinstance(value, dict):
        return {name: map_arguments(item, function) for name, item in value.items()}
    if type(value) is tuple or (isinstance(value, list) and any(isinstance(item, Tensor) for item in value)):
        return type(value)(map_arguments(item, function) for item in value)
    return function(value)


class RandomCall(ABC):
    """An intercepted call of a random function, with its arguments, which the check can repeat under any seed.

    `take_seed` and `run` use the `generator` that the script has passed, if any. All other methods use the global ones.
    """

    name: str
    generator: torch.Generator | None = None
    #: Whether the noise of a row depends on the parameters of the rows before it, so that `draw_whole` fails.
    samples_by_rejection = False

    @property
    def is_permutation(self) -> bool:
        return self.name in _PERMUTATIONS

    def is_noise(self, result: Any) -> bool:
        """Return whether `result` is a tensor of noise, unlike indices, so that `make_constant` is supported."""
        return False

    @abstractmethod
    def take_seed(self) -> int:
        """Draw a seed from the generator that the call would use."""

    @abstractmethod
    def run(self) -> Any:
        """Make the call unchanged, with the script's own arguments and generator, and return its result."""

    @abstractmethod
    def draw(self) -> Any:
        """Make the call with the global generators, and return its result. It is safe to call this repeatedly."""

    @abstractmethod
    def draw_whole(self, rows: Rows) -> Any:
        """Make the call with the global batch's shape (`rows.whole`) instead of this worker's; return the result."""

    @abstractmethod
    def measure(self, result: Any) -> Shape | None:
        """Return the shape of the random numbers in the call's `result`; None if `result` does not show it."""

    def make_constant(self, result: Any) -> Any:
        """Give all elements of the call's `result` the same noise, whatever its shape; return it."""
        raise NotImplementedError

    def overwrite(self, result: Any, values: Any) -> Any:
        """Return `values` as the call's result. Torch operators copy them into `result`, for in-place calls."""
        return values


class OperatorCall(RandomCall):
    """An intercepted call of an operator that torch tags as `nondeterministic_seeded`, such as `randn`."""

    def __init__(self, operator: Any, arguments: Arguments) -> None:
        self._operator = operator
        self._arguments = arguments
        self.name = operator_schema(operator).name.removeprefix("aten::")
        self.generator = next(filter(_is_generator, (*arguments[0], *arguments[1].values())), None)
        self.samples_by_rejection = self.name in (*_DRAWN_AROUND, _DIRICHLET)
        self._is_mask = self.name.startswith("bernoulli")

    def is_noise(self, result: Any) -> bool:
        return not self.is_permutation and (result.is_floating_point() or result.is_complex() or self._is_mask)

    @property
    def has_random_slope(self) -> bool:
        """Whether this is the call of an RReLU in training, which `use_mean_slope` can replace."""
        return self.name.startswith("rrelu") and any(value is True for value in self._arguments[0])

    def use_mean_slope(self) -> Any:
        """Return the result of this RReLU with the slope that it has in evaluation."""
        (tensor, noise, lower, upper, *rest), keywords = self._arguments
        slope = (lower + upper) / 2
        return self._operator(tensor, noise, slope, slope, *rest, **keywords)

    def is_dropout(self, module: str) -> bool:
        """Return whether the call draws a dropout mask of a torch layer or of attention.

        `module` is the name of the Python module that has made the call.
        """
        if self.name != "bernoulli_":
            return self.name == "native_dropout"
        shape = self._arguments[0][0].shape
        return module.startswith("torch.nn.") or (len(shape) > 3 and min(shape[1:]) > 1)

    def keep_all(self) -> Any:
        """Return this dropout call's result with nothing dropped. (CUDA's training kernel drops some at p = 0.)"""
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
        is_activation = self.name.startswith("rrelu")
        return tuple(result.shape) if isinstance(result, Tensor) and not is_activation else None

    def make_constant(self, result: Any) -> Any:
        parameters = self._arguments[0]
        if self._is_mask:
            return result.fill_(1)
        if self.name in _DRAWN_AROUND:
            return result.copy_(parameters[0].ceil())
        if self.name == _DIRICHLET:
            return result.copy_(parameters[0] / parameters[0].sum(-1, keepdim=True))
        if self.name == "normal":  # whose mean and deviation may be tensors
            deviation = parameters[1] if len(parameters) > 1 else 1.0
            return result.copy_(parameters[0] + deviation * result.new_empty(()).normal_())
        return result.copy_(self.draw(lambda item: _shrink(item, list(result.shape))))

    def overwrite(self, result: Any, values: Any) -> Any:
        return result.copy_(values)


class FunctionCall(RandomCall):
    """An intercepted call of a function of `numpy.random` or `random`, which uses the global generator."""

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
        """Make the call with the global batch's shape (`rows.whole`) as its size, and return the result.

        For `rand` and `randn`, all arguments are the size; otherwise it is the last argument that equals `rows.part`.
        """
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
    """Return an operator's argument, changed so that the operator draws one number instead of `shape`."""
    if isinstance(argument, Tensor):
        return argument.new_empty(1) if argument.ndim else argument
    return [1] if argument == shape else argument


def _extend(argument: Any, rows: Rows) -> Any:
    """Return an operator's argument, enlarged so that the operator draws for the whole global batch.

    A tensor of per-sample parameters is padded for the other workers' rows by repeating its first and last row.
    """
    part, whole, axis, start = rows
    if not isinstance(argument, Tensor):
        return list(whole) if argument == list(part) else argument
    if argument.shape[axis : axis + 1] != (part[axis],):
        return argument
    nearest = (torch.arange(whole[axis], device=argument.device) - start).clamp(0, part[axis] - 1)
    return argument.index_select(axis, nearest)
