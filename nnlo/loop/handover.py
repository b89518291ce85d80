"""A worker's role and the user's script take turns on one thread: the role pauses, and the script's calls resume it.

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

#: A coroutine function that the paused role awaits for the script.
Request: TypeAlias = Callable[[], Awaitable[Any]]
#: The number of epochs or steps of a loop that states no limit.
OPEN_END = 10**9


class Stage(Enum):
    """The point at which the worker's coroutine is paused while the script runs."""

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
    """The record of the script's work on one batch: its backward passes, and any optimizer steps."""

    samples: int  # the size of the batch; 0 for a padding (dummy) batch
    weight: float = 0.0  # the weight of its gradient in means over the workers
    #: The sum of the losses that were differentiated; None if the script has skipped the batch.
    loss: Tensor | None = None
    steps: list[Any] = field(default_factory=list)  # the optimizer of each `step()` call
    total_weight: float = 0.0  # in `allreduce` on several workers, the sum of their `weight`


@dataclass
class Report:
    """What a script tells rank 0 when it leaves a sync point, where all workers have paused their training."""

    is_resumable: bool = False  # whether all scripts could resume from a checkpoint that is saved now
    #: What this worker has logged in the epoch that ends here; None if none ends.
    logs: dict[str, list[float]] | None = None
    stops: bool = False
    is_complete: bool = False  # whether the training has run all epochs or steps that were asked for
    is_remainder: bool = False  # whether the epoch is what `Run.steps` has left after its last validation
    saves: bool = False  # whether a checkpoint is due whatever its interval
    exit_code: int = 0  # the code with which a script is exiting, if any
    #: If a script exits with an unseen code: "stopped" if it has left its loop early, and "done" if nnlo cannot tell.
    unseen_outcome: str = ""
    #: The epoch's `val_` metrics after whose last log this worker has trained on.
    outdated_scores: list[str] = field(default_factory=list)


@dataclass(eq=False)
class Handover:
    """The state that the script and its worker's coroutine share, as they take turns on one thread."""

    stage: Stage = Stage.SETUP
    micro_step: MicroStep | None = None  # the current batch's work, which the resumed role takes; with None, it idles
    has_stepped: bool = False  # whether the script has applied gradients since rank 0 was last told, in `allreduce`
    report: Report = field(default_factory=Report)  # for rank 0; the role takes it when resumed at a sync point
    checkpoint: CheckpointStatus = CheckpointStatus.NONE
    #: Whether the option `rounds` has ended the training, so that only the end of the epoch is left.
    is_over: bool = False
    answer: Any = None  # the result of the last request

    @property
    def is_training(self) -> bool:
        """Whether the training has begun, and not ended."""
        return self.stage in (Stage.TRAINING, Stage.SYNC_POINT)

    async def pause(self, stage: Stage) -> None:
        """Suspend the worker's coroutine until the script resumes it, and run the script's requests meanwhile."""
        self.stage = stage
        while (request := await Pause()) is not None:
            try:
                self.answer = await request()
            except NnloError as error:
                error.agreed = False  # only among the workers: rank 0 would wait on
                raise
