"""Random numbers that do not depend on how a batch is divided.

Each of torch's draws is seeded by its line of code. A draw with a row for each sample is made for the global batch, and
the worker keeps its rows. Dropout keeps everything, and other noise is one number for the whole tensor.
What cannot be arranged so is noted: runs whose notes differ may have drawn different numbers.
"""

from __future__ import annotations

import threading
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, ClassVar

import torch
from torch import Tensor

from nnlo.runtime.rng import isolated_rng
from nnlo.torch_compat import operator_schema

Arguments = tuple[Any, dict[str, Any]]

#: The operators whose result depends on the shape of a tensor, but not on its values.
_NOISE = {"rand", "rand_like", "randn", "randn_like", "uniform_", "normal_", "exponential_"}
#: Samplers and streams draw alike on all ranks, and the first rank's initial weights count.
_LEFT_ALONE = ("torch.utils.data", "torch.nn.init", "nnlo.data", "nnlo.loop.data")
#: A loop may hold so many batches, of several loaders or fetched ahead.
_HELD_BATCHES = 8


def map_arguments(value: Any, function: Callable[[Any], Any]) -> Any:
    """An operator's arguments, with `function` applied to each of them and to each tensor of a list."""
    if isinstance(value, dict):
        return {name: map_arguments(item, function) for name, item in value.items()}
    if type(value) is tuple or (isinstance(value, list) and any(isinstance(item, Tensor) for item in value)):
        return type(value)(map_arguments(item, function) for item in value)
    return function(value)


def make_seed(text: str) -> int:
    """A seed that follows from the text, and is too large for nnlo to take it for the script's."""
    return 1 << 62 | zlib.crc32(text.encode())


class Draws:
    """Makes the draws of a step, or those of collating one batch.

    Attributes:
        scope: Names the step or the batch, alike in all runs.
        parts: This worker's rows and the global number of samples, of the latest batches.
        notes: Describes each draw whose numbers differ from element to element.
        constants: The lines of code whose noise was made constant.
    """

    #: Those of the training, from its first batch on.
    of_training: ClassVar[Draws | None] = None
    _reading: ClassVar[threading.local] = threading.local()

    def __init__(self, scope: str) -> None:
        self.parts: deque[tuple[slice, int]] = deque(maxlen=_HELD_BATCHES)
        self.constants: set[str] = set()
        self.begin(scope)

    def begin(self, scope: str) -> None:
        self.scope = scope
        self.notes: set[str] = set()
        self._counts: Counter[str] = Counter()

    @classmethod
    def current(cls) -> Draws | None:
        draws: Draws | None = getattr(cls._reading, "draws", cls.of_training)
        return draws

    @classmethod
    @contextmanager
    def use(cls, draws: Draws | None) -> Iterator[None]:
        """A context in which this thread has other draws than the training; with None, torch's own."""
        cls._reading.draws = draws
        try:
            yield
        finally:
            del cls._reading.draws

    def draw(self, operator: Any, arguments: Arguments, callers: list[FrameType]) -> Any:
        """The result of a random operator."""
        modules = [frame.f_globals["__name__"] for frame in callers]
        if self is Draws.of_training and any(module.startswith(_LEFT_ALONE) for module in modules):
            return operator(*arguments[0], **arguments[1])
        name = operator_schema(operator).name.removeprefix("aten::")
        if name == "native_dropout":
            return operator(arguments[0][0], 0.0, True)
        outside = (frame for frame, module in zip(callers, modules, strict=True) if not module.startswith("torch."))
        caller = next(outside, callers[0])
        line = f"{caller.f_code.co_filename.rpartition('/')[2]}, line {caller.f_lineno}"
        self._counts[line] += 1
        seed = make_seed(f"{self.scope} {line} {self._counts[line]}")

        def run(change: Callable[[Any], Any]) -> Any:
            args, kwargs = map_arguments(arguments, lambda item: None if _is_generator(item) else change(item))
            with isolated_rng(seed):
                return operator(*args, **kwargs)

        result = run(lambda item: item)
        if not isinstance(result, Tensor) or name == "randperm":  # a permutation of a part is a fault to be found
            return result
        shape = list(result.shape)
        rows = self._find_rows(shape)
        if name == "bernoulli_" and (rows is None or len(shape) > 3 or modules[0].startswith("torch.nn.")):
            return result.fill_(1)
        if rows is None and name in _NOISE and result.numel() > 1:
            self.constants.add(line)
            return result.copy_(run(lambda item: _shrink(item, shape)))
        if rows is not None and not name.startswith("rrelu"):  # which keeps its noise in an argument
            axis, start, samples = rows
            whole = run(lambda item: _extend(item, shape, axis, start, samples))
            if whole.shape[axis] == samples:
                result.copy_(whole.narrow(axis, start, shape[axis]))
                shape = list(whole.shape)
        self.notes.add(f"the random numbers in {line} depend on the parts\t{self._counts[line]} {shape}")
        return result

    def _find_rows(self, shape: list[int]) -> tuple[int, int, int] | None:
        """The axis that has a row for each sample, the place of its first row, and the global number of samples."""
        for axis, size in enumerate(shape[:2]):
            for rows, samples in reversed(self.parts):
                if size == samples:
                    return axis, 0, samples
                if size == rows.stop - rows.start:
                    return axis, rows.start, samples
        return None


def _is_generator(argument: Any) -> bool:
    return isinstance(argument, torch.Generator)


def _shrink(argument: Any, shape: list[int]) -> Any:
    """The argument for drawing one number."""
    if isinstance(argument, Tensor):
        return argument.new_empty(1)
    return [1] if argument == shape else argument


def _extend(argument: Any, shape: list[int], axis: int, start: int, samples: int) -> Any:
    """The argument for drawing the global batch. The other workers' rows get the parameters of the nearest own row."""
    if not isinstance(argument, Tensor):
        return [*shape[:axis], samples, *shape[axis + 1 :]] if argument == shape else argument
    if argument.shape[axis : axis + 1] != (shape[axis],):
        return argument
    nearest = (torch.arange(samples, device=argument.device) - start).clamp(0, shape[axis] - 1)
    return argument.index_select(axis, nearest)
