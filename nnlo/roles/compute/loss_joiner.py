"""Gives a worker's loss the rows of the global batch, or finds that the batch has to be computed whole."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NoReturn

from torch import OutOfMemoryError, Tensor

from nnlo.errors import TrainingError, describe_error
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.gathered_loss import LossRule, join_result, list_loss_rows
from nnlo.model.global_batch.token_padding import pad_parts
from nnlo.model.labels import format_shapes
from nnlo.model.losses import Loss
from nnlo.tensors.gather.rows import Parts

FOR_MEAN = "for a mean over samples, give --no-gather-loss (gather_loss=False)"
FOR_TOKENS = (
    "write a step that returns a mean over tokens with their number as 'samples', or one that gathers only the real "
    "tokens, as by nnlo.gather((output[mask], labels[mask]))"
)


def describe_unequal_parts(own: Sequence[Tensor], rule: LossRule) -> str:
    """Why the parts of a batch were not joined, of which this worker has the tensors `own`, and the cures."""
    collate_whole = "" if rule.has_sample_sizes else "give --collate-whole (collate_whole=True), or "
    return (
        f"the workers' tensors differ in more than their first axis, here {format_shapes(own)}: if a collate_fn pads "
        f"them, {collate_whole}{FOR_TOKENS}; if they belong to single samples, put them in an nnlo.PerSample"
    )


class UnjoinableParts(TrainingError):
    """The parts of a batch give no loss. All workers with samples have the same parts, and so all get this error."""


class LossJoiner:
    """Computes the loss of a forward pass from the rows of all parts.

    The set-up has tried only a first batch, so the parts of a later batch may still turn out to be unjoinable.

    Attributes:
        parts: What the workers have exchanged for the current batch, or None if the parts are too large. A step that
            fp16 repeats uses them again.
        samples: The size of this worker's part of that batch.
        is_alone: Whether this worker has all samples of that batch, so that there is nothing to join.
    """

    def __init__(self, rule: LossRule, loss: Loss, warn: Callable[[str], None]) -> None:
        self._rule = rule
        self._loss = loss
        self._warn = warn
        self._has_given_up = False
        self.most_bytes = rule.most_bytes
        self.parts: Parts | None = None
        self.samples = 0
        self.is_alone = False

    def __call__(self, result: StepResult) -> StepResult:
        """The result with its loss.

        Raises:
            UnjoinableParts: If the batch has to be computed whole.
            TrainingError: Instead, if the user has asked for a gathered loss.
        """
        if not self.is_alone:
            result = self._join(result)
        if result.loss is None and result.criterion:
            return result._replace(loss=result.criterion.function(*result.criterion.arguments))
        return result

    def _join(self, result: StepResult) -> StepResult:
        rule = self._rule
        if self.parts and not self.parts.can_join and rule.ignored_label is not None:
            self.parts = pad_parts(self.parts, rule.ignored_label, rule.compared_inputs, rule.pads_at_start)
        if self.parts is None:
            self._give_up(
                f"the tensors of the global batch are too large, here {format_shapes(list_loss_rows(result))}: give "
                "--gather-loss (gather_loss=True) to join them all the same"
            )
        if not self.parts.can_join:
            self._give_up(describe_unequal_parts(list_loss_rows(result), rule))
        for doubt in self.parts.joining.doubts:
            self._warn(doubt)
        try:
            return join_result(self._loss, result, self.samples, self.parts, rule.pads_at_start)
        except Exception as error:
            if rule.is_required or isinstance(error, OutOfMemoryError):  # which the other workers need not share
                raise
            self._give_up(f"the loss fails on the joined rows ({describe_error(error)})")

    def _give_up(self, reason: str) -> NoReturn:
        if self._rule.is_required:
            raise TrainingError(f"--gather-loss: {reason}")
        if not self._has_given_up:
            self._warn(f"one worker computes some batches whole, since {reason}; {FOR_MEAN}")
        self._has_given_up = True
        raise UnjoinableParts(reason)
