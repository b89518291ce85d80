"""Makes random numbers equal between the runs where they may depend on the split of a batch, and only there.

A "draw" is one call of a random function. Each draw takes a seed from the generator that it would use, so two processes
get the same numbers exactly if they would in a real job. Every rank knows the draws of the single-process run. If a
rank draws a row for each of its samples, it gets its rows of the single-process draw. A draw with the same shape in
both runs counts as a draw for the whole batch, whatever its sizes happen to equal.

The check watches every operator that torch tags as random, and the global generators of NumPy and Python. Dropout is
turned off in both runs: torch's dropout layers and functions, and the dropout of attention, drop no element. `RReLU`
uses its mean slope instead of a random one.

Noise from torch whose shape depends on the local batch without a row for each sample, as with a row for each token, is
made constant: all its elements get one value in both runs. Constant noise still depends on the distribution's
parameters. For `torch.normal(mean, std)`, it is `mean + std * c` with one number `c`, so a mistake in `mean` or `std`
still shows. torch's Poisson, binomial, gamma, beta and Dirichlet noise is made constant even if it has a row for each
sample, since the check cannot reproduce single rows of these distributions.

A rare branch would seldom show within three steps. So where each rank draws a single number of its own, the check
replaces that number by an extreme one: the smallest or the largest of 256 draws. Neighbouring ranks get opposite
extremes, and swap them from step to step. A draw within `nnlo.same_random()` is the same on all ranks, and is not
replaced.
"""

from __future__ import annotations

import gc
import json
import random
import sys
import tempfile
import threading
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, wraps
from math import prod
from types import FrameType
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from nnlo.check.calls import LEAST_SEED, FunctionCall, OperatorCall, RandomCall, Rows, Shape
from nnlo.check.record import Draw, DrawKind, DrawsByLine, Source
from nnlo.errors import is_user_file
from nnlo.model.global_batch.same_random import has_own_numbers
from nnlo.runtime.rng import RNG_LOCK, isolated_rng
from nnlo.torch_compat import DISPATCH_MODULES
from nnlo.training.seeds import GeneratorState

#: Draws below these modules stay unchanged: samplers and streams agree anyway, and all use rank 0's initial weights.
_LEFT_ALONE = ("torch.nn.init", "nnlo.data", "nnlo.loop.data")
#: Draws in these packages count as the user's. The rest of nnlo only draws seeds, or compares generators.
_LIKE_USERS = ("nnlo.data", "nnlo.models")
_INTERCEPTING = (__name__, "nnlo.check.mode", *DISPATCH_MODULES)
#: How many recent batches are remembered: a custom loop may hold several, prefetched or from several loaders.
_HELD_BATCHES = 8
#: Beyond this many draws by one source line in a step, draws are neither changed nor recorded.
_MOST_DRAWS = 1000
#: `_choose_extreme` replaces a line's first `_EXTREME_DRAWS` scalar draws in a step, from `_CANDIDATES` tries each.
_EXTREME_DRAWS = 64
_CANDIDATES = 256

_is_user_file = cache(is_user_file)
_NO_DRAWS = ("seed", "get_state", "set_state", "getstate", "setstate")

#: The generator objects that the script has created, each with a checksum of its state when it was found,
#: or when a sample has last drawn from it.
_own_generators: dict[Any, int] = {}
#: NumPy's global generator, which virtual ranks replace for a time.
_GLOBAL_BITS = np.random.get_bit_generator()  # type: ignore[attr-defined]


def make_seed(text: str) -> int:
    """Return a seed derived from `text`, which is the same in every process."""
    return LEAST_SEED | zlib.crc32(text.encode())


def list_callers() -> Iterator[FrameType]:
    """Yield the frames of the current Python stack, innermost first, without the check's interception code."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not frame.f_globals.get("__name__", __name__).startswith(_INTERCEPTING):
            yield frame
        frame = frame.f_back


def describe_line(callers: Sequence[FrameType]) -> str:
    """Return "file.py, line N" for the innermost frame outside torch; if in a library, with the user's line too."""
    outside = [frame for frame in callers if not frame.f_globals["__name__"].startswith("torch.")] or callers
    own = next((frame for frame in outside if _is_user_file(frame.f_code.co_filename)), outside[0])
    inner, outer = (
        f"{frame.f_code.co_filename.rpartition('/')[2]}, line {frame.f_lineno}" for frame in (outside[0], own)
    )
    return outer if own is outside[0] else f"{outer} (through {inner})"


class Draws:
    """Carries out and records the intercepted random calls ("draws") of training, or of collating one batch.

    On a rank, it replaces per-sample noise by the numbers of the single-process run, so that gradients can be compared.

    Args:
        expected: The single-process run's draws in the same step or batch; None in that run itself.
        turn: Its parity decides whether `_choose_extreme` begins with a minimum or a maximum.

    Attributes:
        parts: For each recent batch, this worker's rows of the global batch, and the size of the global batch.
        made: The draws recorded in this step or batch, by source line.
        disabled: The random layers that were seen and made deterministic, such as "dropout".
        aligns_all: Whether draws for the whole batch also get the numbers of the single-process run.
        leaves_all: Whether all draws stay as in the real job, since they are meant not to depend on the ranks.
    """

    #: The instance that handles this process's training steps; None until the recorder is installed.
    of_training: ClassVar[Draws | None] = None
    _reading: ClassVar[threading.local] = threading.local()

    def __init__(self, expected: DrawsByLine | None = None, turn: int = 0) -> None:
        self.parts: deque[tuple[slice, int]] = deque(maxlen=_HELD_BATCHES)
        self.disabled: set[str] = set()
        self.aligns_all = False
        self.leaves_all = False
        self._first_turn = turn
        self._turns: Counter[str] = Counter()  # the earlier steps in which each line has drawn
        self._expected = expected
        self.made: DrawsByLine = {}

    def begin(self, expected: DrawsByLine | None) -> None:
        """Start recording a new step, in which the single-process run has made the random draws `expected`."""
        self._turns.update(self.made.keys())
        self.made = {}
        self._expected = expected

    @classmethod
    def current(cls) -> Draws | None:
        """Return the `Draws` that handles this thread's random calls, or None if they are to run unchanged.

        Outside `use`, that is the training's instance, from the first batch on or while workers have separate seeds.
        """
        training = cls.of_training if cls.of_training and (cls.of_training.parts or has_own_numbers()) else None
        draws: Draws | None = getattr(cls._reading, "draws", training)
        return draws

    @classmethod
    @contextmanager
    def use(cls, draws: Draws | None) -> Iterator[None]:
        """Let `draws` handle this thread's random calls within the context; with None, they run unchanged."""
        cls._reading.draws = draws
        try:
            yield
        finally:
            del cls._reading.draws

    def draw(self, call: RandomCall) -> Any:
        """Carry out an intercepted random call, and return the result that the script is to see.

        Dropout is disabled, nnlo's internal calls run unchanged, and other calls are recorded by source line.
        """
        callers = list(list_callers())
        modules = [frame.f_globals["__name__"] for frame in callers]
        is_of_nnlo = not modules or (modules[0].startswith("nnlo.") and not modules[0].startswith(_LIKE_USERS))
        is_left_alone = self is Draws.of_training and any(module.startswith(_LEFT_ALONE) for module in modules)
        with RNG_LOCK:
            if is_left_alone or is_of_nnlo or self.leaves_all:
                return call.run()
            source = self._find_source(call)
            if isinstance(call, OperatorCall) and call.is_dropout(modules[0]):
                self.disabled.add("dropout")
                _advance_generator(call, source)
                return call.keep_all()
            if isinstance(call, OperatorCall) and call.has_random_slope:
                self.disabled.add("the random slopes of RReLU")
                return call.use_mean_slope()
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
            # Noise without a batch axis to slice may still have a shape that depends on the samples.
            has_rows = any(samples in shape[:2] for _, samples in self.parts) and not call.samples_by_rejection
            may_be_of_parts = prod(shape) > 1 and source is not Source.SCRIPT and self.parts and not has_rows
            is_constant = call.is_noise(result) and may_be_of_parts
            kind = DrawKind.CONSTANT if is_constant else DrawKind.ALIKE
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

    def _align(self, call: RandomCall, result: Any, own: Draw, expected: Draw) -> tuple[DrawKind, Any]:
        """On a rank, classify its draw `own` by the single-process draw `expected`; return the kind and result.

        Per-sample noise in `result` is replaced by the numbers that the single-process run has for the same samples.
        """
        if own[:2] == expected[:2]:  # as for a batch that is collated whole
            return DrawKind.ALIKE, _repeat(call, result, expected)
        if call.is_permutation and own.shape != expected.shape:
            return DrawKind.PERMUTATION, result
        if expected.kind is not DrawKind.CONSTANT and (rows := self._find_rows(own.shape, expected.shape)):
            return _take_rows(call, result, rows, expected.seed)
        if own.shape != expected.shape:
            if expected.kind is DrawKind.CONSTANT and call.is_noise(result):
                return DrawKind.CONSTANT, _repeat(call, result, expected)
            return DrawKind.UNALIGNED, result
        if self.aligns_all:
            return DrawKind.ALIKE, _repeat(call, result, expected)
        return DrawKind.OWN, result

    def _find_rows(self, part: Shape, whole: Shape) -> Rows | None:
        for axis, size in enumerate(whole[:2]):
            for rows, samples in reversed(self.parts):
                if size == samples and part == (*whole[:axis], rows.stop - rows.start, *whole[axis + 1 :]):
                    return Rows(part, whole, axis, rows.start)
        return None


def _choose_extreme(call: RandomCall, result: Any, seed: int, turn: int) -> Any:
    """Replace a random scalar by the minimum (even `turn`) or maximum (odd `turn`) of many draws.

    Ranks that draw separately then disagree at once, even on a rare branch such as `if random() < 0.01`. A result that
    is no scalar is returned unchanged.
    """
    if not (isinstance(result, int | float) or prod(getattr(result, "shape", (0,))) == 1):
        return result
    choose = max if turn % 2 else min
    with isolated_rng(seed), suppress(TypeError, NotImplementedError):  # for results without an order
        candidates = (call.draw() for _ in range(_CANDIDATES))
        return call.overwrite(result, choose(one.clone() if isinstance(one, Tensor) else one for one in candidates))
    return result


def _advance_generator(call: RandomCall, source: Source) -> None:
    """Run the call only to advance its generator as the real job would, if the ranks may share that generator.

    A worker's separate random stream is not advanced, so that the first worker stays in step with the single process.
    """
    if source is not Source.WORKER:
        call.run()


def _repeat(call: RandomCall, result: Any, draw: Draw) -> Any:
    """Return the call's result with the random numbers of the single-process run's `draw`, remade from its seed."""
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


class _WatchedState(np.random.RandomState):
    """Replaces NumPy's global `RandomState`, so that direct calls by SciPy and scikit-learn are intercepted too."""


@cache
def watch_global_generators() -> None:
    """Patch the functions of `random` and `numpy.random` for good, so that `Draws` intercepts their calls.

    torch's dispatch mode sees only torch's own operators.
    """
    modules: tuple[Any, ...] = (random, np.random)
    state: Any = np.random.mtrand._rand
    watched = _WatchedState(np.random.get_bit_generator())  # type: ignore[attr-defined]
    for module, generator in zip(modules, (vars(random)["_inst"], state), strict=True):
        for name in filter(lambda name: hasattr(generator, name), module.__all__):
            if name not in _NO_DRAWS:
                setattr(module, name, _watch(getattr(generator, name), module.__name__))
            if generator is state:
                setattr(watched, name, getattr(state if name in _NO_DRAWS else module, name))
    np.random.mtrand._rand = watched


def _watch(method: Any, module: str) -> Callable[..., Any]:
    @wraps(method)
    def draw(*args: Any, **kwargs: Any) -> Any:
        draws = Draws.current()
        return draws.draw(FunctionCall(method, (args, kwargs))) if draws else method(*args, **kwargs)

    draw.__module__ = module  # pickle finds a function by these names
    draw.__qualname__ = method.__name__
    return draw


def find_own_generators() -> None:
    """Register the NumPy and Python generator objects that the script or its libraries have created so far.

    The generators of `tempfile` are left out: they only name the locks and sockets of DataLoader processes.
    """
    objects = gc.get_objects()
    namers = (item for item in objects if type(item).__module__ == tempfile.__name__)
    foreign = [_GLOBAL_BITS, np.random.get_bit_generator(), vars(random)["_inst"]]  # type: ignore[attr-defined]
    foreign += [value for namer in namers for value in getattr(namer, "__dict__", {}).values()]
    with RNG_LOCK:
        for item in objects:
            is_generator = type(item) is random.Random or issubclass(type(item), np.random.BitGenerator)
            if is_generator and not any(item is other for other in foreign):
                _own_generators.setdefault(item, _digest(item))


def _digest(generator: Any) -> int:
    state = generator.state if isinstance(generator, np.random.BitGenerator) else GeneratorState(generator).state_dict()
    return zlib.crc32(json.dumps(state, default=lambda array: array.tolist()).encode())


def digest_own_generators() -> set[int]:
    """Return a checksum of the state of each of the script's generators that was used, other than by a sample."""
    with RNG_LOCK:
        return {_digest(generator) for generator in _own_generators} - set(_own_generators.values())


@contextmanager
def watch_sample(held: Mapping[str, Any]) -> Iterator[list[str]]:
    """A context for reading a sample. It yields a list, which afterwards names the generators that have advanced.

    A generator that is `held` by the dataset is named by its path, and any other generator of the script by "".
    """
    watched = [*held.items(), *(("", generator) for generator in _own_generators)]
    before = [_digest(generator) for _, generator in watched]
    advanced: list[str] = []
    yield advanced
    for (path, generator), old in zip(watched, before, strict=True):
        if (new := _digest(generator)) != old:
            advanced.append(path)
            if generator in _own_generators:
                _own_generators[generator] = new
