"""A job together with what its set-up has found; the steps of the set-up and the roles read it as `job`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Unpack
from weakref import WeakValueDictionary

import torch
from torch import nn

from nnlo.algos import Algorithm, CollectiveAlgorithm, GossipAlgorithm, InitContext, Pattern, ServerAlgorithm
from nnlo.algos.scaling import Situation
from nnlo.data.base import Data
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.partition import DataSplit
from nnlo.data.schema import FileSummary
from nnlo.model import Loss, Metric, ModelBuilder
from nnlo.model.global_batch.gathered_loss import Division, LossRule
from nnlo.model.metric_sums import LEAST_PART_WEIGHT, LEAST_WEIGHT, weight_index
from nnlo.model.metrics import batch_metrics
from nnlo.model.step import sum_names
from nnlo.optim import OptimizerSpec
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.instances import OptimizerInstances
from nnlo.optim.schedules import Constant, SchedulerFunction, factor_by_steps
from nnlo.tensors.flat import Layout
from nnlo.topology import Topology
from nnlo.training.algo import Algo
from nnlo.training.config.run_config import RunConfig
from nnlo.training.job import Job, with_micro_batches
from nnlo.training.kind import TrainingKind
from nnlo.training.plan.findings import (
    BatchDivision,
    DataReaders,
    EarlierRun,
    Files,
    JobFindings,
    JobLength,
    Method,
    Schedulers,
    StepObjective,
)
from nnlo.training.plan.holder import FieldOf, FindingHolder, FoundByStep, ObjectOf
from nnlo.training.scale import AutoScale, Scale
from nnlo.training.seeds import JobSeeds, SeedPurpose, derive_seed


class JobPlan(FindingHolder):
    """The user's `Job` with the findings of the set-up so far, and what follows from both.

    Each attribute names the object that it comes from, whose class describes it. `JobFindings` lists the steps that
    decide these objects. Before its first step, an object says what the user has asked for; `Files` cannot be read.

    Attributes:
        trains: False if the job only evaluates.
        earlier_split: The entry "split" of the provenance of the weights that the job starts from, if there is one.
        stored_shapes: The `Layout.shapes_digest` of the resumed run, if the model has got that run's constants.
        changing_in_loss: The buffers and the attributes of loss modules that training changes.
        epoch_steps: The steps of an epoch; only `warmup_steps` needs them.
        shares_by_default: Whether all ranks validate although the user has not asked for that.
    """

    request = ObjectOf(Job)
    config = FieldOf[RunConfig](Job)
    topology = FieldOf[Topology](Job)
    kind = FieldOf[TrainingKind](Job)
    amp = FieldOf[torch.dtype | None](Job)
    data_split = FieldOf[DataSplit | None](Job)
    snapshots_per_epoch = FieldOf[int](Job)
    built_modules = FieldOf[WeakValueDictionary[int, nn.Module]](Job)

    files = ObjectOf(Files)
    train_files = FieldOf[list[str]](Files)
    val_files = FieldOf[list[str]](Files)

    data = FieldOf[Data](DataReaders)
    val_data = FieldOf[Data](DataReaders)

    seeds = ObjectOf(JobSeeds)
    earlier = ObjectOf(EarlierRun)

    method = ObjectOf(Method)
    algo = FieldOf[Algo](Method)
    algorithm = FieldOf[Algorithm](Method)
    optimizer = FieldOf[OptimizerSpec | None](Method)
    builder = FieldOf[ModelBuilder](Method)
    auto_scale = FieldOf[AutoScale | None](Method)
    scale = FieldOf[Scale | None](Method)

    schedulers = ObjectOf(Schedulers)
    scheduler: FieldOf[SchedulerFunction | None] = FieldOf(Schedulers)
    scheduler_interval = FieldOf[str | None](Schedulers)

    objective = ObjectOf(StepObjective)
    loss = FieldOf[Loss](StepObjective)
    metrics = FieldOf[tuple[Metric, ...]](StepObjective)
    has_default_metrics = FieldOf[bool](StepObjective)

    batch_division = ObjectOf(BatchDivision)
    collates_whole = FieldOf[bool](BatchDivision)
    loss_rule = FieldOf[LossRule](BatchDivision)
    division = FieldOf[Division | None](BatchDivision)
    whole_reason = FieldOf[str](BatchDivision)

    epochs = FieldOf[int](JobLength)
    rounds_in_epochs = FieldOf[float | None](JobLength)

    trains = FoundByStep[bool]()
    earlier_split = FoundByStep[dict[str, Any]](default={})
    stored_shapes = FoundByStep[str | None]()
    changing_in_loss = FoundByStep[tuple[str, ...]](default=())
    epoch_steps = FoundByStep[int](default=1)
    shares_by_default = FoundByStep[bool](default=False)

    @classmethod
    def of(cls, job: Job, trains: bool = True) -> JobPlan:
        """Return the plan before any step of the set-up. Raises OptionsError."""
        config = job.config
        return cls({"trains": trains}).trying(
            job,
            DataReaders(job.data, job.val_data),
            job.seeds,
            EarlierRun(),
            Method.of(job.algo, config, job.builder, job.is_optimizer_chosen),
            Schedulers(job.scheduler, config.scheduler_interval),
            StepObjective(job.loss, job.metrics, job.has_default_metrics),
            BatchDivision(config.ranks.collate_whole),
            JobLength(job.epochs),
        )

    def add(self, **findings: Unpack[JobFindings]) -> JobPlan:
        """Return the plan with what a step of the set-up has found."""
        return self._add(findings)

    def with_loss(self, loss: Loss) -> JobPlan:
        """Return a copy with which a step can try out another loss."""
        return self.trying(replace(self.objective, loss=loss))

    @property
    def given_loss(self) -> Loss:
        """The loss with the user's own objects, of which `loss` may hold copies on a device."""
        return self.request.loss

    @property
    def validate_every(self) -> int | None:
        """The batches between two validations within an epoch; None if there are no such validations."""
        return self.request.validate_every or None

    @property
    def seed(self) -> int:
        """The seed for orders and noise."""
        return self.seeds.training

    @property
    def split_seed(self) -> int:
        """The seed that divides the samples."""
        return self.seeds.split

    @property
    def held_out_seed(self) -> int:
        """The seed by which `train_split` holds out samples. A seed of the weights or of the search comes first."""
        seed: int | None = self.earlier_split.get("held_out_seed", self.request.search_split_seed)
        return self.split_seed if seed is None else seed

    @property
    def is_mode_open(self) -> bool:
        """Whether the workers share each batch only by default, so that the set-up may still choose Downpour."""
        return self.algo.is_mode_open

    @property
    def has_master(self) -> bool:
        """Whether the log marks the lines of rank 0 with "master", and not with "rank"."""
        ranks = self.config.ranks
        return self.has_server or self.config.splits_by_mode or (bool(ranks.split_batches) and not ranks.master_trains)

    @property
    def downpour_reason(self) -> str:
        """What has named Downpour, for the log; "" unless the mode was left to nnlo."""
        return self.algo.downpour_reason

    @property
    def has_server(self) -> bool:
        """Whether rank 0 is a parameter server."""
        return self.algorithm.pattern is Pattern.SERVER

    @property
    def has_staleness(self) -> bool:
        """Whether an update may be applied to newer weights than it was computed from."""
        if not self.has_server:
            return False
        return self.server.pipelined or (self.topology.workers > 1 and not self.server.synchronous)

    @property
    def splits_batches(self) -> bool:
        """Whether a batch is global, and each worker computes a part of it."""
        return self.config.ranks.split_batches or (self.needs_all_samples and not self.has_teams)

    @property
    def divides_batches(self) -> bool:
        """Whether ranks share each batch: all workers with split batches, or the ranks of each team."""
        return self.splits_batches or self.has_teams

    @property
    def syncs_plain_norms(self) -> bool:
        """Whether all BatchNorm layers are to see the samples of other ranks, and not only `SyncBatchNorm`."""
        return self.divides_batches if self.sync_batchnorm is None else self.sync_batchnorm

    @property
    def sync_batchnorm(self) -> bool | None:
        """The option, unless a replay has to do without it."""
        return not self.earlier.has_separate_parts and self.config.ranks.sync_batchnorm

    @property
    def gather_loss(self) -> bool | None:
        """The option, unless a replay has to do without it."""
        return not self.earlier.has_separate_parts and self.config.ranks.gather_loss

    @property
    def has_teams(self) -> bool:
        """Whether each worker has several ranks, which divide its batches."""
        return self.topology.processes > 1

    @property
    def splitting_advice(self) -> str:
        """How a message tells the user to turn on split batches. They are the default, except in a custom loop."""
        reason = self.downpour_reason or f"--mode {self.algo.mode}"
        if not (self.kind.has_dataset and reason.startswith("--")):  # a reason may also be data or a stored run
            return "give --split-batches"
        obstacles = filter(self.config.facts.get, ("--synchronous", "--n-servers", "--n-masters", "--n-processes"))
        return f"leave out {' and '.join(dict.fromkeys([reason, *obstacles]))}"

    @property
    def cycles_data(self) -> bool:
        """Whether each worker has a shard of its own, which it begins again when it runs out."""
        return self.config.data.cycle_data or self.algorithm.pattern is Pattern.GOSSIP

    @property
    def shares_validation(self) -> bool:
        """Whether all ranks are to validate and test together.

        It is not the default everywhere, since a step, a hook or a loss may collect the batches that it sees.
        """
        return self.config.ranks.share_validation or self.shares_by_default

    @property
    def needs_all_samples(self) -> bool:
        """Whether each step takes all samples, and its loss needs them as one batch."""
        return self.data.is_full_batch and (self.loss_rule.gathers or self.loss_rule.calls_gather)

    def with_micro_batches(self, most: int) -> JobPlan:
        """Return a copy whose model gets at most so many samples at once."""
        return self.with_loss(with_micro_batches(self.loss, most, self.data))

    @property
    def rounds(self) -> int | None:
        """The number of centre steps to train for; None to go by epochs."""
        return self.config.training.rounds

    @property
    def counts_updates(self) -> bool:
        """Whether the job's length, schedule or moving average goes by steps, and every worker's update is a step."""
        config = self.config
        counts_steps = self.rounds is not None or config.ema is not None or self.scheduler_interval == "step"
        counts_steps |= (config.warmup_steps or 0) >= 1
        return counts_steps and not self.algorithm.synchronous and self.topology.masters == 1

    def choose_scale(
        self,
        earlier: Mapping[str, Any] | None,
        batches: float = math.inf,
        optimizer: OptimizerSpec | None = None,
        width: float = 1.0,
    ) -> Method:
        """Return the method after `auto_scale`. The set-up asks before it plans the data, and again afterwards.

        Args:
            earlier: The fingerprint of the run that the job resumes.
            batches: The batches of an epoch.
            optimizer: The model's own optimizer, if the workers may step with it.
            width: The model's width; see `Situation`.

        Raises:
            OptionsError: If the scale contradicts the user's options.
        """
        if self.auto_scale is None or self.data.is_full_batch or self.splits_batches:  # batches that do not grow
            return self.method
        spec = self.torch_optimizer
        if spec and spec.kind and issubclass(spec.kind.torch_class, torch.optim.LBFGS):  # its step has its own length
            return self.method
        kind = self.optimizer.kind if self.optimizer else None
        is_sgd = kind is not None and issubclass(kind.torch_class, torch.optim.SGD)
        situation = Situation(
            self.topology.workers,
            self.data.batch_size,
            is_sgd,
            batches=batches,
            epochs=self.epochs,
            rounds=self.rounds,
            rate=self.optimizer.rate if self.optimizer else math.nan,
            optimizer=optimizer,
            width=width,
            has_aggregators=self.topology.masters > 1,
        )
        request = replace(self.auto_scale, earlier=earlier)
        scale = request.choose(situation)
        algorithm = request.build(scale) if scale else self.algorithm
        return replace(self.method, auto_scale=request, scale=scale, algorithm=algorithm)

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of what is reported, and what users may monitor: "loss", the metrics and a step's numbers."""
        return ("loss", *(metric.name for metric in batch_metrics(self.metrics)), *self.loss.step.list_measured(False))

    @property
    def validation_names(self) -> tuple[str, ...]:
        """The names of what a validation reports, without the prefix val_."""
        return ("loss", *(metric.name for metric in self.metrics), *self.loss.step.list_measured(True))

    @property
    def weight_index(self) -> int | None:
        """Which of the sums is the weight of an update in means of gradients; None if that is its number of samples."""
        return weight_index(self.sum_names) if self.kind.is_loop or self.loss.weighs_batches else None

    @property
    def least_weight(self) -> float:
        """The weight in means of gradients of an update that has samples, but no counted label."""
        return LEAST_PART_WEIGHT if self.splits_batches else LEAST_WEIGHT

    @property
    def sum_names(self) -> tuple[str, ...]:
        """The names of the sums that come with each update: `metric_names` and, with weights, internal ones."""
        return self.kind.sum_names or sum_names(self.loss, self.metrics)

    @property
    def is_pipelined(self) -> bool:
        return self.algorithm.pattern is Pattern.SERVER and self.server.pipelined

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

    def init_context(
        self, index: int, workers: int, layout: Layout, model: OptimizedModel, neighbours: int = 0
    ) -> InitContext:
        """What an algorithm needs to create its state, on the master (`index` 0) or on one of its `workers`."""
        seed = derive_seed(self.seed, SeedPurpose.ALGORITHM)
        return InitContext(index, workers, layout, seed, self.optimizer, model, neighbours)

    def schedule_factor(self, clock: int, samples: int) -> float:
        """The schedule's factor for learning rates when the master's clock is at `clock`, with `samples` per epoch."""
        epoch = self.schedule_epoch(clock, samples)
        epochs = self.rounds_in_epochs or self.epochs
        if self.config.warmup_steps is None:
            factor = self.config.schedule.factor(epoch, epochs)
        else:
            epoch_steps = self.rounds / epochs if self.rounds else self.epoch_steps
            in_full_steps = self.epoch_steps * self.round_batches * self.data.batch_size
            has_long_step = samples > in_full_steps and not self.data.makes_batches  # a generator has its own sizes
            factor = factor_by_steps(
                self.config.schedule, self.config.warmup_steps, epoch, epochs, epoch_steps, has_long_step
            )
        return factor * self.scale.factor(epoch) if self.scale else factor

    def schedule_epoch(self, clock: int, samples: int) -> float:
        """The epoch, with a fraction, for that clock; a sampler's epochs need not all have `samples` samples."""
        if self.rounds is None and (sampler := self.sampler):
            return sampler.locate(clock)
        return clock / samples

    @property
    def sampler(self) -> SampledEpochs | None:
        """The batches of the training data's sampler; None if nnlo chooses them."""
        return self.data.sampler if isinstance(self.data, DatasetData) else None

    def schedule_clock(self, clock: int, steps: int, samples: int) -> int:
        """The clock by which schedules go, after this number of centre steps.

        With `rounds`, every step counts the same, also if others were refused or combined fewer updates.
        """
        if self.rounds is None or self.rounds_in_epochs is None:
            return clock
        return round(steps * self.rounds_in_epochs * samples / self.rounds)

    @property
    def has_schedule(self) -> bool:
        """Whether `schedule_factor` changes during the training."""
        return self.config.schedule != Constant() or self.scale is not None or bool(self.config.warmup_steps)

    @property
    def schedules_by_steps(self) -> bool:
        """Whether the rate of a step depends on how many steps before it were skipped; see `schedule_clock`."""
        return self.rounds is not None and self.has_schedule

    def is_last_step(self, steps: int) -> bool:
        """Whether training ends after this number of centre steps."""
        return self.rounds is not None and steps >= self.rounds

    def find_inspected(self, reader: Data) -> dict[str, FileSummary]:
        """What `reader` has found ahead of the set-up. A reader that has replaced it may find something else."""
        return {
            file: summary for data, found in self.files.inspected if data is reader for file, summary in found.items()
        }

    @property
    def stores_provenance(self) -> bool:
        """Whether the job writes weights or checkpoints."""
        return bool(self.config.folder or self.config.checkpoints.is_used)

    @property
    def identifies_files(self) -> bool:
        """Whether the contents of the training files are noted for later trainings, or compared with earlier ones."""
        return bool(self.stores_provenance or self.config.is_trial or self.earlier_split)

    def find_length(self, samples: int) -> tuple[JobLength, Method]:
        """Return the length in epochs of `samples` samples, and the method with a warm-up that fits into the run."""
        if self.rounds is None:
            if self.config.schedule.is_user_code and samples and not self.data.is_full_batch:
                self.config.schedule.checked(self.epochs, self.step_batches * self.data.batch_size / samples)
            return JobLength(self.epochs), self.method
        span = self.rounds * self.round_batches * self.data.batch_size / samples
        span = self.rounds if self.data.is_full_batch else span
        epochs = math.ceil(span)
        self.algorithm.check(self.topology.workers, epochs)
        self.config.schedule.checked(span, span / self.rounds)
        return JobLength(epochs, span), replace(self.method, scale=self.scale and self.scale.within(span))

    @property
    def counts_batches(self) -> bool:
        """Whether the job replays a record whose steps count by their batches; see `migrations/counted_steps.py`."""
        return self.scale is not None and self.scale.is_for_recipe

    @property
    def round_batches(self) -> int:
        """The most batches behind one step, as `rounds`, a scheduler and the moving average count steps."""
        return self.algorithm.sync_every if self.counts_batches else self.step_batches

    @property
    def step_batches(self) -> int:
        """The most batches behind one step of the optimizer, if the workers are equal."""
        if self.splits_batches:
            return self.algorithm.sync_every
        combines_all_workers = self.algorithm.synchronous or self.topology.masters > 1
        return self.algorithm.sync_every * (self.topology.workers if combines_all_workers else 1)

    @property
    def averages_batches(self) -> bool:
        """Whether the options ask for a mean over several batches, which a summed loss does not fit.

        Synchronous steps in a stored scale do not count: the run that has chosen them has accepted the loss.
        """
        if self.scale and "synchronous" in self.scale.options:
            return self.algorithm.sync_every > 1
        return self.step_batches > 1

    @property
    def batch_parts(self) -> int:
        """The number of ranks that each compute a part of a batch."""
        if self.whole_reason:
            return 1
        return self.topology.workers if self.splits_batches else self.topology.processes

    def find_rank_batch(self, workers: int, batch: int = 0) -> int | None:
        """A worker's part of a split `batch`, by default of the data's: the size for a pass that runs out of memory.

        None if the user has chosen the size of such a pass.
        """
        if self.config.data.val_batch or self.data.is_full_batch:
            return None
        return math.ceil((batch or self.data.batch_size) / workers)

    @property
    def torch_optimizer(self) -> OptimizerSpec | None:
        """The optimizer that parameter groups are for: the workers' own, or that of `--optimizer`; None without one."""
        return self.algorithm.worker_optimizer or self.optimizer

    @property
    def instances(self) -> OptimizerInstances | None:
        """The script's optimizer and scheduler objects, if `fit` was given any."""
        source = self.torch_optimizer and self.torch_optimizer.source
        return source if isinstance(source, OptimizerInstances) else None

    def base_rate(self, layout: Layout, model: OptimizedModel) -> float:
        """The learning rate that schedules scale: that of the workers if they have one, else that of `--optimizer`."""
        if not math.isnan(self.algorithm.rate) or self.optimizer is None:
            return self.algorithm.rate
        return self.optimizer.build(torch.empty(layout.numel, dtype=layout.dtype, device="cpu"), model).lr
