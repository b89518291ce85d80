"""The two kinds of training: `fit`, in which nnlo reads the batches and runs the step, and a custom loop."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from nnlo.comm.base import Transport
from nnlo.errors import Finished
from nnlo.optim.flat_optimizer import FlatOptimizer

#: The settings of each parameter group that are numbers or tuples of numbers.
Groups = tuple[dict[str, Any], ...]


class TrainingKind:
    """Answers the questions of the set-up and the roles where `fit` and a custom loop differ.

    This class gives the answers of `fit`. `LoopRoles` in `loop/roles/setup.py` overrides them for a custom loop.

    Attributes:
        is_loop: Whether the script computes the gradients. Use it where a method would be harder to follow.
        sum_names: The names of the sums that come with each update; empty if the loss and the metrics decide them.
        monitored: The names that callbacks and options can follow; None if the loss and the metrics decide them.
        own_loss: What a provenance calls the loss that the script computes; empty if nnlo computes it.
        optimizer: Stands for the script's optimizers in an algorithm; None if nnlo's own optimizer takes the steps.
        initial_rate: The learning rate of the script's first optimizer, before any scheduler; NaN if it has none.
        largest_rate: The largest such rate in any of its parameter groups.
        has_shards: Whether the script has prepared a model that torch shards.
        has_wrappers: Whether it has prepared a model whose gradients torch exchanges itself, as with DDP.
        has_dataset: Whether the job's data are those of the training; otherwise they are a placeholder.
        batch_size: The size of the script's batches, as its first loader or the option `batch` states it; else 0.
        other_models: How many models it trains besides the one that names the run.
        absent_data: What the log says of data that the job does not have.
        where_to_evaluate: The advice for a callback that evaluates the model between two sync points.
    """

    is_loop = False
    sum_names: tuple[str, ...] = ()
    monitored: list[str] | None = None
    own_loss = ""
    optimizer: FlatOptimizer | None = None
    initial_rate: float | None = None
    largest_rate = 0.0
    has_shards = False
    has_wrappers = False
    has_dataset = True
    batch_size = 0
    other_models = 0
    absent_data = "none"
    where_to_evaluate = "in on_test_end, and set how often that is called by validate_every"

    # A custom loop has a method of each of these names. It takes the place of the code that is named for `fit`.
    plan_data: Callable[..., Any] | None = None  # `plan_training_data` in manager/data_setup/training.py
    describe_length: Callable[[], str] | None = None  # `describe_epoch_steps` in manager/schedule_check.py
    count_epoch: Callable[[], tuple[int, int | None]] | None = None  # the counts in `describe_fewer_steps` there
    make_peer_coordinator: Callable[..., Any] | None = None  # `PeerCoordinator` or `GossipCoordinator`
    make_peer_worker: Callable[..., Any] | None = None  # a `PeerWorker`
    make_engine: Callable[..., Any] | None = None  # a `GradientEngine`

    async def connect(self, transport: Transport, job: Any, context: Any) -> Any:
        """The last step of the set-up; returns the `RankContext` for the roles."""
        return context

    def can_resume(self) -> bool:
        """Whether the same program could go on from a checkpoint of this training."""
        return True

    def describe_arguments(self) -> dict[str, Any]:
        """The entries of the history's "arguments" that differ from the job's options."""
        return {}

    def describe_for_resume(self, workers: int) -> dict[str, Any]:
        """The entries to add or replace among the settings that a checkpoint and its resumed run must share."""
        return {}

    def has_all_steps(self, step: int) -> bool:
        """Whether the script asks for no more steps than a checkpoint has."""
        return False

    def end_finished_run(self, reason: str) -> None:
        """Called on rank 0 if the checkpoint to resume from leaves nothing to train."""
        raise Finished(reason)

    def read_loop_settings(self, sums: Sequence[float]) -> Groups | None:
        """The optimizer's settings in the sums of an update, for whoever applies it; None if updates carry none.

        The result is the same object as long as the settings stay the same.
        """
        return None
