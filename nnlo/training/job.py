"""One training job, as the user has asked for it; the same on every rank."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn

from nnlo.data.base import Data
from nnlo.data.datasets.seeded_order import with_seeded_order
from nnlo.data.datasets.wrappers import DatasetData, has_lists_of_fields
from nnlo.data.h5 import H5Data
from nnlo.data.lists import FileList
from nnlo.data.partition import DataSplit
from nnlo.errors import OptionsError
from nnlo.model import Loss, Metric, ModelBuilder
from nnlo.model.manual.trial import TrialStep, takes_optimizers
from nnlo.optim import OptimizerSpec
from nnlo.optim.schedules import SchedulerFunction, choose_scheduler
from nnlo.topology import Topology
from nnlo.training.algo import Algo
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import ScoredFiles
from nnlo.training.kind import TrainingKind
from nnlo.training.seeds import JobSeeds
from nnlo.training.snapshots import SnapshotKeeper

#: The default size of the shuffle buffer, in bytes of samples.
BUFFER_BYTES = 32 << 20


@dataclass(frozen=True)
class Job:
    """What the user has asked for: what to train, on which data, how and for how long.

    A job never changes. What the set-up finds goes into a `JobPlan`, and a tool that wants another job makes a new job
    before the run begins. Attributes that `MPIManager` or `Algo` has as arguments mean the same as there.

    Attributes:
        val_data: Reads the validation files; it is the object `data` itself only if the user has given none.
        has_default_metrics: The user has named no metrics, so a step or a model with a loss of its own has none.
        is_optimizer_chosen: The user or the model file has named the optimizer.
        seeds: What the random numbers follow from.
        scored_files: The validation and test files, as the user has named them.
        kind: Answers what differs between `fit` and a custom loop.
        tested_rank_batch: In the test after a training, a rank's part of that training's split batches.
        kept_val_batch: In such a test, the size on which the validations of that training have fallen back.
        model_provenance: On rank 0, what this process remembers of the training of the model that the user has given.
        search_split_seed: In a trial, the seed by which all trials of the search hold out samples.
        search_val_batch: In a trial of a search of `batch`, the size of the batches in which all trials validate.
        search_averages_sums: In a trial, whether the stored trials have weighted a summed validation score like a mean.
        built_modules: What the builder has returned for each rank of this process, for virtual ranks to compare.
    """

    config: RunConfig
    data: Data
    val_data: Data
    builder: ModelBuilder
    algo: Algo
    loss: Loss
    metrics: tuple[Metric, ...]
    has_default_metrics: bool
    is_optimizer_chosen: bool
    scheduler: SchedulerFunction | None
    topology: Topology
    validate_every: int | None
    amp: torch.dtype | None
    data_split: DataSplit | None
    seeds: JobSeeds
    snapshots_per_epoch: int
    scored_files: tuple[ScoredFiles, ...]
    kind: TrainingKind = field(default_factory=TrainingKind, compare=False)
    tested_rank_batch: int | None = None
    kept_val_batch: int | None = None
    model_provenance: Mapping[str, Any] = field(default_factory=dict, compare=False)
    search_split_seed: int | None = None
    search_val_batch: int | None = None
    search_averages_sums: bool = False
    built_modules: WeakValueDictionary[int, nn.Module] = field(default_factory=WeakValueDictionary, compare=False)

    @classmethod
    def of(
        cls,
        config: RunConfig,
        topology: Topology,
        algo: Algo,
        builder: ModelBuilder,
        data: Data,
        val_data: Data | None,
        val_list: FileList = None,
    ) -> Job:
        """Return the job that a manager's arguments describe. Raises OptionsError."""
        training = config.training
        scored_files = ScoredFiles(config.scored_set, val_list, val_data)
        data_split = config.data_loading.data_split
        loss = _with_hooks(algo.loss, builder, algo.algorithm.worker_optimizer or algo.optimizer)
        if loss.step.training or loss.step.prefers_model_loss:
            data = _with_optional_labels(data)
            val_data = None if val_data is None else _with_optional_labels(val_data)
        if config.ranks.micro_batch:
            loss = with_micro_batches(loss, config.ranks.micro_batch, data)
            if data.is_full_batch and not (data.makes_batches or config.ranks.split_batches):
                data = copy.copy(data)
                data.batch_size = config.ranks.micro_batch
        if config.data.drop_last and isinstance(data, DatasetData):
            data = copy.copy(data)
            data.drops_last_in_training = True
        chooses_samples = config.train_split is not None or config.data_loading.classes or data.is_full_batch
        if config.ranks.split_batches and not chooses_samples:
            data = with_seeded_order(data, val_data, training.validation_freq or 1)
        if not training.rounds:
            config.schedule.checked(training.epochs, step_epochs=1.0)  # and again once the data are known
        return cls(
            config=config,
            scored_files=(scored_files,),
            data=data,
            val_data=data if val_data is None else copy.copy(val_data),
            builder=builder,
            algo=algo,
            loss=loss.with_step(replace(loss.step, amp=algo.amp)) if algo.amp else loss,
            metrics=() if algo.has_default_metrics and loss.step.function(validates=True) else algo.metrics,
            has_default_metrics=algo.has_default_metrics,
            is_optimizer_chosen=algo.is_optimizer_chosen or builder.get_optimizer is not None,
            topology=topology,
            validate_every=algo.validate_every,
            amp=algo.amp,
            data_split=None if data_split is None else DataSplit.of(data_split),
            seeds=JobSeeds(training.seed, training.seed),
            scheduler=choose_scheduler(config.schedule, config.scheduler, builder.get_scheduler),
            snapshots_per_epoch=sum(each.per_epoch for each in config.callbacks if isinstance(each, SnapshotKeeper)),
        )

    def with_mode(self, config: RunConfig, algo: Algo, data: Data) -> Job:
        """Return a new job in the mode of `algo`. `data` is what the user has given, before `of` adapted it."""
        data = Job.of(config, self.topology, algo, self.builder, data, None).data
        val_data = data if self.val_data is self.data else self.val_data
        return replace(self, config=config, data=data, val_data=val_data, algo=algo)

    @property
    def seed(self) -> int:
        """The seed for orders and noise, unless the job continues an earlier run."""
        return self.seeds.training

    @property
    def epochs(self) -> int:
        """The number of epochs; with `rounds`, an upper bound, since the length of an epoch is not known yet."""
        return max(self.config.training.epochs, self.config.training.rounds or 1)

    @contextmanager
    def release_on_exit(self) -> Iterator[None]:
        """At the end, close the data files that were read, and forget the modules that were built."""
        try:
            yield
        finally:
            self.data.close_files()
            self.val_data.close_files()
            self.built_modules.clear()


def _with_optional_labels(data: Data) -> Data:
    """The data, or a copy that also reads files without labels. Trying the step then shows whether it needs any."""
    if type(data) is H5Data:
        data = copy.copy(data)
        data.needs_labels = False
    return data


def with_micro_batches(loss: Loss, most: int, data: Data) -> Loss:
    """Return the loss whose step gives the model at most so many samples at once."""
    from nnlo.data.datasets.micro_batch_cutter import MicroBatchCutter
    from nnlo.model.micro_batches.merged import run_merged
    from nnlo.tensors.gather.parts import ListMemory

    stacks = has_lists_of_fields(data)
    cutter = MicroBatchCutter(most, stacks, partial(run_merged, lists=ListMemory(stacks)))
    return loss.with_step(replace(loss.step, micro_batching=cutter))


def _with_hooks(loss: Loss, builder: ModelBuilder, optimizer: OptimizerSpec | None) -> Loss:
    """The loss with the builder's steps, unless `Algo` has its own. Raises OptionsError if it would not be used."""
    training = loss.step.training or getattr(builder, "training_step", None)
    validation = loss.step.validation or getattr(builder, "validation_step", None)
    if training and not loss.step.prefers_model_loss:
        raise OptionsError(f"--loss {loss.name} is not used, since the training step computes the loss: drop it")
    if training and takes_optimizers(training):
        if optimizer is None:
            raise OptionsError(
                "a step with optimizers of its own works in --mode allreduce, local, and easgd without "
                "--elastic-momentum: choose one of them"
            )
        manual: Callable[..., Any] = training
        training = TrialStep(manual, lambda module: optimizer.create_for_step(builder.get_optimizer, module))
    return loss.with_step(replace(loss.step, training=training, validation=validation))
