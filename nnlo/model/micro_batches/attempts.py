"""Repeats the forward passes of a batch with other micro-batches if the step fails, on all workers that it concerns.

A step that gathers gets rows of the batch that `collate_fn` has made whole. A model that takes its width from the
samples' lengths fails on these, and needs micro-batches that were collated apart. Only an error tells it from others.

Until a worker has gathered, no other knows of its attempt, and it begins again alone. From then on, the others hold its
rows. So after each gather, at the next one or at the step's end, the workers tell each other whether they have failed.

The second attempt is not made with DDP or FSDP, nor after the first pass. Nor is it made if the model builds a mask of
width 1, which is broadcast over the padding without an error. A validation of `fit` makes that second attempt also if
the loss fails, as for a model that pools by indices which `collate_fn` numbers within the batch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch import Tensor

from nnlo.errors import TrainingError, describe_error
from nnlo.model.global_batch.same_random import mark_same_numbers
from nnlo.model.global_batch.step_group import GatherContext, find_gather
from nnlo.model.micro_batches.state import ModelState
from nnlo.tensors.gather.joining import Joined
from nnlo.tensors.structure import clone_batch

T = TypeVar("T")
#: A collective for the bytes of a worker's error message. It returns those of all workers, concatenated.
ShareFailure = Callable[[Tensor], Tensor]

CUT_ROWS = (
    "with micro_batch, a step that gathers gets rows of the whole batch, which may be padded beyond their longest "
    "sample: take the width from the tensor, as with pad_packed_sequence(..., total_length=x.size(1)), or give "
    "fixed_micro_batches=True, with which collate_fn makes each micro-batch"
)


class _OthersFailure(BaseException):
    """Leaves the user's step, since it has failed on another worker."""


class Attempts:
    """The attempts of one worker at one batch. The step has to gather through `gather`.

    `share_failure` has to be given on all workers or on none. Without it, a failure after a gather is final.
    """

    def __init__(self, share_failure: ShareFailure | None = None) -> None:
        self._share_failure = share_failure
        self._gather = find_gather()
        self._has_gathered = False
        self._is_in_collective = False  # it stays set after an error, such as a lost worker, which is not the step's

    def gather(self, value: Any) -> Joined | None:
        """The real gather."""
        self._leave_if_others_failed()
        self._is_in_collective = True
        joined = self._gather(value)
        self._is_in_collective = False
        self._has_gathered |= joined is not None
        return joined

    def run(self, attempt: Callable[[], T], recut: Callable[[], bool]) -> T:
        """Return the result of `attempt`. If a repeated attempt fails too, raise the first error.

        `recut` gives the next attempt other micro-batches, and returns whether it had any left.
        """
        try:
            result = attempt()
            self._leave_if_others_failed()
        except _OthersFailure as failure:
            recut()
            error = TrainingError(f"the step has failed on another worker ({failure}); {CUT_ROWS}")
            return self._repeat(attempt, recut, error)
        except Exception as error:
            if self._is_in_collective:
                raise
            is_shared = bool(self._share(describe_error(error)))
            if (self._has_gathered and not is_shared) or not (recut() or is_shared):
                raise
            return self._repeat(attempt, recut, error)
        return result

    def _repeat(self, attempt: Callable[[], T], recut: Callable[[], bool], first_error: Exception) -> T:
        self._has_gathered = False
        try:
            return self.run(attempt, recut)
        except Exception:
            if self._is_in_collective:
                raise
            raise first_error  # noqa: B904, since the second error is not its cause

    def _leave_if_others_failed(self) -> None:
        if failure := self._share(""):
            raise _OthersFailure(failure)

    def _share(self, own_failure: str) -> str:
        """Return the first failure of any worker since the last gather. The workers begin again together only once."""
        if not (self._has_gathered and self._share_failure):
            return ""
        line = f"{own_failure}\n".encode(errors="replace")
        self._is_in_collective = True
        lines = self._share_failure(torch.tensor(list(line), dtype=torch.uint8, device="cpu"))
        self._is_in_collective = False
        failure = next(filter(None, bytes(lines.tolist()).decode().splitlines()), "")
        if failure:
            self._share_failure = None
        return failure


def run_uncut(step: Callable[[Any], T], batch: Any, state: ModelState, share_failure: ShareFailure) -> T:
    """Run the step on a part that is a single micro-batch, and begin again if the other workers do."""
    batches = [clone_batch(batch), batch]  # the first attempt may write to its batch
    attempts = Attempts(share_failure)
    rewind_same_numbers = mark_same_numbers()
    state.begin(checks=False)

    def attempt() -> T:
        rewind_same_numbers()
        with GatherContext(attempts.gather), state.running():
            return step(batches.pop())

    return attempts.run(attempt, recut=lambda: False)
