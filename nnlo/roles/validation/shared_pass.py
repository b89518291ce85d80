"""Rank 0's pass over the validation data, which takes the scores of batches from workers if they come in time."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress

import torch

from nnlo.data.loader import BatchLoader
from nnlo.model import Loss, Metric
from nnlo.model.inspect.fingerprint import describe_state
from nnlo.model.step import BatchScore, Evaluation, eval_mode
from nnlo.roles.validation.model import ValidationModel
from nnlo.roles.validation.pieces import CHECK_BATCH, compute_digest, pack_plain_score
from nnlo.runtime.watchdog import VALIDATION, watched
from nnlo.tensors.structure import list_arrays

#: Room in a message for what a score holds besides outputs and labels, and for each further number of a step.
_SCORE_BYTES = 1024
_NUMBER_BYTES = 128
#: The most bytes of outputs and labels that rank 0 may have to keep until it comes to their batches.
_MAX_KEPT_BYTES = 1 << 30


class SharedPass:
    """One pass over the validation data, in which workers may compute some of the batches.

    The validation thread adds all batches in their order, while the main thread assigns pieces from the end.

    The pass computes each batch whose score is missing when it comes to it. So it never waits for a worker, and errors
    in the data or the model are raised here. The threads need no lock: at worst, a batch is computed twice.

    Args:
        version: Counts the passes of the run, from 1.
        model: The model.
        batches: The number of batches.
        clock: The transport's clock.

    Attributes:
        invited: The number of workers that have been sent the weights.
        scores: What workers have computed, by the number of the batch.
        digest: The digest of `CHECK_BATCH`; None before it is computed, and if this pass cannot be shared.
        score_bytes: About the size of a score in a message.
    """

    def __init__(self, version: int, model: ValidationModel, batches: int, clock: Callable[[], float]) -> None:
        self.version = version
        self.model = model
        self.invited = 0
        self._batches = batches
        self._clock = clock
        self._position = 0
        self._first_assigned = batches
        self._seconds_per_batch = 0.0
        self.scores: dict[int, BatchScore] = {}
        self.digest: str | None = None
        self.score_bytes = 0

    @property
    def batches_left(self) -> int:
        """The batches that are not assigned, and that rank 0 would not begin before a worker is done with them."""
        return max(0, self._first_assigned - self._position - 2)

    @property
    def seconds_left(self) -> float:
        """The time that rank 0 would need for the batches that are left; 0 until that is known."""
        return self.batches_left * self._seconds_per_batch

    def assign(self, count: int) -> int:
        """Assign the last `count` of the batches that are left; returns the first of them."""
        self._first_assigned -= count
        return self._first_assigned

    def run(
        self,
        loader: BatchLoader,
        loss: Loss,
        metrics: Sequence[Metric],
        is_cancelled: Callable[[], bool],
    ) -> Generator[int, None, dict[str, float]]:
        """Evaluate the model. Yields the samples computed here for each batch, and returns the means."""
        module = self.model.module
        evaluation = Evaluation(loss, metrics)
        began = 0.0
        with eval_mode(module):
            for number in range(self._batches):
                if is_cancelled():
                    break
                self._position = number
                if number <= CHECK_BATCH:  # the first batch also reads files and fills caches
                    began = self._clock()
                else:
                    self._seconds_per_batch = (self._clock() - began) / (number - CHECK_BATCH)
                samples = 0
                with torch.no_grad(), watched(VALIDATION):
                    if (score := self.scores.pop(number, None)) is None:
                        batch = next(loader.iter_batches(0, number, self._batches))
                        samples = batch.samples
                        state = describe_state(module) if number == CHECK_BATCH else None
                        score = evaluation.score(module, batch.x, batch.y, samples)
                        del batch  # the next batch may reuse its memory
                        if state is not None and state == describe_state(module):
                            self._allow_sharing(score, metrics)
                    evaluation.add(score)
                yield samples
        return evaluation.compute()

    def _allow_sharing(self, score: BatchScore, metrics: Sequence[Metric]) -> None:
        with suppress(TypeError, RuntimeError):  # outputs that cannot be sent or compared
            output_bytes = sum(array.nbytes for array in list_arrays(pack_plain_score(score, metrics)))
            self.score_bytes = output_bytes + _SCORE_BYTES + _NUMBER_BYTES * len(score.result.numbers)
            if output_bytes * self._batches <= _MAX_KEPT_BYTES:
                self.digest = compute_digest(score)
