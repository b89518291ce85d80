"""A worker's role and the user's loop take turns on one thread: the role pauses, and the loop's calls resume it.

    EPOCH_BEGIN -> BATCH -> (STEPPED ->) BATCH -> ... -> EPOCH_END -> EPOCH_BEGIN -> ... -> EPOCH_END -> DONE

While the role is paused, the loop can have it await things, such as the mean of the gradients.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, TypeAlias

from torch import Tensor

from nnlo.algos import Algorithm, CollectiveAlgorithm, Pattern
from nnlo.algos.allreduce import Allreduce
from nnlo.comm.base import Pause
from nnlo.optim.loop import Groups, GroupSettings, LoopOptimizer
from nnlo.training.loop.objects import LoopObjects

#: Something that the loop has the paused role await.
Request: TypeAlias = Callable[[], Awaitable[Any]]
#: The epochs of a loop that does not say how many it has.
OPEN_END = 10**9
#: The first sums of each update.
LOOP_SUMS = ("loss", "weight of loss")
#: With --log-every, the sums have room for so many names that the loop logs.
MAX_STEP_NAMES = 16


class Stage(Enum):
    """Where the role has paused."""

    SETUP = auto()  # before training: the loop prepares its objects
    EPOCH_BEGIN = auto()  # until the loop asks for the epoch's first batch
    BATCH = auto()  # the loop has a batch
    STEPPED = auto()  # the role has used that batch's gradient, and waits until the loop asks for the next
    EPOCH_END = auto()  # the loop validates
    DONE = auto()


class Stepping(Enum):
    """What the loop's `optimizer.step()` does."""

    AVERAGED = auto()  # it steps, with gradients that `backward` has averaged
    OWN = auto()  # it steps, and the weights are exchanged afterwards
    GUIDED = auto()  # the algorithm gets the gradient, and has the optimizer step as it needs
    SENT = auto()  # the gradient is sent, and a copy of the optimizer steps where the updates are merged

    @classmethod
    def of(cls, algorithm: Algorithm) -> Stepping:
        if isinstance(algorithm, Allreduce):
            return cls.AVERAGED
        if algorithm.worker_optimizer is not None:
            return cls.OWN
        return cls.GUIDED if algorithm.pattern is Pattern.GOSSIP else cls.SENT

    @property
    def resumes_role(self) -> bool:
        """Whether the role goes on at the step; otherwise it does when the loop asks for the next batch."""
        return self in (Stepping.GUIDED, Stepping.SENT)


@dataclass(slots=True)
class Turn:
    """A batch, and what the loop has done with it.

    Attributes:
        batch: As the user's loader would yield it, on the worker's device.
        samples: Its samples; 0 for one that only keeps the worker in step with the others.
        weight: What its gradient counts with in means.
        loss: The sum of the losses that were differentiated; None if there was none.
        has_stepped: Whether an optimizer has stepped.
        is_void: Whether a worker is missing from the step, so that no optimizer may take it.
    """

    batch: Any
    samples: int
    weight: float = 0.0
    loss: Tensor | None = None
    has_stepped: bool = False
    is_void: bool = False


class LoggedNames(list[str]):
    """What a loop measures: any name may yet be logged. It holds those that something has looked for."""

    def __contains__(self, name: object) -> bool:
        if isinstance(name, str) and not super().__contains__(name):
            self.append(name)
        return True


class Loop:
    """What a user's loop and the roles of its process share.

    Attributes:
        objects: What the loop has prepared.
        stepping: What its steps do.
        shares_weights: Whether all workers have the same weights between epochs, without a server.
        optimizer: Stands for the user's optimizers, unless gradients are sent.
        settings: Reads those of the first optimizer.
        seed: The seed of the run; 0 until training begins.
        stage: Where the worker has paused.
        epoch: The current epoch, from 0.
        is_resumed: Whether the loop has been restored from a checkpoint.
        finished_reason: On rank 0, why that leaves nothing to train; None if it does.
        has_ended_epoch: Whether an epoch has ended since the loop last looked.
        turn: The batch that the loop has been given last.
        is_in_body: Whether the loop has not asked for another since.
        has_pending_gradients: Whether there has been a backward pass since the last step.
        is_leaving: Whether the loop has left this epoch, so that its remaining batches are skipped.
        wants_stop: Whether the loop of any worker has ended.
        logs: The weighted sum and the total weight of what was logged in this epoch, by name.
        logs_steps: Whether the run has --log-every.
        recent_logs: If so, like `logs`, for what was logged with a batch and has not gone with an update yet.
        rate: If so, the learning rate of the first optimizer's last step.
        monitored: The names that callbacks and options follow.
        answer: The result of the last request.
        step_optimizer: With `Stepping.GUIDED`, the real step of the user's optimizer.
        follow_settings: Tells the worker the optimizer's settings.
        use_centre: Between epochs, a context in which the model has the centre weights.
        collectives: With `Stepping.AVERAGED`, what the workers can do together while they have a batch.
    """

    optimizer: LoopOptimizer
    settings: GroupSettings
    turn: Turn
    step_optimizer: Callable[[], object]
    collectives: Any
    seed = 0

    def __init__(self, algorithm: Algorithm) -> None:
        self.objects = LoopObjects()
        self.stepping = Stepping.of(algorithm)
        self.shares_weights = isinstance(algorithm, CollectiveAlgorithm)
        self.stage = Stage.SETUP
        self.epoch = 0
        self.is_resumed = False
        self.finished_reason: str | None = None
        self.has_ended_epoch = False
        self.is_in_body = False
        self.has_pending_gradients = False
        self.is_leaving = False
        self.wants_stop = False
        self.logs: dict[str, list[Any]] = {}
        self.logs_steps = False
        self.recent_logs: dict[str, list[Any]] = {}
        self.rate = math.nan
        self.monitored = LoggedNames()
        self.answer: Any = None
        self.follow_settings: Callable[[Groups], None] = lambda groups: None
        self.use_centre: Callable[[], AbstractContextManager[object]] = nullcontext

    @property
    def sum_names(self) -> tuple[str, ...]:
        """What comes with each update: the loss, its weight and, for whoever applies it, the optimizer's settings."""
        settings = self.settings.size if self.stepping is Stepping.SENT else 0
        logged = 1 + 2 * MAX_STEP_NAMES if self.logs_steps else 0  # see `nnlo.roles.loop.step_log`
        return (*LOOP_SUMS, *(f"number {index}" for index in range(logged + settings)))

    async def hand_over(self, stage: Stage) -> None:
        """Pause the role until the loop resumes it, and await its requests meanwhile."""
        self.stage = stage
        while (request := await Pause()) is not None:
            self.answer = await request()

    def add_log(self, name: str, value: Tensor | float, weight: float, has_batch: bool) -> None:
        """Add to the means of `name`, over the epoch and over the recent steps; a tensor stays on its device."""
        if not weight:
            return
        _add_to_mean(self.logs, name, value, weight)
        if self.logs_steps and has_batch and not name.startswith("val_"):
            _add_to_mean(self.recent_logs, name, value, weight)


def _add_to_mean(logs: dict[str, list[Any]], name: str, value: Tensor | float, weight: float) -> None:
    totals = logs.setdefault(name, [0.0, 0.0])
    totals[0] = totals[0] + value * weight
    totals[1] += weight


def read_logs(logs: dict[str, list[Any]]) -> dict[str, list[float]]:
    """A copy of a loop's logs, in plain numbers."""
    return {name: [float(total), weight] for name, (total, weight) in logs.items()}


def merge_logs(logs: list[dict[str, list[float]]]) -> dict[str, float]:
    """The weighted means of what several workers have logged."""
    means = {}
    for name in dict.fromkeys(name for own in logs for name in own):
        totals, weights = zip(*(own[name] for own in logs if name in own), strict=True)
        means[name] = sum(totals) / math.fsum(weights)
    return means
