"""A worker's role and the user's script take turns on one thread: the role pauses, and the script's calls resume it.

    SETUP -> TRAINING -> TRAINING -> ... -> SYNC_POINT -> TRAINING -> ... -> SYNC_POINT -> DONE

The roles know nothing of data or epochs. In TRAINING, the script gives its role a `MicroStep`, or tells it to idle.
Once all workers idle, they are at a sync point, and the scripts' `Report`s tell rank 0 what the sync point means. While
the role is paused, the script can have it await things, such as the mean of the gradients.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from typing import Any, TypeAlias

from torch import Tensor

from nnlo.comm.base import Pause
from nnlo.errors import NnloError

#: Something that the script has the paused role await.
Request: TypeAlias = Callable[[], Awaitable[Any]]
#: The epochs of a loop that does not say how many it has.
OPEN_END = 10**9


class Stage(Enum):
    """Where the role has paused."""

    SETUP = auto()  # before training: the script prepares its objects
    TRAINING = auto()  # it waits for the next micro-step
    SYNC_POINT = auto()  # all updates have arrived, and rank 0 waits for the scripts
    DONE = auto()


class CheckpointStatus(IntEnum):
    NONE = 0
    WANTED = 1  # rank 0 asks for a sync point from which the scripts could resume
    SAVING = 2  # the last sync point has a checkpoint, and the scripts have not gone on since


@dataclass(slots=True)
class MicroStep:
    """What the script has done with one batch.

    Attributes:
        samples: The samples of the batch; 0 for a padding batch.
        weight: What its gradient counts with in means.
        loss: The sum of the losses that were differentiated; None if the script has skipped the batch.
        steps: The optimizer of each step.
        total_weight: In `allreduce` on several workers, the sum of their `weight`.
    """

    samples: int
    weight: float = 0.0
    loss: Tensor | None = None
    steps: list[Any] = field(default_factory=list)
    total_weight: float = 0.0

    def scale_summand(self, loss: Any) -> Any:
        """Scale this worker's loss so that the workers' mean by `weight` is the sum of their losses."""
        return loss * (self.total_weight / self.weight) if self.weight and self.total_weight else loss


@dataclass
class Report:
    """How the scripts leave a sync point.

    Attributes:
        is_resumable: Whether they could all go on from a checkpoint that is saved now.
        logs: What this worker has logged in the epoch that ends here; None if none ends.
        stops: Whether training ends.
        is_complete: Whether it has all epochs or steps that were asked for.
        is_remainder: Whether the epoch is what `Run.steps` has left after its last validation.
    """

    is_resumable: bool = False
    logs: dict[str, list[float]] | None = None
    stops: bool = False
    is_complete: bool = False
    is_remainder: bool = False


@dataclass(eq=False)
class Handover:
    """What the script and its worker's role pass to each other.

    Attributes:
        stage: Where the role has paused.
        micro_step: The work under way, which the role takes when it is resumed. With None, the role idles.
        has_stepped: Whether the script has applied gradients since rank 0 was last told, in `allreduce`.
        report: What the role takes when it is resumed at a sync point.
        checkpoint: Whether a checkpoint is wanted or being saved.
        is_over: Whether the option `rounds` has ended the training, so that only the end of the epoch is left.
        answer: The result of the last request.
    """

    stage: Stage = Stage.SETUP
    micro_step: MicroStep | None = None
    has_stepped: bool = False
    report: Report = field(default_factory=Report)
    checkpoint: CheckpointStatus = CheckpointStatus.NONE
    is_over: bool = False
    answer: Any = None

    @property
    def is_training(self) -> bool:
        """Whether the training has begun, and not ended."""
        return self.stage in (Stage.TRAINING, Stage.SYNC_POINT)

    async def pause(self, stage: Stage) -> None:
        """Pause the role until the script resumes it, and await its requests meanwhile."""
        self.stage = stage
        while (request := await Pause()) is not None:
            try:
                self.answer = await request()
            except NnloError as error:
                error.agreed = False  # only among the workers: rank 0 would wait on
                raise
