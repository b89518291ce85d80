"""What the steps of the set-up find out about a job. `JobFindings` says which step decides what."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

import torch
from torch import nn

from nnlo.algos import Algorithm
from nnlo.data.base import Data
from nnlo.data.h5 import H5Data
from nnlo.data.schema import FileSummary
from nnlo.model import Loss, Metric, ModelBuilder
from nnlo.model.global_batch.gathered_loss import Division, LossRule
from nnlo.model.replica import place_objective
from nnlo.optim import OptimizerSpec
from nnlo.optim.schedules import SchedulerFunction
from nnlo.training.algo import Algo
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import ScoredFiles
from nnlo.training.scale import AutoScale, Scale
from nnlo.training.seeds import JobSeeds


@dataclass(frozen=True)
class Files:
    """The data files that this rank reads.

    Attributes:
        left_out_files: The files of the training's folder or glob that are not among `train_files`.
        scored_files: The validation and test files, which the training files must not overlap with.
        inspected: Readers, each with the summaries of the files that it has inspected already.
        inspector: The copy of the training reader that holds the inspected files open.
        listing: What a checkpoint keeps of the names and the order of `train_files`; see `follow_file_order`.
    """

    train_files: list[str] = field(default_factory=list)
    val_files: list[str] = field(default_factory=list)
    left_out_files: tuple[str, ...] = ()
    scored_files: tuple[ScoredFiles, ...] = ()
    inspected: tuple[tuple[Data, Mapping[str, FileSummary]], ...] = ()
    inspector: H5Data | None = None
    listing: Mapping[str, Any] | None = None


@dataclass(frozen=True)
class DataReaders:
    """What reads the samples. `val_data` is the object `data` itself only if the user has given no validation data."""

    data: Data
    val_data: Data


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
    """

    stored_digest: str | None = None
    keeps_pipeline: bool = True
    has_unseeded_order: bool = False
    has_separate_parts: bool = False
    generator_state: str | None = None
    averages_sums: bool = False


@dataclass(frozen=True)
class Method:
    """How gradients become new weights.

    Attributes:
        algo: What `algorithm` and `optimizer` were built from.
        optimizer: The master's optimizer; None if the mode has none.
        builder: Builds the model, and may have an optimizer for it.
        is_optimizer_chosen: Whether the user or the model file has named the optimizer.
        has_user_rate: Whether the learning rate is the user's choice.
        auto_scale: The request to fit the job to its number of workers; None if there is none.
        scale: The answer to `auto_scale`; None if nothing changes.
    """

    algo: Algo
    algorithm: Algorithm
    optimizer: OptimizerSpec | None
    builder: ModelBuilder
    is_optimizer_chosen: bool
    has_user_rate: bool
    auto_scale: AutoScale | None
    scale: Scale | None = None

    @classmethod
    def of(cls, algo: Algo, config: RunConfig, builder: ModelBuilder, is_optimizer_chosen: bool) -> Method:
        """Return the mode and the optimizer of `algo`, not yet scaled."""
        has_scheduler = bool(config.scheduler or builder.get_scheduler)
        auto_scale = algo.auto_scale(has_scheduler, config.has_warmup)
        has_user_rate = has_scheduler or algo.has_user_rate
        return cls(algo, algo.algorithm, algo.optimizer, builder, is_optimizer_chosen, has_user_rate, auto_scale)


@dataclass(frozen=True)
class Schedulers:
    """The learning rate schedulers.

    Attributes:
        scheduler: Builds the schedulers for an optimizer; None if there are none.
        scheduler_interval: "step" if any scheduler is stepped after each update, else "epoch"; None while undecided.
        scheduler_intervals: The class, any length and the interval of each scheduler; empty while undecided.
    """

    scheduler: SchedulerFunction | None
    scheduler_interval: str | None
    scheduler_intervals: tuple[tuple[str, int | None, str], ...] = ()


@dataclass(frozen=True)
class StepObjective:
    """What a step computes: the loss, which also knows how to call the model, and the metrics.

    Attributes:
        has_default_metrics: The user has named no metrics, so metrics that do not fit the model are dropped.
    """

    loss: Loss
    metrics: tuple[Metric, ...]
    has_default_metrics: bool

    def with_step(self, **changes: Any) -> StepObjective:
        """Return the objective with these fields of the loss's `BatchStep`."""
        return replace(self, loss=self.loss.with_step(replace(self.loss.step, **changes)))

    def to(self, device: torch.device, module: nn.Module) -> StepObjective:
        """Return the objective for `module` on `device`, with copies of the user's objects where they have to move."""
        return StepObjective(*place_objective(self.loss, self.metrics, device, module), self.has_default_metrics)


@dataclass(frozen=True)
class BatchDivision:
    """How the workers divide a batch, so that its parts give the result of one process.

    Attributes:
        collates_whole: Whether a batch is collated whole, and then cut by its rows.
        loss_rule: Which samples the loss sees.
        division: What the trial of this run, or of the earlier run, has decided; None without a trial.
        whole_reason: Why one rank computes each shared batch whole, and the cure; empty while batches are divided.
        signatures: Those of the forms of the loss that this run's trial has found right; see `Form.signature`.
        variables: The paths of the user's variables that a step has changed in that trial.
    """

    collates_whole: bool
    loss_rule: LossRule = field(default_factory=LossRule)
    division: Division | None = None
    whole_reason: str = ""
    signatures: tuple[int, ...] = ()
    variables: tuple[str, ...] = ()


@dataclass(frozen=True)
class JobLength:
    """How long the job trains.

    Attributes:
        epochs: The number of epochs; with `rounds`, of the epochs that the rounds reach into.
        rounds_in_epochs: The length of `rounds` in epochs, with a fraction; None without `rounds`.
    """

    epochs: int
    rounds_in_epochs: float | None = None


class JobFindings(TypedDict, total=False):
    """The steps that add to a `JobPlan`, in the order of a training, each with what it returns.

    An object is final after the last step that names its class here. An evaluation takes some of the same steps.
    """

    files: Files
    file_order: Files
    cached_files: Files
    common_seeds: JobSeeds  # only in an evaluation
    earlier_run: tuple[EarlierRun, JobSeeds, Method, BatchDivision]
    earlier_split: dict[str, Any]
    column_order: DataReaders
    loss_modules: StepObjective
    stored_shapes: str | None
    model_schedulers: Schedulers
    model_scale: Method
    epoch_steps: int
    label_weights: StepObjective
    keras_settings: tuple[StepObjective, Method]
    placed_objective: StepObjective
    batch_axis: BatchDivision
    probed_objective: StepObjective
    changing_in_loss: tuple[str, ...]
    divided_loss: tuple[BatchDivision, StepObjective]
    one_batch: DataReaders
    shares_by_default: bool
    micro_batches: StepObjective  # only in an evaluation
    summed_scores: StepObjective  # only in an evaluation
    step_kind: Method
    batch_norm: BatchDivision
    whole_batches: BatchDivision
    intervals: Schedulers
    run_length: tuple[JobLength, Method]
