"""Gives a worker's loss the rows of the global batch, or only its own where that cannot be done."""

from __future__ import annotations

from nnlo.errors import TrainingError, describe_error
from nnlo.logs import LOG
from nnlo.model.batch_step import StepResult
from nnlo.model.global_batch.gathered_loss import LossRule, describe_shapes, join_result, list_loss_rows
from nnlo.model.losses import Loss
from nnlo.roles.compute.step_calls import Obstacle
from nnlo.tensors.gather.rows import Parts

_CURES = {
    Obstacle.SHAPES: (
        "if a collate_fn pads them, give --collate-whole (collate_whole=True), or write a step that returns a mean "
        "over tokens with their number as 'samples'; if they belong to single samples, put them in an nnlo.PerSample"
    ),
    Obstacle.SIZE: "give --gather-loss (gather_loss=True) to join them all the same",
}
FOR_MEAN = "for a mean over samples, give --no-gather-loss (gather_loss=False)"


def describe_obstacle(obstacle: Obstacle, own_shapes: str) -> str:
    """Why the parts of a batch were not joined, and the cure."""
    return f"{obstacle.value}, here {own_shapes}: {_CURES[obstacle]}"


class LossJoiner:
    """Completes the result of each forward pass. Set-up has tried only a first batch, and later ones may differ.

    Attributes:
        parts: What the workers have exchanged for the current batch. A step that fp16 repeats uses them again.
        samples: The size of this worker's part of that batch.
    """

    def __init__(self, rule: LossRule, loss: Loss, warns: bool) -> None:
        self._rule = rule
        self._loss = loss
        self._warns = warns
        self._given: set[str] = set()
        self._has_fallen_back = False
        self.most_bytes = rule.most_bytes
        self.parts: Parts | Obstacle | None = None
        self.samples = 0

    def __call__(self, result: StepResult) -> StepResult:
        """The result with its loss.

        Raises:
            TrainingError: If the user has asked for a gathered loss, and the parts cannot be joined.
        """
        assert self.parts is not None
        if isinstance(self.parts, Obstacle):
            self._fall_back(describe_obstacle(self.parts, describe_shapes(list_loss_rows(result))))
        else:
            for doubt in self.parts.joining.doubts:
                self._warn(doubt)
            try:
                result = join_result(self._loss, result, self.samples, self.parts)
            except Exception as error:
                if self._rule.is_required:
                    raise
                self._fall_back(f"it fails on the joined rows ({describe_error(error)})")
        if result.loss is None and result.criterion:
            return result._replace(loss=result.criterion.function(*result.criterion.arguments))
        return result

    def _fall_back(self, reason: str) -> None:
        if self._rule.is_required:
            raise TrainingError(f"--gather-loss: {reason}")
        if not self._has_fallen_back:
            self._warn(f"for some batches, the loss gets only a worker's part, since {reason}; {FOR_MEAN}")
        self._has_fallen_back = True

    def _warn(self, text: str) -> None:
        if self._warns and text not in self._given:
            self._given.add(text)
            LOG.warning("%s", text)
