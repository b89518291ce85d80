"""The passes over the micro-batches of one batch, for `fit` and custom loops alike.

Micro-batches are like workers that take turns: each has a seed of its own, and runs the whole step. Without a gather,
that takes one pass. Otherwise, a first pass leaves the step at the call and collects the rows, which go into one real
gather. The loss of the joined rows gives each row its gradient, and the second pass leads that into the model (Gao et
al. 2021, "Scaling deep contrastive learning batch size under memory limited setup", arXiv:2101.06983). So the workers
make the same collective calls as without micro-batches, however many of these each has.

nnlo looks for rows that are not gathered, and for outputs that differ between the passes, only in the batches 1, 2, 4,
8 and so on. In these batches, one micro-batch of a gathered loss runs a third time.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor

from nnlo.errors import NnloError, OptionsError
from nnlo.logs import warn_once
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.same_random import RepeatedNumbers
from nnlo.model.global_batch.step_group import GatherContext, check_untransformed, find_gather
from nnlo.model.micro_batches.attempts import CUT_ROWS, Attempts, ShareFailure
from nnlo.model.micro_batches.state import ModelState
from nnlo.runtime.rng import RNG_LOCK, RngState
from nnlo.tensors.gather.joining import Joined, Joining, join_alone
from nnlo.tensors.gather.parts import ListMemory, Part, Piece
from nnlo.tensors.structure import clone_batch, isolate_batch

#: What the step gets at a call of `gather` that is not known yet, given its own piece.
_AtCall = Callable[[Piece], Joined]
#: Seeds of one batch differ by this for each call of `gather`, and by one for each row.
_SEEDS_OF_CALL = 1 << 24


class MicroBatch(NamedTuple):
    """Some samples of a worker's batch.

    Attributes:
        batch: What the step gets.
        samples: Its size; 0 for one that is only run because other workers have more micro-batches.
        first_row: The place of its first sample, from which its seed follows.
        is_cut: Whether it is rows of a batch that the user's `collate_fn` has made, in the place of its own collation.
    """

    batch: Any
    samples: int
    first_row: int
    is_cut: bool = False


@dataclass(eq=False)
class _Call:
    """A call of `gather`.

    Attributes:
        pieces: What each micro-batch has given, with leaves in the places of its tensors.
        result: That of the real call, with `given` as its tensors.
        joined: The tensors of the real call, whose graph leads to these leaves, until their backward pass.
        given: The same values as leaves, which the step gets.
        gradients: For the last call that has gradients, those of `given` by the loss, once they are known.
    """

    pieces: list[Piece] = field(default_factory=list)
    result: Joined = field(default_factory=lambda: Joined(Joining(), []))
    joined: list[Tensor] = field(default_factory=list)
    given: list[Tensor] = field(default_factory=list)
    gradients: list[Tensor | None] | None = None

    def flow_back(self, gradients: Sequence[Tensor | None], factor: Tensor | float = 1.0) -> None:
        """Give the leaves of the `pieces` their gradients, by the backward pass of the real call."""
        used = [number for number, gradient in enumerate(gradients) if gradient is not None]
        if used:
            scaled = [gradient * factor for gradient in gradients if gradient is not None]
            if not isinstance(factor, Tensor) and not factor:  # the gradient of a mean over nothing may be NaN
                scaled = list(map(torch.zeros_like, scaled))
            torch.autograd.backward([self.joined[number] for number in used], scaled)
        self.joined = []


class _Pause(BaseException):
    """Leaves the user's step at a call of `gather`."""


class Recut(BaseException):
    """Raised by the first run of a step, before it gathers, to begin again with the same samples in another form."""

    def __init__(self, micro_batches: Sequence[MicroBatch]) -> None:
        self.micro_batches = micro_batches


class MicroBatchPass:
    """The runs of the step on one batch. Call `start`, take the `results`, and `close` it after the last backward pass.

    If it `needs_row_gradients`, call `differentiate_rows` and `send_row_gradients` before `results`. What follows
    `start` seeds the global generators, which the caller restores.

    Args:
        state: Keeps what the step changes in the models.
        lists: What is known of the gathered lists of earlier batches.
        is_fixed: Whether the seeds are the same on all workers, as `first_row` is then a place in the global batch.
        checks: Whether to verify what the second pass relies on. That makes the host wait for a GPU.
        trains: False for a trial, whose backward pass only has to show which parameters it reaches.
        share_failure: As in `Attempts`.
    """

    def __init__(
        self,
        step: Callable[[Any], StepResult],
        micro_batches: Sequence[MicroBatch],
        state: ModelState,
        lists: ListMemory,
        is_fixed: bool = False,
        checks: bool = False,
        trains: bool = True,
        share_failure: ShareFailure | None = None,
    ) -> None:
        self._step = step
        self._micro_batches = micro_batches
        self._state = state
        self._lists = lists
        self._checks = checks
        self._trains = trains
        self._attempts = Attempts(share_failure)
        self._numbers = RepeatedNumbers(is_fixed)
        self._row = 0  # the first row of the micro-batch that `results` has yielded
        self._calls: list[_Call] = []
        self._is_local = False  # whether the next call joins only this worker's micro-batches
        self._is_complete = False  # whether all calls are known
        self._first: list[StepResult] = []  # the result of `start`, until it is used
        self.samples = sum(micro_batch.samples for micro_batch in micro_batches)
        self._is_in_step = False
        state.begin(checks)

    @property
    def last(self) -> MicroBatch:
        return self._micro_batches[-1]

    @property
    def has_gathered(self) -> bool:
        return bool(self._calls)

    @property
    def needs_row_gradients(self) -> bool:
        """Whether the step has gathered tensors that need a gradient."""
        return bool(self._list_differentiable())

    @property
    def has_further_passes(self) -> bool:
        """Whether there are `earlier_terms`."""
        return len(self._list_differentiable()) > 1

    @property
    def _can_check(self) -> bool:
        """After a write that could not be undone, which has its own warning, a repeated run is bound to differ."""
        return self._checks and not self._state.has_missed_write

    def _list_differentiable(self) -> list[_Call]:
        return [call for call in self._calls if any(tensor.requires_grad for tensor in call.given)]

    # The first pass.

    def start(self, fallback: Callable[[], Sequence[MicroBatch]] = tuple) -> StepResult:
        """Find the results of all calls of `gather`. Returns the step's result for one micro-batch.

        If the step fails, the pass begins again with the same samples in another form, if `fallback` returns any.
        """
        fallbacks = [fallback]

        def recut() -> bool:
            micro_batches = fallbacks.pop()() if fallbacks else ()
            self._micro_batches = micro_batches or self._micro_batches
            return bool(micro_batches)

        with RngState():
            result = self._attempts.run(self._find_calls, recut)
        self._is_complete = True
        self._first = [result] if self.needs_row_gradients or not self._calls else []
        return result

    def _find_calls(self) -> StepResult:
        self._calls = []
        while True:  # each turn runs the micro-batches up to the first unknown call
            call = _Call()
            try:
                for number in range(len(self._micro_batches)):
                    with suppress(_Pause):
                        result = self._run(number, partial(self._collect, call))
                        if call.pieces and call not in self._calls:
                            _refuse_unequal_calls()
                        return result
            except Recut as recut:
                self._micro_batches = recut.micro_batches

    def forget_first(self) -> None:
        """Have `results` run the first micro-batch again."""
        if not self._calls:
            self._first = []

    def _collect(self, call: _Call, own: Piece) -> Joined:
        """Keep a micro-batch's rows. The last one gathers, and goes on to the end of the step or to its next call."""
        if call in self._calls:
            raise _Pause
        kept = copy.copy(own)
        kept.tensors = [tensor.detach().clone().requires_grad_(tensor.requires_grad) for tensor in own.tensors]
        call.pieces.append(kept)
        if len(call.pieces) < len(self._micro_batches):
            raise _Pause
        self._is_in_step = False
        result = self._join(call.pieces)
        call.joined = list(result.tensors)
        call.given = [tensor.detach().requires_grad_(tensor.requires_grad) for tensor in call.joined]
        call.result = result._replace(tensors=call.given)
        self._calls.append(call)
        self._is_in_step = True
        return self._give(call, len(call.pieces) - 1, own.tensors, is_last=True)

    def _join(self, pieces: list[Piece]) -> Joined:
        """Make the real call. Its lists are read once, by what all micro-batches of all workers show."""
        counted = [piece for piece, one in zip(pieces, self._micro_batches, strict=True) if one.samples]
        with torch.enable_grad():
            part = Part(counted or pieces[-1:])
        if not self._is_local and (joined := self._attempts.gather(part)):
            return joined
        with torch.enable_grad():
            joined = join_alone(part)
        if not self._is_local:
            joined.joining.check(part)
        for doubt in joined.joining.doubts:
            warn_once(doubt)
        return joined

    def join_micro_batches(self, value: Any) -> Any:
        """Within the step, gather the samples of this worker's micro-batches, but not those of other workers."""
        self._is_local = True
        try:
            joined = find_gather()(value)
        finally:
            self._is_local = False
        assert joined is not None
        return joined.fill(value)

    def differentiate_rows(
        self, read_loss: Callable[[StepResult], Tensor], scale: float
    ) -> tuple[Tensor, float | None]:
        """Differentiate `scale` times the gathered loss by the gathered rows. Returns the loss, and its weight.

        Each micro-batch has to give that gradient. To verify it, the same is computed for another one, which rounds
        alike in any precision.
        """
        call = self._list_differentiable()[-1]
        needed = [tensor for tensor in call.given if tensor.requires_grad]

        def differentiate(result: StepResult) -> tuple[Tensor, list[Tensor | None]]:
            with self.differentiating():
                loss = read_loss(result)
                found = iter(torch.autograd.grad(loss * scale, needed, allow_unused=True) if loss.requires_grad else ())
            return loss.detach(), [next(found, None) if tensor.requires_grad else None for tensor in call.given]

        weight = self._first[0].weight
        loss, gradients = differentiate(self._first.pop())
        if self._can_check and len(self._micro_batches) > 1:
            _, others = differentiate(self._run(len(self._micro_batches) - 2, _refuse_unequal_calls))
            for expected, found in zip(gradients, others, strict=True):
                if expected is not None and found is not None and _differ(found, expected):
                    raise OptionsError(
                        "--micro-batch: the loss combines gathered rows with rows that are not gathered, which two "
                        "passes cannot differentiate: gather all that the loss needs, also the losses of single samples"
                    )
        call.gradients = gradients
        return loss, weight

    def send_row_gradients(self, factor: Tensor | float) -> None:
        """Run the backward pass of the real gather, for `factor` times the loss."""
        call = self._list_differentiable()[-1]
        assert call.gradients is not None
        call.flow_back(call.gradients, factor)

    # The second pass.

    def results(self, before_last: Callable[[], None] = lambda: None) -> Iterator[tuple[MicroBatch, StepResult]]:
        """Yield each micro-batch with its result. Differentiate that, and drop it, before taking the next.

        After `send_row_gradients`, a loss has to be differentiated with that factor times its share of the samples.
        """
        if self._calls:
            self._first = []
        for number, micro_batch in enumerate(self._micro_batches):
            if micro_batch is self.last:
                before_last()
            results = [self._first.pop() if self._first else self._run(number, _refuse_unequal_calls)]
            self._state.note(micro_batch.samples)
            self._row = micro_batch.first_row
            yield micro_batch, results.pop()
            self._state.note_loss(micro_batch.samples)

    @contextmanager
    def differentiating(self) -> Iterator[None]:
        """A context for what follows the step: its loss, and autograd. A gathered loss draws the same each time."""
        self._reseed(len(self._calls) + 1, 0 if self._calls else self._row + 1)
        with GatherContext(_refuse_late_call), self._numbers:
            yield
        self._state.see_loss()

    def earlier_terms(self, before_last: Callable[[], None]) -> Iterator[Tensor]:
        """After `results`, yield the scalars whose gradients lead those of earlier calls into the model."""
        calls = self._list_differentiable()[:-1]
        for call in reversed(calls):
            call.flow_back([tensor.grad for tensor in call.given])
            for number, piece in enumerate(call.pieces):
                if any(leaf.grad is not None and leaf.numel() for leaf in piece.tensors):
                    if call is calls[0] and piece is call.pieces[-1]:
                        before_last()
                    yield self._run_to(call, number)

    def close(self) -> None:
        """Give the model the mean of the micro-batches' changes. Further calls do nothing more."""
        self._state.apply()
        self._numbers.close()

    def _run_to(self, call: _Call, number: int) -> Tensor:
        """Run a micro-batch up to a call; returns a scalar whose gradient is that of its rows."""
        terms = []

        def pause(own: Piece) -> NoReturn:
            for tensor, leaf in zip(own.tensors, call.pieces[number].tensors, strict=True):
                if leaf.grad is not None:
                    terms.append((tensor * leaf.grad.conj()).real.sum())
            raise _Pause

        with suppress(_Pause):
            self._run(number, pause, self._calls.index(call))
        return sum(terms[1:], terms[0])

    # One run of the step.

    def _run(self, number: int, at_new_call: _AtCall, known: int | None = None) -> StepResult:
        """Run the step on a micro-batch. Its first `known` calls, by default all that are, get their results."""
        micro_batch = self._micro_batches[number]
        calls = self._calls[:known]
        made = 0

        def gather(value: Any) -> Joined:
            nonlocal made
            own = Piece(value, [micro_batch.samples], self._lists)
            check_untransformed(own.tensors)
            made += 1
            if made > len(calls):
                return at_new_call(own)
            is_last = self._is_complete and made == len(self._calls)
            return self._give(calls[made - 1], number, own.tensors, is_last)

        self._numbers.restart()
        self._reseed(0, micro_batch.first_row + 1)
        self._is_in_step = True
        try:
            batch = clone_batch(isolate_batch(micro_batch.batch))  # the step may write to it, and run again
            self._lists.note_batch(batch, micro_batch.samples)
            with GatherContext(gather), self._numbers, self._state.running():
                result = self._step(batch)
        except Exception as error:
            if micro_batch.is_cut and not isinstance(error, NnloError):
                error.add_note(CUT_ROWS)
            raise
        finally:
            self._is_in_step = False
        if made < len(calls):
            _refuse_unequal_calls()
        return result

    def _reseed(self, call: int, row: int) -> None:
        with RNG_LOCK:
            RngState.seed(self._numbers.seed + call * _SEEDS_OF_CALL + row)

    def _give(self, call: _Call, number: int, own: list[Tensor], is_last: bool) -> Joined:
        """The result of a known call. After the last call, all micro-batches draw the same numbers for their loss."""
        self._reseed(self._calls.index(call) + 1, 0 if is_last else self._micro_batches[number].first_row + 1)
        first = call.pieces[number].tensors
        if self._can_check and self._micro_batches[number].samples and any(map(_differ, own, first)):
            raise OptionsError(
                "--micro-batch: a micro-batch gives other outputs when it runs again for a gathered loss: draw from "
                "the global generators, and keep what the step changes in the model's buffers"
            )
        forms = [(tensor.shape, tensor.dtype, tensor.device) for tensor in own]

        def differentiate(gradients: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
            return self._differentiate(call, number, gradients, forms)

        given = _GivenRows.apply(differentiate, len(call.given), *call.given, *own)  # type: ignore[no-untyped-call]
        return call.result._replace(tensors=given)

    def _differentiate(
        self, call: _Call, number: int, gradients: Sequence[Tensor | None], forms: Sequence[Any]
    ) -> list[Tensor | None]:
        """The gradients for the tensors that a call has given, and then for the micro-batch's own."""
        if self._is_in_step:
            raise OptionsError(
                "--micro-batch: a derivative leads through a gather, and so needs all samples at once: take it before "
                "the gather, or drop --micro-batch"
            )
        nothing = [None] * len(gradients)
        samples = self._micro_batches[number].samples
        if not self._trains or (call.gradients and not samples):  # the backward pass still has to reach the model
            return [*nothing, *(torch.zeros(shape, dtype=dtype, device=device) for shape, dtype, device in forms)]
        if call.gradients is None:
            return [*gradients, *(None for _ in forms)]
        return [*nothing, *(leaf.grad for leaf in call.pieces[number].tensors)]


class _GivenRows(torch.autograd.Function):
    """The result of a call, as a function of its leaves and of one micro-batch's own tensors."""

    @staticmethod
    def forward(context: Any, differentiate: Callable[..., Any], count: int, *tensors: Tensor) -> tuple[Tensor, ...]:
        context.set_materialize_grads(False)
        context.differentiate = differentiate
        copies = tuple(tensor.clone() for tensor in tensors[:count])  # the step may write to them
        context.mark_non_differentiable(*(copies[index] for index in range(count) if not tensors[index].requires_grad))
        return copies

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        return None, None, *context.differentiate(gradients)


def _differ(found: Tensor, expected: Tensor) -> bool:
    """Whether two tensors differ by more than rounding. With inf or nan, they do not."""
    if found.shape != expected.shape:
        return True
    if not (found.is_floating_point() or found.is_complex()):
        return False  # rounding may change a predicted class
    limit = torch.finfo(found.dtype).eps ** 0.5 * torch.linalg.vector_norm(expected.detach())
    return bool(torch.linalg.vector_norm(found.detach() - expected.detach()) > limit + torch.finfo(found.dtype).tiny)


def is_checked(batches: int) -> bool:
    """Whether the batch of this number, from 1, is verified: the first, second, fourth and so on."""
    return batches & (batches - 1) == 0


def _refuse_late_call(_: object) -> NoReturn:
    raise OptionsError("--micro-batch cannot repeat nnlo.gather() in a backward pass: call it outside checkpoint()")


def _refuse_unequal_calls(*_: object) -> NoReturn:
    raise OptionsError("--micro-batch: the micro-batches differ in their calls of nnlo.gather(): make the same in all")
