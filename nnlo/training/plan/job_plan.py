"""A job together with what its set-up has found; the steps of the set-up and the roles read it as `job`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn

from nnlo.algos import Algorithm, CollectiveAlgorithm, GossipAlgorithm, InitContext, Pattern, ServerAlgorithm
from nnlo.algos.scaling import Situation
from nnlo.data.base import Data
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.h5 import H5Data
from nnlo.data.partition import DataSplit
from nnlo.data.schema import FileSummary
from nnlo.model import Loss, Metric, ModelBuilder
from nnlo.model.global_batch.gathered_loss import Division, LossRule
from nnlo.model.metric_sums import LEAST_PART_WEIGHT, LEAST_WEIGHT, weight_index
from nnlo.model.metrics import batch_metrics
from nnlo.model.replica import place_objective
from nnlo.model.step.sums import sum_names
from nnlo.optim import OptimizerSpec
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.instances import OptimizerInstances
from nnlo.optim.schedules import Constant, SchedulerFunction, factor_by_steps
from nnlo.tensors.flat import Layout
from nnlo.topology import Topology
from nnlo.training.algo import Algo
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import ScoredFiles
from nnlo.training.job import Job, with_micro_batches
from nnlo.training.kind import TrainingKind
from nnlo.training.plan.holder import UNSET, FindingHolder
from nnlo.training.scale import AutoScale, Scale
from nnlo.training.seeds import JobSeeds, SeedPurpose, derive_seed


@dataclass(frozen=True)
class EarlierRun:
    """What a job has to keep of the run that it resumes or replays. A new run has the defaults.

    Attributes:
        stored_digest: The `Layout.digest` of the earlier run.
        keeps_pipeline: Whether a pipelined worker keeps its last update at a stop, and a single worker its own buffers.
            False only in the replay of a record without the key `WHOLE_PIPELINE`.
        has_unseeded_order: Whether the earlier run has read a `PyDataset` in the dataset's own order, with hooks that
            the run's seed does not reach. The position within an epoch refers to that order.
        has_separate_parts: Whether each rank of a team has computed its part by itself, with neither gathers nor
            synchronised BatchNorm. True only in the replay of a record without the key `loss_gets`.
        generator_state: The first state of the user's generator that orders split batches, in base64; a new run has
            such a state too.
        averages_sums: Whether the earlier run has weighted a summed validation score like a mean. Its best scores and
            its patiences compare only with such scores. True only for a run without the key `COUNTS_SUMS`.
        has_unfused_steps: Whether the earlier run has left the implementation of the user's own optimizer to torch.
            Fused steps round differently. True for a run without the key `FUSES_OWN_OPTIMIZER`.
    """

    stored_digest: str | None = None
    keeps_pipeline: bool = True
    has_unseeded_order: bool = False
    has_separate_parts: bool = False
    generator_state: str | None = None
    averages_sums: bool = False
    has_unfused_steps: bool = False


class JobPlan(FindingHolder):
    """The user's `Job` with the findings of the set-up so far, and what follows from both.

    Until a step decides otherwise, an attribute says what the user has asked for; see `Job` for those of the same name.
    """

    request: Job = UNSET
    trains: bool = UNSET  # False if the job only evaluates
    config: RunConfig = UNSET
    topology: Topology = UNSET
    kind: TrainingKind = UNSET
    amp: torch.dtype | None = UNSET
    data_split: DataSplit | None = UNSET
    snapshots_per_epoch: int = UNSET
    built_modules: WeakValueDictionary[int, nn.Module] = UNSET
    seeds: JobSeeds = UNSET

    # What this rank reads.
    data: Data = UNSET
    val_data: Data = UNSET
    train_files: list[str] = UNSET
    val_files: list[str] = UNSET
    left_out_files: tuple[str, ...] = ()  # those of the training's folder or glob that are not among `train_files`
    scored_files: tuple[ScoredFiles, ...] = ()  # the validation and test files, which training must not overlap with
    inspected: tuple[tuple[Data, Mapping[str, FileSummary]], ...] = ()  # readers, with what they have inspected already
    inspector: H5Data | None = None  # the copy of the training reader that holds the inspected files open
    file_listing: Mapping[str, Any] | None = None  # what a checkpoint keeps of the names and the order of `train_files`

    # What the job keeps of earlier runs.
    earlier: EarlierRun = EarlierRun()
    #: The entry "split" in the provenance of the initial weights; empty without one.
    earlier_split: dict[str, Any] = UNSET
    #: The resumed run's `Layout.shapes_digest`, if the model has got that run's constants.
    stored_shapes: str | None = UNSET

    # How gradients become new weights.
    builder: ModelBuilder = UNSET  # which may have an optimizer for its model
    algo: Algo = UNSET  # what `algorithm` and `optimizer` were built from
    algorithm: Algorithm = UNSET
    optimizer: OptimizerSpec | None = UNSET  # the master's; None if the mode has none
    is_optimizer_chosen: bool = UNSET
    has_user_rate: bool = UNSET  # whether the learning rate is the user's choice
    auto_scale: AutoScale | None = UNSET  # the request to fit the job to its number of workers
    scale: Scale | None = UNSET  # the answer to `auto_scale`; None if nothing changes
    scheduler: SchedulerFunction | None = UNSET  # builds the schedulers for an optimizer
    #: "step" if any scheduler steps after each update, else "epoch"; None if undecided.
    scheduler_interval: str | None = UNSET
    scheduler_intervals: tuple[tuple[str, int | None, str], ...] = ()  # the class, any length and the interval of each

    # What a step computes.
    loss: Loss = UNSET  # which also knows how to call the model
    metrics: tuple[Metric, ...] = UNSET
    has_default_metrics: bool = UNSET  # the user has named no metrics, so those that do not fit the model are dropped
    changing_in_loss: tuple[str, ...] = ()  # the buffers and the attributes of loss modules that training changes

    # How the workers divide a batch, so that its parts give the result of one process.
    collates_whole: bool = UNSET  # whether a batch is collated whole, and then cut by its rows
    loss_rule: LossRule = LossRule()  # which samples the loss sees
    division: Division | None = None  # what the trial of this run, or of the earlier run, has decided
    whole_reason: str = ""  # why one rank computes each shared batch whole, and the cure; empty while they are divided
    loss_signatures: tuple[int, ...] = ()  # the `Form.signature` of each form that this run's trial has found right
    shares_by_default: bool = False  # whether all ranks validate although the user has not asked for that

    # How long the job trains.
    epochs: int = UNSET  # with `rounds`, the epochs that the rounds reach into
    rounds_in_epochs: float | None = None  # the length of `rounds` in epochs, with a fraction
    epoch_steps: int = 1  # the steps of an epoch; only `warmup_steps` needs them

    @classmethod
    def of(cls, job: Job, trains: bool = True) -> JobPlan:
        """Return the plan before any step of the set-up. Raises OptionsError."""
        return cls(
            request=job,
            trains=trains,
            config=job.config,
            topology=job.topology,
            kind=job.kind,
            amp=job.amp,
            data_split=job.data_split,
            snapshots_per_epoch=job.snapshots_per_epoch,
            built_modules=job.built_modules,
            seeds=job.seeds,
            data=job.data,
            val_data=job.val_data,
            earlier_split={},
            builder=job.builder,
            is_optimizer_chosen=job.is_optimizer_chosen,
            scheduler=job.scheduler,
            scheduler_interval=job.config.scheduler_interval,
            loss=job.loss,
            metrics=job.metrics,
            has_default_metrics=job.has_default_metrics,
            collates_whole=job.config.ranks.collate_whole,
            epochs=job.epochs,
        ).with_algo(job.algo)

    def with_algo(self, algo: Algo) -> JobPlan:
        """Return the plan with the mode and the optimizer of `algo`, not yet scaled."""
        has_scheduler = bool(self.config.scheduler or self.builder.get_scheduler)
        return self.add(
            algo=algo,
            algorithm=algo.algorithm,
            optimizer=algo.optimizer,
            has_user_rate=has_scheduler or algo.has_user_rate,
            auto_scale=algo.auto_scale(has_scheduler, self.config.has_warmup),
            scale=None,
        )

    def with_step(self, **changes: Any) -> JobPlan:
        """Return the plan with these fields of the loss's `BatchStep`."""
        return self.add(loss=self.loss.with_step(replace(self.loss.step, **changes)))

    def with_placed_objective(self, device: torch.device, module: nn.Module) -> JobPlan:
        """Return the plan for `module` on `device`, with copies of the loss and the metrics where they have to move."""
        loss, metrics = place_objective(self.loss, self.metrics, device, module)
        return self.add(loss=loss, metrics=metrics)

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
    def held_out_seed(self) -> int:
        """The seed by which `train_split` holds out samples. A seed of the weights or of the search comes first."""
        seed: int | None = self.earlier_split.get("held_out_seed", self.request.search_split_seed)
        return self.seeds.split if seed is None else seed

    @property
    def has_master(self) -> bool:
        """Whether the log marks the lines of rank 0 with "master", and not with "rank"."""
        ranks = self.config.ranks
        return self.has_server or self.config.splits_by_mode or (bool(ranks.split_batches) and not ranks.master_trains)

    @property
    def has_server(self) -> bool:
        """Whether rank 0 is a parameter server."""
        return self.algorithm.pattern is Pattern.SERVER

    @property
    def has_staleness(self) -> bool:
        """Whether an update may be applied to newer weights than it was computed from."""
        return self.is_pipelined or (self.has_server and self.topology.workers > 1 and not self.server.synchronous)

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
        reason = self.algo.downpour_reason or f"--mode {self.algo.mode}"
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
        return self.add(loss=with_micro_batches(self.loss, most, self.data))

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
    ) -> JobPlan:
        """Return the plan after `auto_scale`. The set-up asks before it plans the data, and again afterwards.

        Args:
            earlier: The fingerprint of the run that the job resumes.
            batches: The batches of an epoch.
            optimizer: The model's own optimizer, if the workers may step with it.
            width: The model's width; see `Situation`.

        Raises:
            OptionsError: If the scale contradicts the user's options.
        """
        if self.auto_scale is None or self.data.is_full_batch or self.splits_batches:  # batches that do not grow
            return self
        spec = self.torch_optimizer
        if spec and spec.kind and issubclass(spec.kind.torch_class, torch.optim.LBFGS):  # its step has its own length
            return self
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
        return self.add(auto_scale=request, scale=scale, algorithm=algorithm)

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
        return self.has_server and self.server.pipelined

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
        return {file: summary for data, found in self.inspected if data is reader for file, summary in found.items()}

    @property
    def stores_provenance(self) -> bool:
        """Whether the job writes weights or checkpoints."""
        return bool(self.config.folder or self.config.checkpoints.is_used)

    @property
    def identifies_files(self) -> bool:
        """Whether the contents of the training files are noted for later trainings, or compared with earlier ones."""
        return bool(self.stores_provenance or self.config.is_trial or self.earlier_split)

    def with_length(self, samples: int) -> JobPlan:
        """Return the plan with its length in epochs of `samples` samples, and a warm-up that fits into the run."""
        if self.rounds is None:
            if self.config.schedule.is_user_code and samples and not self.data.is_full_batch:
                self.config.schedule.checked(self.epochs, self.step_batches * self.data.batch_size / samples)
            return self
        span = self.rounds * self.round_batches * self.data.batch_size / samples
        span = self.rounds if self.data.is_full_batch else span
        epochs = math.ceil(span)
        self.algorithm.check(self.topology.workers, epochs)
        self.config.schedule.checked(span, span / self.rounds)
        return self.add(epochs=epochs, rounds_in_epochs=span, scale=self.scale and self.scale.within(span))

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
    def fuses_own_optimizer(self) -> bool:
        """Whether the user's own optimizer may get fused steps. That of a custom loop steps as the script says."""
        spec = self.torch_optimizer
        if spec is None or spec.is_flat:
            return False
        return spec.fused and not (self.kind.is_loop or self.earlier.has_unfused_steps)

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
