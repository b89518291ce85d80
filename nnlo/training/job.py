"""One training job: what a manager was asked for, the same on every rank."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn

from nnlo.algos import Algorithm, CollectiveAlgorithm, GossipAlgorithm, InitContext, Pattern, ServerAlgorithm
from nnlo.algos.scaling import Situation
from nnlo.data.base import Data
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.datasets.seeded_order import with_seeded_order
from nnlo.data.datasets.wrappers import DatasetData, has_lists_of_fields
from nnlo.data.h5 import H5Data
from nnlo.data.partition import DataSplit
from nnlo.data.schema import FileSummary
from nnlo.errors import OptionsError
from nnlo.model import Loss, Metric, ModelBuilder
from nnlo.model.global_batch.gathered_loss import Division, LossRule
from nnlo.model.manual.trial import TrialStep, takes_optimizers
from nnlo.model.metric_sums import LEAST_PART_WEIGHT, LEAST_WEIGHT, weight_index
from nnlo.model.metrics import batch_metrics
from nnlo.model.step import sum_names
from nnlo.optim import OptimizerSpec
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.instances import OptimizerInstances
from nnlo.optim.schedules import SchedulerFunction, choose_scheduler, factor_by_steps
from nnlo.tensors.flat import Layout
from nnlo.topology import Topology
from nnlo.training.algo import Algo
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import ScoredFiles
from nnlo.training.kind import TrainingKind
from nnlo.training.scale import AutoScale, Scale
from nnlo.training.seeds import JobSeeds, SeedPurpose, derive_seed
from nnlo.training.snapshots import SnapshotKeeper

#: The default size of the shuffle buffer, in bytes of samples.
BUFFER_BYTES = 32 << 20


@dataclass(frozen=True)
class Job:
    """What to train, on which data, how and for how long.

    Options are read from `config`. The other attributes are objects, or values that set-up derives; those that
    `MPIManager` or `Algo` has as arguments mean the same as there.

    Attributes:
        config: The settings.
        val_data: Reads the validation files; it is the object `data` itself only if the user has given none.
        algo: What `algorithm`, `optimizer` and the loss were built from, before the set-up adapted them.
        given_loss: The loss with the user's own objects, of which `loss` may hold copies on a device.
        optimizer: The master's; None if the mode has none.
        topology: The roles of the ranks.
        epochs: The number of epochs; with `rounds`, of those that they reach into.
        scheduler_intervals: The class, the length and the interval of each scheduler, once the set-up has chosen.
        rounds_in_epochs: The length of `rounds` in epochs, with a fraction; None without `rounds`.
        epoch_steps: The steps of an epoch, once the data are known; only `warmup_steps` needs them.
        has_default_metrics: The user has named no metrics, so a step or a model with a loss of its own has none.
        is_optimizer_chosen: The user or the model file has named the optimizer.
        has_user_rate: The learning rate is the user's choice.
        trains: False if the job only evaluates.
        auto_scale: The request to fit the job to its number of workers; None if there is none.
        scale: What `scaled` has made of it; None if nothing has changed.
        seeds: What its random numbers follow from.
        kind: Answers what differs between `fit` and a custom loop.
        generator_state: The first state of the user's generator that orders split batches, in base64.
        loss_rule: Which samples the loss sees.
        division: What the trial of this run, or of the run that it continues, has decided; None without a trial.
        whole_reason: Why one rank computes each shared batch whole, and the cure; empty while batches are divided.
        stored_digest: The `Layout.digest` of the run that it resumes or replays.
        stored_shapes: The `Layout.shapes_digest` of the run that it resumes, if the model has got that run's constants.
        keeps_pipeline: Whether a pipelined worker keeps its last update at a stop, and a single one its own buffers.
            False only in the replay of a record without the key `WHOLE_PIPELINE`.
        has_unseeded_order: Whether the stored run has read a `PyDataset` in the dataset's own order, with hooks that
            the run's seed does not reach. Its position within an epoch refers to that order.
        tested_rank_batch: In the test after a training, a rank's part of that training's split batches.
        kept_val_batch: In such a test, the size on which the validations of that training have fallen back.
        model_provenance: On rank 0, what this process remembers of the training of the model that the user has given.
        earlier_split: The entry "split" of the provenance of the weights that it goes on from; empty without one.
        search_split_seed: In a trial, the seed by which all trials of the search hold out samples.
        scored_files: The validation and test files, as the user has named them.
        left_out_files: The files of the training's folder or glob that are not among `train_files`.
        inspected: Readers, each with the summaries of the files that it has inspected ahead of the set-up.
        inspector: The copy of `data` that holds the training files open which this rank has inspected ahead.
        built_modules: What the builder has returned for each rank of this process.
    """

    config: RunConfig
    data: Data
    val_data: Data
    train_files: list[str]
    val_files: list[str]
    builder: ModelBuilder
    algo: Algo
    algorithm: Algorithm
    optimizer: OptimizerSpec | None
    loss: Loss
    given_loss: Loss
    metrics: tuple[Metric, ...]
    epochs: int
    topology: Topology
    validate_every: int | None
    amp: torch.dtype | None
    data_split: DataSplit | None
    seeds: JobSeeds
    scheduler: SchedulerFunction | None = None
    scheduler_intervals: tuple[tuple[str, int | None, str], ...] = field(default=(), kw_only=True)
    rounds_in_epochs: float | None = None
    epoch_steps: int = field(default=1, kw_only=True)
    has_default_metrics: bool = False
    is_optimizer_chosen: bool = True
    has_user_rate: bool = False
    trains: bool = True
    auto_scale: AutoScale | None = None
    scale: Scale | None = None
    snapshots_per_epoch: int = 0
    kind: TrainingKind = field(default_factory=TrainingKind, compare=False)
    generator_state: str | None = None
    loss_rule: LossRule = field(default_factory=LossRule)
    division: Division | None = field(default=None, kw_only=True)
    scored_files: tuple[ScoredFiles, ...] = field(default=(), kw_only=True)
    left_out_files: tuple[str, ...] = field(default=(), kw_only=True)
    inspected: tuple[tuple[Data, Mapping[str, FileSummary]], ...] = field(default=(), kw_only=True, compare=False)
    inspector: H5Data | None = field(default=None, kw_only=True, compare=False)
    whole_reason: str = ""
    stored_digest: str | None = None
    stored_shapes: str | None = None
    keeps_pipeline: bool = True
    has_unseeded_order: bool = False
    tested_rank_batch: int | None = None
    kept_val_batch: int | None = None
    model_provenance: Mapping[str, Any] = field(default_factory=dict, compare=False)
    earlier_split: dict[str, Any] = field(default_factory=dict, compare=False)
    search_split_seed: int | None = None
    built_modules: WeakValueDictionary[int, nn.Module] = field(default_factory=WeakValueDictionary, compare=False)

    @classmethod
    def of(
        cls, config: RunConfig, topology: Topology, algo: Algo, builder: ModelBuilder, data: Data, val_data: Data | None
    ) -> Job:
        """The job that a manager's arguments describe, still without files. Raises OptionsError."""
        training = config.training
        data_split = config.data_loading.data_split
        loss = _with_hooks(algo.loss, builder, algo.algorithm.worker_optimizer or algo.optimizer)
        if loss.step.training or loss.step.prefers_model_loss:
            data = _with_optional_labels(data)
            val_data = None if val_data is None else _with_optional_labels(val_data)
        if config.ranks.micro_batch:
            loss = _with_micro_batches(loss, config.ranks.micro_batch, data)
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
        has_scheduler = bool(config.scheduler or builder.get_scheduler)
        return cls(
            config=config,
            data=data,
            val_data=data if val_data is None else copy.copy(val_data),
            train_files=[],
            val_files=[],
            builder=builder,
            algo=algo,
            algorithm=algo.algorithm,
            optimizer=algo.optimizer,
            loss=loss,
            given_loss=loss,
            metrics=() if algo.has_default_metrics and loss.step.function(validates=True) else algo.metrics,
            has_default_metrics=algo.has_default_metrics,
            is_optimizer_chosen=algo.is_optimizer_chosen or builder.get_optimizer is not None,
            epochs=max(training.epochs, training.rounds or 1),
            topology=topology,
            validate_every=algo.validate_every,
            amp=algo.amp,
            data_split=None if data_split is None else DataSplit.of(data_split),
            seeds=JobSeeds(training.seed, training.seed),
            scheduler=choose_scheduler(config.schedule, config.scheduler, builder.get_scheduler),
            has_user_rate=has_scheduler or algo.has_user_rate,
            auto_scale=algo.auto_scale(has_scheduler, config.has_warmup),
            snapshots_per_epoch=sum(each.per_epoch for each in config.callbacks if isinstance(each, SnapshotKeeper)),
        )

    def with_mode(self, config: RunConfig, algo: Algo, data: Data) -> Job:
        """The job in the mode of `algo`, with what its caller has changed since `of` was given `data`."""
        data = Job.of(config, self.topology, algo, self.builder, data, None).data
        val_data = data if self.val_data is self.data else self.val_data
        return replace(self, config=config, data=data, val_data=val_data).with_algo(algo)

    def with_algo(self, algo: Algo) -> Job:
        """The job with the mode and the optimizer of `algo`, not yet scaled."""
        has_scheduler = bool(self.config.scheduler or self.builder.get_scheduler)
        return replace(
            self,
            algo=algo,
            algorithm=algo.algorithm,
            optimizer=algo.optimizer,
            has_user_rate=has_scheduler or algo.has_user_rate,
            auto_scale=algo.auto_scale(has_scheduler, self.config.has_warmup),
            scale=None,
        )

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
        """The seed by which `train_split` holds out samples: that of the weights, of the search, or of this job."""
        seed: int | None = self.earlier_split.get("held_out_seed", self.search_split_seed)
        return self.split_seed if seed is None else seed

    @property
    def is_mode_open(self) -> bool:
        """Whether the workers share each batch only by default, so that the set-up may still choose Downpour."""
        return self.algo.is_mode_open

    @property
    def has_master(self) -> bool:
        """Whether the log marks the lines of rank 0 with "master", and not with "rank"."""
        return self.has_server or self.is_mode_open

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
        return self.config.ranks.split_batches or self.needs_all_samples

    @property
    def divides_batches(self) -> bool:
        """Whether ranks share each batch: all workers with split batches, or the ranks of each team."""
        return self.splits_batches or self.has_teams

    @property
    def syncs_plain_norms(self) -> bool:
        """Whether all BatchNorm layers are to see the samples of other ranks, and not only `SyncBatchNorm`."""
        option = self.config.ranks.sync_batchnorm
        return self.divides_batches if option is None else option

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

        The user has to ask for it, since a step, a hook, a loss or a metric may collect the batches that it sees.
        """
        return bool(self.config.ranks.share_validation)

    @property
    def needs_all_samples(self) -> bool:
        """Whether each step takes all samples, and its loss needs them as one batch."""
        return self.data.is_full_batch and (self.loss_rule.gathers or self.loss_rule.calls_gather)

    def with_micro_batches(self, most: int) -> Job:
        """The job whose model gets at most so many samples at once."""
        return replace(self, loss=_with_micro_batches(self.loss, most, self.data))

    @property
    def rounds(self) -> int | None:
        """The number of centre steps to train for; None to go by epochs."""
        return self.config.training.rounds

    @property
    def counts_updates(self) -> bool:
        """Whether the job's length, schedule or moving average goes by steps, and every worker's update is a step."""
        config = self.config
        counts_steps = self.rounds is not None or config.ema is not None or config.scheduler_interval == "step"
        counts_steps |= (config.warmup_steps or 0) >= 1
        return counts_steps and not self.algorithm.synchronous and self.topology.masters == 1

    def scaled(
        self,
        earlier: Mapping[str, Any] | None,
        batches: float = math.inf,
        optimizer: OptimizerSpec | None = None,
        width: float = 1.0,
    ) -> Job:
        """The job after `auto_scale`. Set-up calls this before it plans the data, and again once it knows them.

        Args:
            earlier: The fingerprint of a run that it resumes.
            batches: The batches of an epoch.
            optimizer: The model's own, if the workers may step with it.
            width: The model's; see `Situation`.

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
        return replace(self, auto_scale=request, scale=scale, algorithm=algorithm)

    @contextmanager
    def release_on_exit(self) -> Iterator[None]:
        """At the end, close the data files that were read, and forget the modules that were built."""
        try:
            yield
        finally:
            self.data.close_files()
            self.val_data.close_files()
            self.built_modules.clear()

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

    def with_rounds_in_epochs(self, samples: int) -> Job:
        """The job with its `rounds`, if any, converted to epochs of `samples` samples. Raises OptionsError."""
        if self.rounds is None:
            if self.config.schedule.is_user_code and samples and not self.data.is_full_batch:
                self.config.schedule.checked(self.epochs, self.step_batches * self.data.batch_size / samples)
            return self
        span = self.rounds * self.round_batches * self.data.batch_size / samples
        span = self.rounds if self.data.is_full_batch else span
        epochs = math.ceil(span)
        self.algorithm.check(self.topology.workers, epochs)
        self.config.schedule.checked(span, span / self.rounds)
        return replace(self, epochs=epochs, rounds_in_epochs=span, scale=self.scale and self.scale.within(span))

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


def _with_optional_labels(data: Data) -> Data:
    """The data, or a copy that also reads files without labels. Trying the step then shows whether it needs any."""
    if type(data) is H5Data:
        data = copy.copy(data)
        data.needs_labels = False
    return data


def _with_micro_batches(loss: Loss, most: int, data: Data) -> Loss:
    from nnlo.data.datasets.micro_batch_cutter import MicroBatchCutter
    from nnlo.model.micro_batches.merged import run_merged
    from nnlo.tensors.gather.parts import ListMemory

    cutter = MicroBatchCutter.for_data(most, data, partial(run_merged, lists=ListMemory(has_lists_of_fields(data))))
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
