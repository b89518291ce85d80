"""`same_random`: random numbers that are equal on all workers, within a step where each has its own random stream."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, Token
from typing import Self

import torch

from nnlo.runtime.rng import RNG_LOCK, RngState
from nnlo.torch_compat import is_in_backward_pass, outside_compiler


class SameNumbers:
    """Gives each `with same_random():` block a seed that is equal on all workers. `fit` enters it for each step.

    Args:
        locate: Returns the step, and the place within it, in plain values that are the same on all workers.
        holds_part: Tells whether the global generators are in this worker's separate state, as during its batch.
    """

    def __init__(self, locate: Callable[[], tuple[Hashable, Hashable]], holds_part: Callable[[], bool]) -> None:
        self._locate = locate
        self.holds_part = holds_part
        self.open_blocks = 0
        self._tokens: list[Token[SameNumbers | None]] = []
        self._step: Hashable = None
        self._counts: Counter[Hashable] = Counter()  # the blocks of this step, by their place
        self._first_counts: Counter[Hashable] = Counter()
        self._seeds: dict[int | None, int] = {}  # their seeds, by their tickets

    def __enter__(self) -> Self:
        self._tokens.append(_OF_STEP.set(self))
        _ENTERED.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _ENTERED.remove(self)
        _OF_STEP.reset(self._tokens.pop())

    def restart(self) -> None:
        """Reset the count of `same_random` blocks, so that a rerun of the current step gets the same seeds."""
        self._counts = self._first_counts.copy()
        self._seeds.clear()

    def choose_seed(self) -> int:
        """Return the seed for the `same_random` block that begins now, from the step and the blocks before it.

        Activation checkpointing reruns a block with torch's generator restored. So a number drawn from that generator
        (a ticket) identifies the block, which gets its first seed again. A ticket is drawn only from the worker's
        separate random state, never from the script's.
        """
        ticket = int(torch.randint(2**62, (), device="cpu")) if self.holds_part() else None
        if is_in_backward_pass() and ticket in self._seeds:
            return self._seeds[ticket]
        seed = self._seeds[ticket] = self._count(torch.is_grad_enabled())  # one worker may evaluate alone
        return seed

    def _count(self, purpose: Hashable) -> int:
        """Count one more request at this place in the step, and return a seed hashed from step, place and count."""
        step, place = self._locate()
        if step != self._step:
            self._step = step
            self.restart()
        self._counts[place, purpose] += 1
        digest = hashlib.sha256(repr((step, place, purpose, self._counts[place, purpose])).encode()).digest()
        return int.from_bytes(digest[:8]) >> 2


class RepeatedNumbers(SameNumbers):
    """Seeds `same_random` during gradient accumulation: after `restart`, each micro-batch gets the same numbers.

    Each micro-batch's own seed is derived from `seed`. That is the same on all workers if it `is_fixed`.
    """

    def __init__(self, is_fixed: bool) -> None:
        outer = self._outer = _find_numbers()
        common = outer and outer._count("micro-batches")
        self.seed = common if is_fixed and common else int(torch.randint(2**62, (), device="cpu"))
        location = outer._locate() if outer else (self.seed, None)
        super().__init__(lambda: location, lambda: True)
        self._step = location[0]
        self._first_counts = outer._counts if outer else Counter()

    def close(self) -> None:
        """After the last micro-batch, pass its count of `same_random` blocks on to the rest of the step."""
        if self._outer:
            self._outer._counts = self._counts


#: The `SameNumbers` of the step of `fit` that runs in this thread.
_OF_STEP: ContextVar[SameNumbers | None] = ContextVar("nnlo same random", default=None)
#: The `SameNumbers` of the running steps of all threads, newest last: on a GPU, backward runs in a thread of torch's.
_ENTERED: list[SameNumbers] = []
#: The `SameNumbers` of the custom training loops that are running, the newest last.
LOOP_NUMBERS: list[SameNumbers] = []


def _find_numbers() -> SameNumbers | None:
    if numbers := _OF_STEP.get():
        return numbers
    candidates = _ENTERED if _ENTERED and is_in_backward_pass() else LOOP_NUMBERS
    return candidates[-1] if candidates else None


def restart_step() -> None:
    """In `fit`, call this before a forward pass, so that `same_random` repeats its numbers if a batch is retried."""
    if numbers := _OF_STEP.get():
        numbers.restart()


def mark_same_numbers() -> Callable[[], None]:
    """Return a function after whose call `same_random` repeats the numbers that it gives from now on."""
    numbers = _find_numbers()
    if numbers is None:
        return lambda: None
    step = numbers._step
    counts = numbers._counts.copy()

    def rewind() -> None:
        numbers._step = step
        numbers._counts = counts.copy()

    return rewind


def has_own_numbers() -> bool:
    """Return whether the global RNGs now differ between workers by design: on a split batch, outside `same_random`."""
    numbers = _find_numbers()
    return numbers is not None and numbers.holds_part() and not numbers.open_blocks


@contextmanager
def same_random() -> Iterator[None]:
    """Make all workers draw the same random numbers within this context, for a decision about the whole batch.

    With `split_batches`, each worker has its own random stream while it works on its part of a batch. That suits
    dropout and per-sample noise, but not a lead time, a scale or a skipped layer that is drawn once for the batch. In
    this context, the global generators of torch, NumPy and Python are alike on all workers, also on the devices.

    It works in a custom training loop, a step and a model's `forward`, and sends no message. The numbers follow from
    the run's seed, the step, and how often the step has entered the context before. So they depend on neither the
    number of ranks nor a resume, as long as all workers enter it equally often. Outside a training with split batches,
    it does nothing.

    Example:
        >>> with nnlo.same_random():
        ...     lead = random.randrange(4)
        >>> output, y = nnlo.gather((model(x, lead), y[:, lead]))
    """
    opened = _open_block()
    try:
        yield
    finally:
        if opened:
            _close_block(*opened)


@outside_compiler
def _open_block() -> tuple[SameNumbers, RngState] | None:
    """Seed the global RNGs for a `same_random` block; return what `_close_block` needs, or None outside training.

    Unlike `isolated_rng`, it releases `RNG_LOCK`, since the block may wait for other virtual ranks of this process.
    """
    numbers = _find_numbers()
    if numbers is None:
        return None
    with RNG_LOCK:
        seed = numbers.choose_seed()
        before = RngState()
        RngState.seed(seed)
    numbers.open_blocks += 1
    return numbers, before


@outside_compiler
def _close_block(numbers: SameNumbers, before: RngState) -> None:
    numbers.open_blocks -= 1
    with RNG_LOCK:
        before.restore()
