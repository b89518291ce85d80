"""Keeps divided batches right during the training, where the set-up's trial cannot see what comes later.

Between the forward and the backward pass, the workers compare the forms of their losses, and each term gets its share
(`model/global_batch/terms/`). A form that no trial has seen is tried before it is applied. The trial is also repeated
at the start of each epoch, though after the 10th at most once in 200 steps. Once it finds a fault, one worker computes
each further batch whole. If the terms of a single batch cannot get their shares, only that batch is computed whole.

On a CPU, the meeting between the passes would take a fifth of a small step's time. So there the comparison is
*deferred*: a worker assumes that all terms have their shares, and sends a `digest` of its loss with the round's
statistics. If the digests differ, the workers compute the batch again, and meet in each step until the next trial at
the start of an epoch.

No checkpoint holds any of this. A resumed run, and a group that has lost a worker, begin with a trial.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import NoReturn

import numpy as np

from nnlo.data.loader import Batch
from nnlo.errors import TrainingError
from nnlo.logs import LOG
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.divisors import HIDDEN, IN_DOUBT
from nnlo.model.global_batch.terms.form import Form, FormKeys
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.shares import (
    ANY_DIGEST,
    UNUSUAL_DIGEST,
    LossSummary,
    PartLosses,
    Summariser,
    WeightingPlan,
    find_shares,
    make_summands,
)
from nnlo.model.global_batch.terms.weighing import summarise_result, weigh_result
from nnlo.model.losses import Loss
from nnlo.roles.compute.step_calls import NextAction, StepCalls
from nnlo.roles.context import RankContext
from nnlo.tensors.rows import Bytes
from nnlo.training.plan.job_plan import JobPlan

_LATE_GATHER = "nnlo.gather() was not called for the first batch: call it in every step"
_UNTRIED = (
    "nnlo cannot compare a batch with its parts: if the loss is a sum of means, give --no-gather-loss "
    "(gather_loss=False)"
)
_DIFFERENT = (
    "the losses of the parts have different terms, or divide each column by itself: compute each mean as a term of its "
    "own, also for no rows"
)
_REASONS = {WeightingPlan.DIFFERENT: _DIFFERENT, WeightingPlan.IN_DOUBT: IN_DOUBT, WeightingPlan.HIDDEN: HIDDEN}
#: Each of the first `_TRIED_EPOCHS` begins with a trial. Later epochs do so at least `_STEPS_BETWEEN_TRIALS` apart.
_TRIED_EPOCHS = 10
_STEPS_BETWEEN_TRIALS = 200
#: Batches are computed whole for good if so many steps have passed, and no trial has vouched for any form.
_MOST_UNTRIED = 4
#: The user is warned once so many single batches have been computed whole, if they are at least this share of all.
WARNED_BATCHES = 8
WARNED_SHARE = 0.1


class LateGather(TrainingError):
    """The step calls `nnlo.gather`, which it did not in the set-up, so its worker cannot wait for the others."""

    def __init__(self) -> None:
        super().__init__(_LATE_GATHER)


class PartGivenUp(Exception):
    """The forward pass of a part was in vain. All workers with samples get this from the same call."""


class DivisionGuard:
    """Decides how each divided batch goes on. A step calls `begin`, `read`, `compare` and `complete`.

    Attributes:
        trial: Repeats the set-up's comparison; None if the user has turned the comparison off, or it cannot help.
        defers: Whether the workers compare their digests after the step, in the place of `compare`.
        digest: While `defers` is true, the digest of the present part's loss.
    """

    def __init__(self, job: JobPlan, context: RankContext, loss: Loss) -> None:
        self.trial = context.late_trial
        self._loss = loss
        self._may_gather = job.loss_rule.calls_gather or context.plan.syncs_norms
        self._device = context.device
        self._torch_group = context.team.torch_group if context.team else context.torch_group
        self._summarise = Summariser()
        self._calls: StepCalls
        self._next_epoch = 0 if context.resuming else 1
        self._steps_since_trial = math.inf
        self._untried: Counter[int] = Counter()  # the steps with each form for which no trial has vouched
        self._steps = self._whole_steps = 0
        self._has_warned = False
        self._may_defer = self.defers = False
        self.digest = ANY_DIGEST
        self._new_form: FormKeys | None = None
        self._weigh: Callable[[StepResult, Form], StepResult] | None = None
        self._started: tuple[StepResult, Form] | None = None

    def connect(self, calls: StepCalls) -> None:
        """Go on with a new group of workers."""
        if hasattr(self, "_calls"):  # the old group may have been interrupted in a trial
            self._next_epoch, self._steps_since_trial = 0, math.inf
        self._calls = calls
        self._may_defer = self.defers = False

    def allow_deferring(self) -> None:
        """Say that the round of each batch can be taken back. Only a trial knows what else a step changes."""
        self._may_defer = self.defers = self.trial is not None

    # The trial at the start of some epochs, in which all workers take part.

    def begin_batch(self, epoch: int) -> bool:
        """Return whether a trial is due. All workers call this for each batch, also those without samples."""
        self.forget()
        self._steps_since_trial += 1
        if epoch < self._next_epoch:
            return False
        self._next_epoch = epoch + 1
        is_due = epoch < _TRIED_EPOCHS or self._steps_since_trial >= _STEPS_BETWEEN_TRIALS
        return is_due and self.trial is not None and not self._calls.has_given_up

    async def repeat_trial(self, find_fault: Callable[[], str]) -> None:
        self._steps_since_trial = 0
        await self._agree(NextAction.DONE, find_fault())
        self.defers = self._may_defer

    async def _agree(self, next_action: NextAction, fault: str = "") -> None:
        messages = await self._calls.compare(
            NextAction.GIVE_UP if fault else next_action, np.frombuffer(fault.encode(), np.uint8)
        )
        if self._calls.next_action is NextAction.GIVE_UP:
            self._warn_of_giving_up(next(bytes(message).decode() for message in messages if len(message)))

    def _warn_of_giving_up(self, reason: str) -> None:
        if self._calls.is_first_caller:
            LOG.warning("from now on, one worker computes each batch whole, so more ranks bring no speed: %s", reason)

    # A step.

    def begin(self, part: Batch) -> None:
        """Say that the forward pass of `part` follows."""
        self._steps += 1
        self._samples = part.samples
        self.forget()

    def forget(self) -> None:
        """Drop what is known of the last part's loss."""
        self.digest = ANY_DIGEST
        self._weigh = self._started = None

    def defer(self) -> bool:
        """In the place of `compare`, set the `digest`; returns False if a late gather has kept the step from `read`."""
        if self._started is None or self._is_new(self._started[1]):
            self.digest = UNUSUAL_DIGEST
        else:
            self.digest = self._own.digest()
        return self._started is not None

    def _is_new(self, form: Form) -> bool:
        return self.trial is not None and form.signature not in self.trial.signatures and not form.is_blank

    def read(self, result: StepResult) -> StepResult:
        """Read the terms of a forward pass, in the thread that has run it, whose stream has the divisors."""
        self._started = self._read_form(result)
        self._own = self._summarise_started(reads_devices=self._torch_group is None)
        return result

    def _read_form(self, result: StepResult) -> tuple[StepResult, Form]:
        loss = self._loss.of(result) if result.loss is None else result.loss
        return result._replace(loss=loss), read_form(loss, self._samples, self._may_gather)

    def _summarise_started(self, reads_devices: bool) -> LossSummary:
        assert self._started is not None
        result, form = self._started
        return summarise_result(result, form, self._summarise, math.nan, reads_devices)

    def _choose_next_action(self, form: Form) -> NextAction:
        """Try a new form in its 1st, 2nd, 4th, 8th, ... step, until it passes. Its other steps are computed whole."""
        self._new_form = None
        if not self._is_new(form) or self._calls.has_given_up:
            return NextAction.DONE
        self._untried[form.signature] += 1
        if self._untried[form.signature].bit_count() > 1:
            return NextAction.WHOLE
        self._new_form = form.keys
        return NextAction.TRY

    async def compare(self) -> None:
        """Meet the other workers, also if a late gather has kept the step from `read`.

        Raises:
            PartGivenUp: If `StepCalls.next_action` does not let the step go on.
        """
        calls = self._calls
        if self._started is None:
            await calls.compare(NextAction.GIVE_UP, np.zeros(0, np.uint8))
            self._warn_of_giving_up(_LATE_GATHER)
            raise PartGivenUp
        own = self._own
        next_action = max(
            self._choose_next_action(self._started[1]), NextAction.SUM if own.needs_device else NextAction.DONE
        )
        messages = await calls.compare(next_action, own.encode())
        # Followers could not take part in a sum on the devices.
        if calls.next_action is NextAction.SUM and (calls.has_followers or _decode(messages).needs_reading):
            own = self._summarise_started(reads_devices=True)
            messages = await calls.compare(NextAction.DONE, own.encode())
        if calls.next_action is NextAction.GIVE_UP:
            self._warn_of_giving_up(_LATE_GATHER)
        if calls.next_action > NextAction.SUM:
            self._give_up_part(_UNTRIED)
        self._follow(own, _decode(messages))

    def _follow(self, own: LossSummary, comparison: PartLosses) -> None:
        plan = comparison.choose_plan()
        if plan in _REASONS or (plan is WeightingPlan.BY_DIVISORS and comparison.is_ambiguous):
            self._calls.next_action = NextAction.WHOLE
            self._give_up_part(_REASONS.get(plan, _DIFFERENT))
        shares = None
        if plan is WeightingPlan.BY_DIVISORS and self._calls.next_action is NextAction.SUM:
            assert self._started is not None and self._torch_group is not None
            summands = make_summands(self._started[1], len(comparison.terms), self._device)
            sums = summands.clone()
            self._torch_group.all_reduce(sums).wait()  # only the device waits, and the host goes on
            shares = find_shares(summands, sums, comparison.share(own, "samples"))
        elif plan is WeightingPlan.BY_DIVISORS:
            shares = comparison.find_shares(own)
        if plan is not WeightingPlan.KEEP:
            summed = self._loss.step.summed_numbers
            self._weigh = partial(weigh_result, own=own, comparison=comparison, shares=shares, summed=summed)

    def _give_up_part(self, reason: str) -> NoReturn:
        self._started = None
        if self._calls.next_action is NextAction.WHOLE:
            self._whole_steps += 1
            is_frequent = self._whole_steps >= max(WARNED_BATCHES, WARNED_SHARE * self._steps)
            if is_frequent and not self._has_warned and self._calls.is_first_caller:
                LOG.warning("%d of %d batches were computed whole, since %s", self._whole_steps, self._steps, reason)
            self._has_warned |= is_frequent
        raise PartGivenUp

    async def try_form(self, find_fault: Callable[[FormKeys], str]) -> None:
        """After `NextAction.TRY`, try the form if it is new to this worker. If `TRY` stays, repeat the step."""
        assert self.trial is not None
        fault = ""
        is_right = True
        if form := self._new_form:
            fault = find_fault(form)
            is_right = form.signature in self.trial.signatures
            if not (fault or self.trial.signatures) and self._untried.total() >= _MOST_UNTRIED:
                fault = _UNTRIED
        await self._agree(NextAction.TRY if is_right else NextAction.WHOLE, fault)

    def complete(self, result: StepResult) -> StepResult:
        """Give the terms their shares, as `GradientStep.complete`. If fp16 repeats the step, the shares stay."""
        started, self._started = self._started, None
        if self._weigh:
            return self._weigh(*started or self._read_form(result))
        return started[0] if started else result


def _decode(messages: Iterable[Bytes]) -> PartLosses:
    return PartLosses(list(map(LossSummary.decode, messages)))
