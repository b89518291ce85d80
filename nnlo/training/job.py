"""One training job: what a manager was asked for, the same on every rank."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from weakref import WeakSet

import torch
from torch import nn

from nnlo.algos import Algorithm, CollectiveAlgorithm, GossipAlgorithm, InitContext, ServerAlgorithm
from nnlo.data.base import Data
from nnlo.data.fold import Fold
from nnlo.data.partition import DataSplit
from nnlo.model import Loss, Metric, ModelBuilder
from nnlo.model.step import sum_names
from nnlo.optim import Group, OptimizerSpec, Schedule
from nnlo.tensors.flat import Layout
from nnlo.topology import Topology
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.faults import SurvivalArguments
from nnlo.training.replay import ReplayArguments
from nnlo.training.seeds import Purpose, derived

#: The default number of updates in a row with inf or NaN after which a job fails.
MAX_BAD_UPDATES = 10
#: The default size of the shuffle buffer, in bytes of samples.
BUFFER_BYTES = 32 << 20


@dataclass(frozen=True)
class Job:
    """What to train, on which data, how and for how long.

    optimizer: the master's; None if the mode has none.
    topology: the roles of the ranks.
    rounds: the number of centre steps after which training ends; None to end after `epochs`.
    span: the length of `rounds` in epochs, with a fraction; None without `rounds`.
    validate_every: the number of batches between validations; None to validate only at the ends of epochs.
    shuffle_buffer: the number of samples shuffled together; None for what fits into BUFFER_BYTES.
    schedule: scales the learning rate.
    amp: the 16-bit type of the workers' mixed precision; None for none.
    train_split: the share of the samples to train on, with the rest for validation, or the fold to validate on.
    data_split: how training samples are assigned to workers; None for the default of the mode.
    classes: the classes to train and validate on; None for all.
    model_accuracy: whether the centre weights are measured on all training samples.
    worker_accuracy: whether each worker's weights are measured on its share of the training samples.
    team_backend: how the ranks of one worker sum their gradients.
    max_bad_updates: the number of updates in a row with inf or NaN after which the job fails.
    delay: a function from a rank's number to the extra seconds for its next batch.
    survival: what to do if workers are lost or files cannot be read.
    checkpoints: which checkpoints to keep, and which one to resume from.
    replay: the record to write, or the one to repeat.
    built: the modules that ranks of this process have built, each of which needs one of its own.
    """

    data: Data
    val_data: Data
    train_files: list[str]
    val_files: list[str]
    builder: ModelBuilder
    algorithm: Algorithm
    optimizer: OptimizerSpec | None
    loss: Loss
    metrics: tuple[Metric, ...]
    epochs: int
    topology: Topology
    rounds: int | None = None
    span: float | None = None
    seed: int = 0
    validate_every: int | None = None
    shuffle_buffer: int | None = None
    schedule: Schedule = field(default_factory=Schedule.of)
    amp: torch.dtype | None = None
    train_split: float | Fold | None = None
    data_split: DataSplit | None = None
    classes: str | None = None
    model_accuracy: bool = False
    worker_accuracy: bool = False
    team_backend: str = "mpi"
    max_bad_updates: int = MAX_BAD_UPDATES
    delay: Callable[[int], float] | None = None
    survival: SurvivalArguments = field(default_factory=SurvivalArguments)
    checkpoints: CheckpointArguments = field(default_factory=CheckpointArguments)
    replay: ReplayArguments = field(default_factory=ReplayArguments)
    built: WeakSet[nn.Module] = field(default_factory=WeakSet, repr=False, compare=False)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """At the end, close the data files that were read, and forget the modules that were built."""
        try:
            yield
        finally:
            self.data.close_files()
            self.val_data.close_files()
            self.built.clear()

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of the sums that come with each update: "loss", the metrics and, with weights, further ones."""
        return sum_names(self.loss, self.metrics)

    @property
    def server(self) -> ServerAlgorithm:
        """The algorithm, which must have the server pattern."""
        assert isinstance(self.algorithm, ServerAlgorithm)
        return self.algorithm

    @property
    def collective(self) -> CollectiveAlgorithm:
        """The algorithm, which must have the collective pattern."""
        assert isinstance(self.algorithm, CollectiveAlgorithm)
        return self.algorithm

    @property
    def gossip(self) -> GossipAlgorithm:
        """The algorithm, which must have the gossip pattern."""
        assert isinstance(self.algorithm, GossipAlgorithm)
        return self.algorithm

    def place(
        self, index: int, workers: int, layout: Layout, groups: tuple[Group, ...], neighbours: int = 0
    ) -> InitContext:
        """What an algorithm needs to create its state, on the master (`index` 0) or on one of its `workers`."""
        seed = derived(self.seed, Purpose.ALGORITHM)
        return InitContext(index, workers, layout, seed, self.optimizer, groups, neighbours)

    def factor(self, clock: int, samples: int) -> float:
        """The schedule's factor for learning rates when the master's clock is at `clock`, with `samples` per epoch."""
        return self.schedule.factor(clock / samples, self.span or self.epochs)

    def scheduled(self, clock: int, steps: int, samples: int) -> int:
        """The clock by which schedules go, after this number of centre steps.

        With `rounds`, every step counts the same, also if others were refused or combined fewer updates.
        """
        return clock if self.rounds is None or self.span is None else round(steps * self.span * samples / self.rounds)

    def ends(self, steps: int) -> bool:
        """Whether training ends after this number of centre steps."""
        return self.rounds is not None and steps >= self.rounds

    def resolved(self, samples: int) -> Job:
        """The job with its `rounds`, if any, converted to epochs of `samples` samples. Raises OptionsError."""
        if self.rounds is None:
            return self
        span = self.rounds * self.round_batches * self.data.batch_size / samples
        epochs = math.ceil(span)
        self.algorithm.check(self.topology.workers, epochs)
        self.schedule.checked(span)
        return replace(self, epochs=epochs, span=span)

    @property
    def round_batches(self) -> int:
        """The most batches behind one centre step."""
        together = self.algorithm.synchronous or self.topology.masters > 1
        return self.algorithm.sync_every * (self.topology.workers if together else 1)

    @property
    def torch_optimizer(self) -> OptimizerSpec | None:
        """The optimizer that parameter groups are for: the workers' own, or that of `--optimizer`; None without one."""
        return self.algorithm.worker_optimizer or self.optimizer

    def base_rate(self, layout: Layout, groups: tuple[Group, ...]) -> float:
        """The learning rate that schedules scale: that of the workers if they have one, else that of `--optimizer`."""
        if not math.isnan(self.algorithm.rate) or self.optimizer is None:
            return self.algorithm.rate
        return self.optimizer.build(torch.zeros(layout.numel, dtype=layout.dtype), groups).lr
