"""All that the set-up and the roles know of a custom loop; `nnlo.loop` implements it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn

from nnlo.algos import Pattern
from nnlo.comm.base import Transport
from nnlo.data.plan import TrainingDataPlan
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.tensors.flat import StateChanges

#: The settings of each parameter group that are numbers or tuples of numbers.
Groups = tuple[dict[str, Any], ...]


class OwnLoop(ABC):
    """A script that reads the data and computes the gradients itself.

    Attributes:
        sum_names: The names of the sums that come with each update.
        sends_settings: Whether these end with the optimizer's settings, for whoever applies the update.
        optimizer: Stands for the script's optimizers in an algorithm; None if a copy takes the steps.
        initial_rate: The learning rate of the script's first optimizer, before any scheduler; NaN if it has none.
        has_shards: Whether it has prepared a model that torch shards.
        has_wrappers: Whether it has prepared a model whose gradients torch exchanges itself, as with DDP.
        lazy_tensors: The tensors that were lazy when it prepared their models.
        has_dataset: Whether the job's data stand for the script's; otherwise they are a placeholder.
        batch_size: The size of the script's batches, as its first loader or the option `batch` states it; else 0.
        other_models: How many models it trains besides the one that names the run.
        monitored: The names that callbacks and options follow.
        finished_reason: On rank 0, why the checkpoint leaves nothing to train; None if it does.
    """

    sum_names: tuple[str, ...]
    sends_settings: bool
    optimizer: FlatOptimizer | None
    initial_rate: float
    has_shards: bool
    has_wrappers: bool
    lazy_tensors: Sequence[Tensor]
    has_dataset: bool
    batch_size = 0
    other_models = 0
    monitored: list[str]
    finished_reason: str | None = None

    @abstractmethod
    def decode_settings(self, sums: Sequence[float]) -> Groups:
        """The optimizer's settings in the sums of an update; the same object as long as they stay the same."""

    @abstractmethod
    def rate_ratio(self, groups: Groups) -> float:
        """The largest learning rate in `groups`, divided by the largest initial one."""

    @abstractmethod
    async def plan_data(self, transport: Transport, job: Any) -> TrainingDataPlan:
        """A plan without batches, for the `Job`."""

    @abstractmethod
    def assume_changes(self, module: nn.Module) -> StateChanges:
        """What training changes in the model, apart from the optimizers' steps."""

    @abstractmethod
    def describe_length(self) -> str:
        """The steps of the run or of an epoch in words, as far as they are known."""

    @abstractmethod
    def is_finished(self, step: int) -> bool:
        """Whether the script asks for no more steps than a checkpoint has."""

    @abstractmethod
    async def connect(self, transport: Transport, job: Any, context: Any) -> Any:
        """The last step of the set-up; returns the `RankContext` for the loop's roles."""

    @abstractmethod
    def choose_coordinator(self, pattern: Pattern) -> Any:
        """The subclass of `PeerCoordinator` for rank 0, in a pattern without a server."""

    @abstractmethod
    def make_peer_worker(self, transport: Transport, workers: Any, job: Any, context: Any) -> Any:
        """Build the `PeerWorker`, from the arguments of that class."""

    @abstractmethod
    def make_engine(self, *arguments: Any) -> Any:
        """Build the worker's `GradientEngine`, from the arguments of that class."""
