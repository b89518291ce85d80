"""Takes out the random numbers that have to depend on the parts of a batch, and leaves those that must not.

Each draw takes a seed from the generator that it would use, so two processes draw alike just if they would in a real
job. A rank knows the draws of one process. If its own draw has its rows where that has all samples, it gets its rows of
that draw. A draw that has the same shape as in one process is for the whole batch, whatever its sizes happen to equal.
"""

from __future__ import annotations

import sys
import threading
import zlib
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from math import prod
from types import FrameType
from typing import Any, ClassVar

from torch import Tensor

from nnlo.check.calls import LEAST_SEED, OperatorCall, RandomCall, Rows, Shape
from nnlo.check.record import Draw, DrawKind, DrawsByLine, Source
from nnlo.errors import is_user_file
from nnlo.model.global_batch.same_random import has_own_numbers
from nnlo.runtime.rng import RNG_LOCK, isolated_rng
from nnlo.torch_compat import DISPATCH_MODULES

#: Samplers and streams draw alike on all ranks, and the first rank's initial weights count.
_LEFT_ALONE = ("torch.nn.init", "nnlo.data", "nnlo.loop.data")
#: These parts of nnlo draw as a user's code does. The others draw seeds, or compare generators.
_LIKE_USERS = ("nnlo.data", "nnlo.models")
_INTERCEPTING = (__name__, "nnlo.check.mode", "nnlo.check.generators", *DISPATCH_MODULES)
#: A loop may hold so many batches, of several loaders or fetched ahead.
_HELD_BATCHES = 8
#: A line's further draws in a step are neither aligned nor recorded.
_MOST_DRAWS = 1000
#: The first `_EXTREME_DRAWS` single numbers of a line in a step are the least or the largest of `_CANDIDATES`.
_EXTREME_DRAWS = 64
_CANDIDATES = 256

_is_user_file = cache(is_user_file)


def make_seed(text: str) -> int:
    """A seed that follows from the text."""
    return LEAST_SEED | zlib.crc32(text.encode())


def list_callers() -> Iterator[FrameType]:
    """The frames of Python that have led to the present call, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not frame.f_globals.get("__name__", __name__).startswith(_INTERCEPTING):
            yield frame
        frame = frame.f_back


def describe_line(callers: Sequence[FrameType]) -> str:
    """The innermost line outside torch; for a library's line, also the user's line that has led there."""
    outside = [frame for frame in callers if not frame.f_globals["__name__"].startswith("torch.")] or callers
    own = next((frame for frame in outside if _is_user_file(frame.f_code.co_filename)), outside[0])
    inner, outer = (
        f"{frame.f_code.co_filename.rpartition('/')[2]}, line {frame.f_lineno}" for frame in (outside[0], own)
    )
    return outer if own is outside[0] else f"{outer} (through {inner})"


class Draws:
    """Makes the draws of a training step by step, or those of collating one batch.

    Args:
        expected: The draws of one process in the same step or batch; None in that process itself.
        turn: Decides whether a line's first extreme number is a least or a largest.

    Attributes:
        parts: This worker's rows and the global number of samples, of the latest batches.
        made: The draws of this step or batch.
        has_dropout: Whether a dropout has kept everything.
        aligns_all: Whether draws for the whole batch are those of one process too.
        leaves_all: Whether all draws stay as in the real job, since they are meant not to depend on the ranks.
    """

    #: The draws of this process's training.
    of_training: ClassVar[Draws | None] = None
    _reading: ClassVar[threading.local] = threading.local()

    def __init__(self, expected: DrawsByLine | None = None, turn: int = 0) -> None:
        self.parts: deque[tuple[slice, int]] = deque(maxlen=_HELD_BATCHES)
        self.has_dropout = False
        self.aligns_all = False
        self.leaves_all = False
        self._first_turn = turn
        self._turns: Counter[str] = Counter()  # the earlier steps in which each line has drawn
        self._expected = expected
        self.made: DrawsByLine = {}

    def begin(self, expected: DrawsByLine | None) -> None:
        """Begin the next step."""
        self._turns.update(self.made.keys())
        self.made = {}
        self._expected = expected

    @classmethod
    def current(cls) -> Draws | None:
        """The draws of this thread. The training's begin with its first batch, or with the worker's own numbers."""
        training = cls.of_training if cls.of_training and (cls.of_training.parts or has_own_numbers()) else None
        draws: Draws | None = getattr(cls._reading, "draws", training)
        return draws

    @classmethod
    @contextmanager
    def use(cls, draws: Draws | None) -> Iterator[None]:
        """A context in which this thread has other draws than the training; with None, calls are left alone."""
        cls._reading.draws = draws
        try:
            yield
        finally:
            del cls._reading.draws

    def draw(self, call: RandomCall) -> Any:
        """The result of a call that draws."""
        callers = list(list_callers())
        modules = [frame.f_globals["__name__"] for frame in callers]
        is_of_nnlo = not modules or (modules[0].startswith("nnlo.") and not modules[0].startswith(_LIKE_USERS))
        is_left_alone = self is Draws.of_training and any(module.startswith(_LEFT_ALONE) for module in modules)
        with RNG_LOCK:
            if is_left_alone or is_of_nnlo or self.leaves_all:
                return call.run()
            source = self._find_source(call)
            if isinstance(call, OperatorCall) and call.is_dropout(modules[0]):
                self.has_dropout = True
                _advance_generator(call, source)
                return call.keep_all()
            return self._draw_in_line(call, describe_line(callers), source)

    def _find_source(self, call: RandomCall) -> Source:
        if call.generator is not None:
            return Source.GENERATOR
        return Source.WORKER if has_own_numbers() or self is not Draws.of_training else Source.SCRIPT

    def _draw_in_line(self, call: RandomCall, line: str, source: Source) -> Any:
        made = self.made.setdefault(line, [])
        if len(made) == _MOST_DRAWS:
            if source is not Source.SCRIPT:
                made[-1] = made[-1]._replace(kind=DrawKind.UNALIGNED)
            return call.run()
        seed = call.take_seed()
        _advance_generator(call, source)
        with isolated_rng(seed):
            result = call.draw()
        if (shape := call.measure(result)) is None:
            return result
        # Activation checkpointing and micro-batches repeat a draw, with the generator as it was.
        index = next((index for index, draw in enumerate(made) if draw[:2] == (seed, shape)), len(made))
        of_line = (self._expected or {}).get(line, [])
        if self._expected is None:
            kind = DrawKind.CONSTANT if self._may_be_of_parts(call, shape, source) else DrawKind.ALIKE
            result = _repeat(call, result, Draw(seed, shape, kind, source)) if kind is DrawKind.CONSTANT else result
        elif index >= len(of_line):
            kind = DrawKind.UNALIGNED
        else:
            kind, result = self._align(call, result, Draw(seed, shape, DrawKind.OWN, source), of_line[index])
            if kind is DrawKind.OWN and index < _EXTREME_DRAWS:
                result = _choose_extreme(call, result, seed, self._first_turn + self._turns[line] + index)
        if index == len(made):
            made.append(Draw(seed, shape, kind, source))
        return result

    def _may_be_of_parts(self, call: RandomCall, shape: Shape, source: Source) -> bool:
        """In one process, whether noise may have a shape from which the ranks cannot take their rows."""
        has_rows = any(samples in shape[:2] for _, samples in self.parts)
        return call.is_noise and prod(shape) > 1 and source is not Source.SCRIPT and bool(self.parts) and not has_rows

    def _align(self, call: RandomCall, result: Any, own: Draw, expected: Draw) -> tuple[DrawKind, Any]:
        """On a rank, what a draw is by the draw of one process, and its result."""
        if call.is_permutation and own.shape != expected.shape:
            return DrawKind.PERMUTATION, result
        if expected.kind is not DrawKind.CONSTANT and (rows := self._find_rows(own.shape, expected.shape)):
            return _take_rows(call, result, rows, expected.seed)
        if own.shape != expected.shape:
            if expected.kind is DrawKind.CONSTANT and call.is_noise:
                return DrawKind.CONSTANT, _repeat(call, result, expected)
            return DrawKind.UNALIGNED, result
        if own.seed == expected.seed or self.aligns_all:
            return DrawKind.ALIKE, _repeat(call, result, expected)
        return DrawKind.OWN, result

    def _find_rows(self, part: Shape, whole: Shape) -> Rows | None:
        for axis, size in enumerate(whole[:2]):
            for rows, samples in reversed(self.parts):
                if size == samples and part == (*whole[:axis], rows.stop - rows.start, *whole[axis + 1 :]):
                    return Rows(part, whole, axis, rows.start)
        return None


def _choose_extreme(call: RandomCall, result: Any, seed: int, turn: int) -> Any:
    """In turns the least and the largest of many single numbers, so that a rare decision differs at once."""
    if not (isinstance(result, int | float) or prod(getattr(result, "shape", (0,))) == 1):
        return result
    choose = max if turn % 2 else min
    with isolated_rng(seed), suppress(TypeError, NotImplementedError):  # for results without an order
        candidates = (call.draw() for _ in range(_CANDIDATES))
        return call.overwrite(result, choose(one.clone() if isinstance(one, Tensor) else one for one in candidates))
    return result


def _advance_generator(call: RandomCall, source: Source) -> None:
    """Advance a generator that the ranks may share by the size of the draw, as the real job does.

    A worker's own numbers are not advanced, so that those of the first worker stay those of one process.
    """
    if source is not Source.WORKER:
        call.run()


def _repeat(call: RandomCall, result: Any, draw: Draw) -> Any:
    """The result with the numbers that `draw` has in one process."""
    with isolated_rng(draw.seed):
        return call.make_constant(result) if draw.kind is DrawKind.CONSTANT else call.overwrite(result, call.draw())


def _take_rows(call: RandomCall, result: Any, rows: Rows, seed: int) -> tuple[DrawKind, Any]:
    if call.is_permutation:  # of a batch that is too short to be divided
        return DrawKind.ALIKE, _repeat(call, result, Draw(seed, rows.whole, DrawKind.ALIKE, Source.WORKER))
    with isolated_rng(seed), suppress(ValueError):  # NumPy's other arguments may not fit the global batch
        whole = call.draw_whole(rows)
        if call.measure(whole) == rows.whole:
            return DrawKind.ROWS, call.overwrite(result, whole[rows.slices if rows.axis else rows.slices[0]])
    return DrawKind.UNALIGNED, result
