"""`MPIManager`, the class through which user code trains: it checks its arguments and starts the run."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial, wraps
from pathlib import Path
from typing import Any, ParamSpec, Self, cast

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from nnlo.comm.agreement import all_gather_object, run_everywhere
from nnlo.comm.base import Transport, World
from nnlo.comm.trace import Trace
from nnlo.comm.virtual.local import has_virtual_clock
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.base import Data
from nnlo.data.fold import Fold
from nnlo.data.lists import FileList, materialize
from nnlo.data.sources import check_val_batch
from nnlo.errors import Finished, OptionsError, TrainingError
from nnlo.logs import LOG, RunWarnings, announce_if_slow, log_as_master
from nnlo.manager.checks import check_split, check_types, choose_world, make_topology, resolve_devices, wrap_data
from nnlo.manager.dry_run import DryRun, format_report
from nnlo.manager.facts import describe_data, describe_options, describe_world
from nnlo.manager.guard import JobGuard, watch_for_hangs
from nnlo.manager.rank_zero import Reporting
from nnlo.manager.result import TrainedModel
from nnlo.manager.session import Session, Start, TrainingResult
from nnlo.manager.setup import steps
from nnlo.manager.setup.instances import share_trained_state
from nnlo.manager.setup.reachable import find_loss_modules
from nnlo.manager.setup.training_master import MasterCannotTrain, MasterCanTrain, with_training_master
from nnlo.manager.sharing import all_gather_tensors, broadcast_model, broadcast_optimizer
from nnlo.manager.weighting import weighted_loss, weighting_of, with_label_weights
from nnlo.model import ModelBuilder, ModelPytorch
from nnlo.model.source import lend_backend_to
from nnlo.observer import Observer
from nnlo.optim import Schedule
from nnlo.optim.schedules import ScheduleFunction, SchedulerFunction
from nnlo.reporting.files import OutputFiles, OutputSelection
from nnlo.reporting.profiling.session import ProfilingSession
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.runtime.forks import EndForks
from nnlo.runtime.memory import keep_freed_memory
from nnlo.runtime.rng import RngState
from nnlo.runtime.scoped import deterministic_kernels, freeze_heap, keep_torch_threads
from nnlo.runtime.worker_info import ModelContext, WorkerInfo
from nnlo.storage.io.files import write_history
from nnlo.tensors.loss_modules import link_loss_modules
from nnlo.torch_compat import skip_compiler_import
from nnlo.training.algo import Algo
from nnlo.training.best_weights import BestWeightsRestorer
from nnlo.training.callbacks import Callback, CallbackList, weaken_links
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import SPLIT_MODE, OutputArguments, ScheduleArguments, TrainingArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.legacy import LegacyAttributes
from nnlo.training.config.manager_keywords import explain_fit_keywords, name_manager_keywords
from nnlo.training.config.monitoring import TrackingArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.run_config import RunConfig
from nnlo.training.default_mode import choose_downpour, settle_mode
from nnlo.training.history import History
from nnlo.training.job import Job
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.recorder import EpochRecorder
from nnlo.training.replay import ReplayArguments
from nnlo.training.save_best import SaveBest
from nnlo.training.signals import SignalCatcher
from nnlo.training.stopping import EarlyStopping, TargetMetric

_DEFAULT_OUTPUT = str(OutputArguments.output)
P = ParamSpec("P")
_RankMain = Callable[[Session, Transport], Coroutine[Any, Any, TrainingResult | None]]


class MPIManager(LegacyAttributes):
    """Trains a model on the ranks of an MPI communicator. Every rank creates a manager and calls its `train()`.

    The manager takes the samples from a `Data`, the model from a `ModelBuilder`, and the optimizer and the loss from an
    `Algo`. Rank 0 is the master, and the other ranks are workers. Unless the `Algo` has a mode, the workers share each
    batch and take the steps of one process. Afterwards, rank 0 has the trained `model` and the `history`.

    Creating a manager checks the arguments and starts nothing. An argument that has the name of an option of
    `TrainingDriver` has the same default.

    Args:
        comm: An mpi4py communicator. With None, or a communicator of size 1, this process trains alone.
            A `nnlo.comm.virtual.VirtualWorld` runs all ranks in this process, on a virtual clock.
        data: A `Data` that reads the training files or generates batches. Anything that `nnlo.data.as_data` takes
            works too, such as a Dataset, a DataLoader or a pair of arrays; `train_list` is then None.
        algo: The algorithm, with optimizer, loss and metrics.
        model_builder: Builds the model on each rank.
        num_epochs: The number of passes over the training data.
        train_list: The training files: a list of paths, a folder, a glob, or a text file that lists them.
        val_list: The validation files, in the same forms; None if there are no such files.

    Args: Data
        val_data: The validation data, in the same forms as `data`; None if `data` reads the files of `val_list`.
        val_batch: The samples in a batch of the validation data; None for the default of --val-batch.
        train_split: Validates on a part of the training samples instead of `val_list`. A number is the share to train
            on; a `nnlo.data.fold.Fold` is the fold to validate on.
        shuffle: False to train on arrays, datasets, files and the batches of a `PyDataset` in their order.
        shuffle_buffer: The number of samples shuffled together; None for all up to 256 MiB, else 32 to 512 MiB.
        shuffle_shards: With split batches, the number of shards of the shuffle buffer; None for at most 16.
        drop_last: Whether to drop the last incomplete training batch of files, arrays or a map-style dataset.
        cycle_data: In "allreduce" and "local", whether a worker begins its shard again when it runs out, so that every
            worker takes `sync_every` batches in every round.
        data_split: How training samples are assigned to workers: "even", "shared", "label" or "dirichlet:alpha=0.5".
        classes: Trains and validates on these classes only, for example "0-4".

    Args: Batches
        split_batches: Makes the batch size refer to the global batch, of which each worker takes a part. Any number of
            ranks then gives the weights of one process. That is the default mode, "split"; with True, rank 0 trains
            too. False without a mode means "downpour".
        master_trains: Whether rank 0 computes a part of each batch too. In "split", it does by default if it has a
            GPU to itself. A parameter server cannot train.
        batch_shares: With split batches, each worker's share of a batch, such as [3, 3, 2, 2]; or "auto", to follow
            the workers' speeds.
        sample_sizes: With split batches, the size of each training sample, such as its tokens or atoms: an array, or
            the name of a dataset in the files. Each batch is sorted by size, and cut into parts of equal cost.
        gather_loss: With split batches, whether the loss gets the outputs and labels of the global batch. By default,
            they are gathered up to 256 MiB, unless the loss is known to be a mean. Give False for a mean of your own.
        sync_batchnorm: Whether BatchNorm layers normalise over all workers; by default, with split batches.
        collate_whole: Collates the whole batch, and then cuts it by rows into the workers' parts and micro-batches.
        micro_batch: The most samples that the model gets at once. The weights are the same as with whole batches.
        fixed_micro_batches: With split batches, micro-batches and their random numbers do not depend on the ranks.

    Args: Learning rate and averaging
        schedule: The learning rate schedule: a name, a `nnlo.optim.Schedule`, or a function from epoch to factor.
        scheduler: A function from the optimizer to one of torch's learning rate schedulers.
        scheduler_interval: When the scheduler steps: after each "epoch", or after each "step" of the centre weights.
            By default, its class or length decides.
        ema: Validates and saves an exponential moving average of the weights, with this decay per step.

    Args: Validation and stopping
        rounds: Trains for this many steps of the centre weights, instead of for `num_epochs`.
        validation_freq: Validates only after every so many epochs, and after the last.
        early_stopping: A rule such as "val_loss,~<,4"; see `EarlyStopping`.
        min_delta: For `early_stopping`, a metric improves only if it gets better by more than this amount.
        target_metric: A rule such as "val_acc,>,0.97"; see `TargetMetric`.
        restore_best_weights: Ends with the best weights. They are chosen by the metric of a `SaveBest` callback, else
            by the metric of `early_stopping`, else by val_loss. It is the default with `early_stopping`.
        share_validation: Whether all ranks share the batches of validation and of `evaluate()`. Without a mode, they
            share a validation by default if all train on GPUs, unless it runs a step, a hook or a loss of yours.
        thread_validation: Accepted for NNLO's scripts; the mode decides where validation runs.
        model_accuracy: Measures the centre weights on all training samples, after each epoch and at each validation.
        worker_accuracy: Measures each worker's last weights on its share of the training samples, after training.

    Args: Callbacks and progress
        callbacks: `Callback` objects, whose hooks run on rank 0 during training.
        verbose: Shows progress.
        log_every: Also records the loss, the metrics and the learning rate for every so many updates.
        track: Records the run in "mlflow", in "wandb", or in both.
        timeline: Writes a timeline of all ranks.
        monitor: The seconds between two samples of each process's CPU, memory and GPU load; True for 1.

    Args: Results
        output: The folder for the run's files; None writes no files.
        trial_name: A part of the names of the run's files; None for a time stamp.
        overwrite: Replaces existing files.
        save_model: Writes the trained weights.
        save_trainable_only: Leaves frozen parameters and buffers that did not change out of the saved weights.
        report: Writes an HTML report.
        export: Other formats to write the model in: "onnx", "torchscript" or "torch-export".
        arguments: Further entries for the arguments that the history records.

    Args: Checkpoints
        checkpoint: The folder for checkpoints.
        checkpoint_interval: The epochs between two checkpoints; by default one, unless saving would take too long.
        checkpoint_every: Writes checkpoints after this time too, for example "10m".
        keep: The number of latest checkpoints to keep.
        keep_best: Keeps the best checkpoint too, for example by ("val_acc", "max").
        restore: The folder to resume from. "auto" resumes from `checkpoint` if that folder has a checkpoint, and
            otherwise starts afresh.

    Args: Devices
        device: What workers compute on: "auto", "cpu", a type of device such as "cuda", or "cuda:N".
        max_gpus: The number of GPUs to use on each host; None for all.
        master_gpu: Runs the master's optimizer on a GPU too.
        compile: Runs the training step through `torch.compile`.

    Args: Ranks and communication
        synchronous: True is the same as `Algo(synchronous=True)`.
        num_masters: The number of masters. Above 1, the workers are divided among `num_masters - 1` aggregators, which
            report to rank 0.
        num_processes: The number of ranks in each worker. Each rank computes a part of every batch.
        num_servers: The number of parameter servers. They are the first ranks, and each holds a slice of the weights.
        wait: How an idle rank waits: "sleep" or "spin".
        transport: How ranks on the same host communicate: "auto", "mpi" or "shm" (shared memory).
        team_backend: How the ranks of one worker sum their gradients: "mpi", or "gloo" or "nccl" of torch.distributed.
        collective_backend: How workers combine their updates: "mpi", "torch" (torch.distributed) or "auto".

    Args: Faults
        max_bad_updates: The job fails after this many updates in a row that contain inf or NaN.
        on_worker_loss: "continue" without a lost worker, or "stop".
        min_workers: The job stops if fewer workers than this are left.
        on_bad_file: "stop" if training samples cannot be read, or "skip" them.
        stall_timeout: The seconds that a worker may take for one batch before it counts as lost; 0 for no limit.
            A value that you give also replaces the ten minutes that NCCL may take to start.

    Args: Reproducibility and experiments
        seed: The seed for all random numbers.
        deterministic: Lets torch use only kernels that give the same bits in every run.
        record: A file to record the order of the workers' messages in.
        replay: A file that `record` has written, whose order of messages this run repeats.
        delay: A function from a rank's number to the extra seconds for its next batch, to study uneven workers.

    Raises:
        OptionsError: For arguments that cannot work.
        TypeError: For a keyword that only `fit` has. The message says what to write instead.

    Example:
        >>> data = torch.randn(200, 1, 28, 28), torch.randint(10, (200,))
        >>> builder = nnlo.ModelPytorch(None, "mlp", hidden=16)
        >>> manager = nnlo.MPIManager(None, data, nnlo.Algo("adam"), builder, 2, None, None, output=None)
        >>> len(manager.train()["epochs"])
        2
    """

    model: nn.Module | None = None  # on rank 0
    history: History | None = None  # on rank 0
    restored = False  # whether training resumes from a checkpoint
    stop_training = False  # a callback may set this, or call `stop`
    stop_reason: str | None = None
    stop_at_once = False

    # Internal: nnlo's own sessions, callbacks and drivers use these.
    job: Job
    callbacks: list[Callback]
    files: OutputFiles | None
    warnings: RunWarnings  # of the current or last training
    recorder: EpochRecorder | None = None  # on rank 0, while it trains
    controller: TrainingController | None = None  # on rank 0, while it trains
    span_trace = Trace()  # the trace of rank 0, while it trains
    to_test: TrainedModel | None = None  # within `include_test`, receives the model for the test
    make_world: Callable[[bool], World] | None = None  # by whether the master trains; None if the world must stay
    _has_chosen_master = False  # whether the last training has let the master train by default
    _running_call: str | None = None

    @explain_fit_keywords
    def __init__(
        self,
        comm: Any,
        data: Any,
        algo: Algo,
        model_builder: ModelBuilder,
        num_epochs: int,
        train_list: FileList,
        val_list: FileList,
        num_masters: int = RanksArguments.n_masters,
        num_processes: int = RanksArguments.n_processes,
        *,
        synchronous: bool = False,
        split_batches: bool | None = None,
        master_trains: bool | None = None,
        batch_shares: str | Sequence[int] | None = None,
        sample_sizes: Any = None,
        gather_loss: bool | None = None,
        sync_batchnorm: bool | None = None,
        collate_whole: bool = False,
        micro_batch: int | None = None,
        fixed_micro_batches: bool = False,
        share_validation: bool | None = None,
        num_servers: int = RanksArguments.n_servers,
        rounds: int | None = None,
        callbacks: Sequence[Callback] = (),
        validation_freq: int | None = None,
        early_stopping: str | EarlyStopping | None = None,
        min_delta: float | None = None,
        target_metric: str | TargetMetric | None = None,
        restore_best_weights: bool | None = None,
        seed: int = TrainingArguments.seed,
        schedule: str | Schedule | ScheduleFunction | None = None,
        scheduler: SchedulerFunction | None = None,
        scheduler_interval: str | None = ScheduleArguments.scheduler_interval,
        ema: float | None = None,
        output: str | Path | None = _DEFAULT_OUTPUT,
        trial_name: str | None = None,
        overwrite: bool = False,
        save_model: bool = OutputArguments.save_model,
        save_trainable_only: bool = False,
        report: bool = False,
        export: Sequence[str] = (),
        val_data: Any = None,
        val_batch: int | None = None,
        shuffle: bool | None = None,
        shuffle_buffer: int | None = None,
        shuffle_shards: int | None = None,
        drop_last: bool = False,
        cycle_data: bool = False,
        train_split: float | Fold | None = None,
        data_split: str | None = None,
        classes: str | None = None,
        model_accuracy: bool = False,
        worker_accuracy: bool = False,
        max_bad_updates: int = TrainingArguments.max_bad_updates,
        on_worker_loss: str = FaultToleranceArguments.on_worker_loss,
        min_workers: int = FaultToleranceArguments.min_workers,
        on_bad_file: str = FaultToleranceArguments.on_bad_file,
        stall_timeout: float = FaultToleranceArguments.stall_timeout,
        checkpoint: str | Path | None = None,
        checkpoint_interval: int | None = CheckpointArguments.checkpoint_interval,
        checkpoint_every: str | None = None,
        keep: int = CheckpointArguments.keep,
        keep_best: str | Sequence[str] = (),
        restore: str | Path | None = None,
        record: str | Path | None = None,
        replay: str | Path | None = None,
        wait: str = TrainingArguments.wait,
        transport: str = TrainingArguments.transport,
        verbose: bool = False,
        timeline: bool = False,
        monitor: float | bool | None = None,
        log_every: int | None = None,
        track: str | Sequence[str] = (),
        thread_validation: bool = True,
        team_backend: str = RanksArguments.team_backend,
        collective_backend: str = RanksArguments.collective_backend,
        device: str = DeviceArguments.device,
        max_gpus: int | None = None,
        master_gpu: bool = False,
        deterministic: bool = False,
        compile: bool = False,
        delay: Callable[[int], float] | None = None,
        arguments: dict[str, Any] | None = None,
    ) -> None:
        keywords = dict(locals())  # `RunConfig.of` takes the settings by the names of these arguments
        for name in ("self", "comm", "data", "algo", "model_builder", "train_list", "val_list", "val_data"):
            del keywords[name]
        del keywords["synchronous"], keywords["thread_validation"]
        if stall_timeout is FaultToleranceArguments.stall_timeout:  # `is`, since an equal value counts as given
            del keywords["stall_timeout"]
        if master_trains is None:  # so that `split_batches` can imply it
            del keywords["master_trains"]
        if split_batches and isinstance(algo, Algo):
            algo = algo.with_default_mode(SPLIT_MODE)
        if synchronous and isinstance(algo, Algo):
            algo = algo.as_synchronous()
        self._name_options: Callable[[], AbstractContextManager[None]] = partial(name_manager_keywords, MPIManager)
        with RngState(), self._name_options(), RunWarnings() as self.build_warnings:
            self._set_up(RunConfig.of(**keywords), comm, data, algo, model_builder, train_list, val_list, val_data)

    def train(self) -> History | None:
        """Train from the initial weights; every rank has to call this.

        The training draws its random numbers from `seed`. Afterwards, also after an error, the global generators of
        torch, NumPy and Python are as they were.

        Returns:
            The history on rank 0, None elsewhere.

        Raises:
            OptionsError: On every rank, before training, if the settings cannot work.
            DataError: On every rank, if the data cannot be read or the results cannot be written.
            TrainingError: On every rank, if training fails.
        """
        self._train()
        return self.history

    def evaluate(self) -> dict[str, float] | None:
        """Validate once, without training; every rank has to call this.

        After `train()`, rank 0 scores the trained model alone, since no other rank has it. Before `train()`, this
        scores a new model from the builder, with any weights that the builder was given; the ranks then share the
        batches if the manager has `share_validation=True`.

        Returns:
            {"val_loss": ..., "val_acc": ...} on rank 0, None elsewhere.

        Raises:
            OptionsError: On every rank, if the validation data are missing or do not fit the model.
            DataError: On every rank, if the validation data cannot be read.
        """
        return self._run_evaluator({})

    def evaluate_and_export(self) -> dict[str, float] | None:
        """Validate as `evaluate` does, and write the model in the formats of `export`, replacing existing files."""
        return self._run_evaluator(self.files.exports if self.files else {})

    def figure_of_merit(self) -> float | None:
        """The last validation loss, or the last training loss without validation; None on ranks other than 0."""
        if not self.history or not self.history["epochs"]:
            return None
        epochs = self.history["epochs"]
        val_losses = [entry["val_loss"] for entry in epochs if "val_loss" in entry]
        return float(val_losses[-1] if val_losses else epochs[-1]["loss"])

    def record_details(self, json_name: str | Path) -> None:
        """Write the history to the file `json_name`; does nothing on ranks other than 0."""
        if self.history is not None:
            write_history(Path(json_name), self.history)

    def check_data(self) -> list[str] | None:
        """Check all files of `train_list` and `val_list`; every rank has to call this.

        Rank 0 prints a line about each file. `train()` may be called afterwards.

        Returns:
            The printed lines on rank 0, None elsewhere.

        Raises:
            DataError: On every rank, if a file fails the check.
        """
        with RngState(), self._exclusive_call("check_data()"), self.job.release_on_exit():
            return self.world.run(self._make_session().check_data)

    def rehearse(self) -> str | None:
        """Train until each worker has made two updates, without callbacks or files; every rank has to call this.

        It raises the same errors as `train()`. The manager cannot be used afterwards.

        Returns:
            On rank 0, a report of what a training needs: ranks, data, messages and memory. None elsewhere.
        """
        dry_run = DryRun()
        self.callbacks = [dry_run]
        self.files = None
        training = replace(self.job.config.training, worker_accuracy=False)
        config = replace(
            self.job.config,
            training=training,
            checkpoints=CheckpointArguments(),
            replay=ReplayArguments(),
            tracking=TrackingArguments(),
            verbose=False,
        )
        self.job = replace(self.job, config=config)
        result = self._train()
        if result is None or self.model is None:
            return None
        one_process = isinstance(self.world, VirtualWorld)
        job = JobPlan.of(self.job)
        job = job.add(loss=weighted_loss(job)).choose_scale(None)
        return format_report(job, result, dry_run.worker_stats, one_process, self.world.rank_in_job)

    def close(self) -> None:
        """Leave without training. A rank that creates a manager and ends without this or `train()` aborts the job."""
        atexit.unregister(self._abort_unused)

    # For callbacks, while the training runs.

    def stop(self, reason: str, at_once: bool = False) -> None:
        """Stop training at the next validation point. Call this on rank 0 only, usually from a callback.

        With split batches, a stop from a hook that training waits for, such as `on_epoch_end`, takes effect there.

        Args:
            reason: Recorded in the history.
            at_once: Stops without another validation, as soon as the updates in progress allow, which may take a
                second. The current epoch then gets no entry in the history.
        """
        self.stop_training = True
        self.stop_reason = reason
        self.stop_at_once |= at_once

    @property
    def optimizer(self) -> Optimizer:
        """For callbacks: a torch optimizer whose `param_groups` all ranks follow; it takes no steps itself."""
        return self._require_controller().idle.optimizer

    @property
    def lr(self) -> float:
        """For callbacks: the first group's learning rate, which `schedule` multiplies. Setting it scales all groups."""
        return float(self.optimizer.param_groups[0]["lr"])

    @lr.setter
    def lr(self, value: float) -> None:
        self._require_controller().idle.set_lr(value)

    learning_rate = lr

    # Internal: the methods below are not public, even without an underscore, and may change in any release.

    @classmethod
    def from_config(
        cls,
        config: RunConfig,
        comm: Any,
        data: Data,
        algo: Algo,
        model_builder: ModelBuilder,
        train_list: FileList,
        val_list: FileList,
        val_data: Data | None = None,
    ) -> Self:
        """Internal. Create a manager whose settings are in `config`; the other arguments are the constructor's."""
        manager = cls.__new__(cls)
        manager._name_options = nullcontext  # the caller knows whether the user gives flags or keywords
        with RunWarnings() as manager.build_warnings:
            manager._set_up(config, comm, data, algo, model_builder, train_list, val_list, val_data)
        return manager

    def switch_to_downpour(self, reason: str) -> None:
        """Internal. Train with Downpour because of `reason`, unless a mode is named. Raises OptionsError."""
        job = self.job
        if job.algo.is_mode_open:
            with self._name_options():
                config, algo = choose_downpour(job.config, job.algo, reason)
            self.job = job.with_mode(config, algo, self._given_data)
            self._settings = _recorded_settings(config, algo, self._given_data)

    def train_in_place(self, model: nn.Module) -> History:
        """Internal, for `nnlo.fit`. Train `model`, the object that the builder returns; every rank gets the history.

        Before the training, `model` gets the state of rank 0 on every rank; afterwards it has the trained state. If the
        checkpoint to resume from belongs to a finished training, the model and the history come from that training.
        """
        histories = []
        instances = JobPlan.of(self.job).instances

        async def run(session: Session, transport: Transport) -> TrainingResult | None:
            if session.earlier_start is None:
                with announce_if_slow("sending the model to all ranks", transport.rank, self.job.config.verbose):
                    await broadcast_model(transport, model)
                    for optimizer in instances.optimizers if instances else ():
                        await broadcast_optimizer(transport, optimizer)
            result = None
            try:
                with self._accept_finished(transport.rank):
                    result = await steps.train(session, transport)
            except TrainingError as error:
                if type(error) is TrainingError and error.agreed and self.job.config.restores_best:
                    await broadcast_model(transport, model, is_trained=True, is_loaded=True)  # the best weights
                raise
            is_loaded = result is None or "best_weights" in result.history  # on rank 0, no result means a finished run
            await broadcast_model(transport, model, is_trained=True, is_loaded=is_loaded)
            await share_trained_state(transport, JobPlan.of(self.job))
            history = result.history if result else self.history
            own_history = history if transport.rank == 0 else None
            histories.append((await all_gather_tensors(transport, own_history))[0])
            return result

        self.keeps_result = True
        if isinstance(self.world, VirtualWorld):
            with self._accept_finished(0):
                self._train()
            return cast(History, self.history)
        with link_loss_modules(model, find_loss_modules(self.job.loss, [model])):  # so that they are broadcast too
            self._train(run)
        return cast(History, histories[0])

    def evaluate_in_place(self, model: nn.Module) -> dict[str, float]:
        """Internal, for `nnlo.evaluate`. Every rank passes its `model`, and gets {"loss": ..., "acc": ...}."""

        async def run(transport: Transport) -> dict[str, float]:
            means = await self._make_session().evaluate(transport, {}, is_shared=True, restores_model=True)
            return dict((await all_gather_object(transport, means))[0])

        self.model = model
        with self._exclusive_call("evaluate()"), self.job.release_on_exit():
            return run_everywhere(self.world, run)

    @contextmanager
    def include_test(self) -> Iterator[TrainedModel]:
        """Internal, for `TrainingDriver`. Make `train()` and a test within this context one job.

        The two then share the handling of signals, the locks and the status. The context gives an object that receives
        the trained model.
        """
        self.keeps_result = True
        self.to_test = TrainedModel()
        try:
            with self._make_guard() as guard:
                guard.has_test = True
                yield self.to_test
        finally:
            self.to_test = None

    @contextmanager
    def open_session(self) -> Iterator[Session]:
        """Internal, for `train` and custom loops. Within this context, every rank has to run `steps.train`."""
        with (
            self._exclusive_call("train()"),
            RunWarnings(self.build_warnings.texts) as self.warnings,
            log_as_master() if JobPlan.of(self.job).has_master else nullcontext(),
            self._observation,
            nullcontext() if self.to_test else self._make_guard(),
            self.job.release_on_exit(),
        ):
            self.stop_training = False
            self.stop_at_once = False
            self.stop_reason = None
            CallbackList(self.callbacks).set_manager(self)
            if not self.job.kind.has_shards:  # FSDP would fill the heap with holes
                keep_freed_memory()
            with freeze_heap(), skip_compiler_import():
                yield self._make_session()
            self.guard.end_rescue()
        weaken_links(self)
        if Observer.current:
            Observer.current.end_training()

    def _set_up(
        self,
        config: RunConfig,
        comm: Any,
        data: Data,
        algo: Algo,
        model_builder: ModelBuilder,
        train_list: FileList,
        val_list: FileList,
        val_data: Data | None,
    ) -> None:
        """Check the arguments against each other and the ranks, and build the job. Raises OptionsError."""
        data, train_list = wrap_data("data", data, train_list)
        if val_data is not None:
            size = None if isinstance(val_data, DataLoader) else getattr(data, "batch_size", None)
            check_val_batch(val_data, config.data.val_batch)
            val_data, val_list = wrap_data("val_data", val_data, val_list, config.data.val_batch or size)
        check_types(data, val_data, algo, model_builder)
        self.build_warnings.prepend(algo.warnings.texts)
        data = with_label_weights(data, algo.weighting)
        if val_data is not None:
            val_data = with_label_weights(val_data, algo.weighting)
        check_split(config.train_split, val_list, val_data)

        algo = algo.with_model_metrics(model_builder.model_metrics).for_builder(model_builder)
        if Observer.current and not (config.ranks.split_batches and config.ranks.master_trains):
            settled, _ = settle_mode(config, algo, describe_data(data))
            changes = Observer.current.adapt_ranks(bool(settled.ranks.split_batches))
            config = replace(settled, ranks=replace(settled.ranks, **changes), splits_by_mode=False)
        if isinstance(comm, World) and not comm.hosts_coordinator and "--master-trains" in config.default_flags:
            config = replace(config, ranks=replace(config.ranks, master_trains=False))
        make_world = partial(choose_world, comm, config.training.wait, config.training.transport)
        self.world = make_world(bool(config.ranks.master_trains))
        self.make_world = None if isinstance(comm, World) else make_world
        facts = describe_world(self.world) | describe_data(data)
        facts["--preload-data"] |= config.data_loading.preload_data > 0
        config, algo = settle_mode(config, algo, facts)
        facts = describe_options(config, algo, model_builder.get_scheduler is not None) | facts
        config = replace(config, facts=facts)  # which refuses combinations that cannot work
        topology = make_topology(self.world, algo, config.ranks)
        config = replace(config, devices=resolve_devices(self.world, config.devices))

        self.train_list = materialize(train_list)
        self.val_list = materialize(val_list)
        self.job = Job.of(config, topology, algo, model_builder, data, val_data, self.val_list)
        weighted_loss(JobPlan.of(self.job))  # refuses what cannot be weighted
        self._given_data = data
        self._settings = _recorded_settings(config, algo, data)
        self._unused_optimizer = algo.unused_optimizer
        self.callbacks = _collect_callbacks(config)
        self.files = _make_output_files(config, model_builder)
        self.overwrite = config.output.overwrite
        self.signals = SignalCatcher()
        self.keeps_result = False  # whether a resume of a finished training loads its weights and history
        self.after_trial = ExitStack()  # a search closes this when it no longer needs the model
        self._observation = ProfilingSession(config.observation, one_process=isinstance(self.world, VirtualWorld))
        atexit.register(self._abort_unused)

    def _train(self, run: _RankMain = steps.train) -> TrainingResult | None:
        if self._has_chosen_master and not self._running_call:  # each training chooses anew
            self._let_master_train(False)
        # `open_session` must not restore the generators: a custom loop's script draws while its session is open.
        with RngState(), self.open_session() as session, EndForks():
            while True:  # the ranks begin again if the master is to train by default; see `setup.training_master`
                try:
                    result = self.world.run(partial(run, session))
                    break
                except MasterCanTrain as offer:
                    start = offer.start
                    self._let_master_train(True)
                    session = self._make_session(with_training_master(start))
                except MasterCannotTrain as refusal:
                    start = start._replace(idle_reason=f"since it cannot be one more worker ({refusal})")
                    self._let_master_train(False)
                    session = self._make_session(start)
            self.history = result.history if result else None
        return result

    def _let_master_train(self, trains: bool) -> None:
        """Give the ranks the roles in which the master trains by default, or those that the arguments describe."""
        assert self.make_world is not None
        job = self.job
        config = replace(job.config, ranks=replace(job.config.ranks, master_trains=True if trains else None))
        self.world = self.make_world(trains)
        self.job = replace(job, config=config, topology=make_topology(self.world, job.algo, config.ranks))
        self._settings = _recorded_settings(config, job.algo, self._given_data)
        self._has_chosen_master = trains

    def _run_evaluator(self, exports: Mapping[str, Path]) -> dict[str, float] | None:
        self.signals.caught = None  # a signal that has ended a training is not meant for this call
        is_shared = JobPlan.of(self.job).shares_validation
        with (
            RngState(),
            self._exclusive_call("evaluate()"),
            self.job.release_on_exit(),
            watch_for_hangs(self._stall_timeout),
        ):
            means = self.world.run(partial(self._make_session().evaluate, exports=exports, is_shared=is_shared))
        return None if means is None else {f"val_{name}": value for name, value in means.items()}

    def _make_session(self, earlier_start: Start | None = None) -> Session:
        is_layout_open = self.job.config.splits_by_mode and self.job.config.ranks.master_trains is None
        return Session(
            world=self.world,
            job=self.job,
            train_list=self.train_list,
            val_list=self.val_list,
            settings=self._settings,
            state=self,
            reporting=Reporting(self.callbacks, self.files, self._observation),
            signals=self.signals,
            unused_optimizer=self._unused_optimizer,
            with_downpour=self._make_downpour_session,
            may_choose_layout=is_layout_open and self.make_world is not None and earlier_start is None,
            earlier_start=earlier_start,
        )

    def _make_downpour_session(self, reason: str) -> Session:
        self.switch_to_downpour(reason)
        return self._make_session()

    def _make_guard(self) -> JobGuard:
        config = self.job.config
        self.guard = JobGuard(config.checkpoints, self._stall_timeout, self.signals, config.is_trial)
        return self.guard

    @property
    def _stall_timeout(self) -> float:
        return 0.0 if has_virtual_clock(self.world) else self.job.config.fault_tolerance.stall_timeout

    @contextmanager
    def _exclusive_call(self, name: str) -> Iterator[None]:
        """Mark a call that all ranks make together. Raises OptionsError if a callback makes a second call."""
        if self._running_call:
            raise OptionsError(
                f"{name} is called while {self._running_call} is running: a callback finds the results of validations "
                "in its logs, and can compute others with manager.model"
            )
        atexit.unregister(self._abort_unused)
        self._running_call = name
        try:
            with (
                self._name_options(),
                deterministic_kernels(self.job.config.devices.deterministic),
                ModelContext(WorkerInfo),
                keep_torch_threads(),
                lend_backend_to(self.job.builder),
            ):
                yield
        finally:
            self._running_call = None

    @contextmanager
    def _accept_finished(self, rank: int) -> Iterator[None]:
        """Turn the error that the checkpoint's training is finished into a warning."""
        try:
            yield
        except Finished as finished:
            if rank == 0:
                LOG.warning("nothing is trained: %s", finished)

    def _require_controller(self) -> TrainingController:
        if self.controller is None:
            raise AttributeError("manager.lr and manager.optimizer are for callbacks: give Algo the initial settings")
        return self.controller

    def _abort_unused(self) -> None:
        """At exit, abort the job: the other ranks would wait for ever for a rank that leaves without `train()`."""
        self.world.abandon("it made an MPIManager and ended without train(): call train() (or close()) on every rank")


def keep_warnings(build: Callable[P, MPIManager]) -> Callable[P, MPIManager]:
    """Decorate a function that builds a manager, so that its warnings go into the manager's histories."""

    @wraps(build)
    def build_with_warnings(*arguments: P.args, **keywords: P.kwargs) -> MPIManager:
        with RunWarnings() as warnings:
            manager = build(*arguments, **keywords)
        manager.build_warnings.prepend(warnings.texts)
        return manager

    return build_with_warnings


def _collect_callbacks(config: RunConfig) -> list[Callback]:
    """Return the user's callbacks, with the callbacks that the stopping rules and `restore_best_weights` need."""
    callbacks: list[Callback] = [*config.callbacks, *config.rules]
    if not config.restores_best:
        return callbacks
    if not (config.is_trial or Observer.current):  # a search keeps the best weights itself
        restorer = BestWeightsRestorer.following(callbacks)
        if not config.training.restore_best_weights:  # the default must not undo a target that has been reached
            restorer.targets = [callback for callback in callbacks if isinstance(callback, TargetMetric)]
        callbacks.insert(0, restorer)
    if config.folder is None:  # `save_best` then only names the metric
        callbacks = [callback for callback in callbacks if type(callback) is not SaveBest]
    return callbacks


def _make_output_files(config: RunConfig, builder: ModelBuilder) -> OutputFiles | None:
    """Return the files that the run is to write; None if it has no output folder."""
    if config.folder is None:
        return None
    output = config.output
    selection = OutputSelection(output.save_model, output.report, config.observation.timeline, config.exports)
    selection = replace(selection, samples=builder.draw_samples is not None)
    initial_weights = builder.weights if isinstance(builder, ModelPytorch) else None
    return OutputFiles(config.folder, builder.name, output.trial_name, output.overwrite, selection, initial_weights)


def _recorded_settings(config: RunConfig, algo: Algo, data: Data) -> dict[str, Any]:
    """Return the settings in effect, for the history."""
    return {
        **algo.recorded(),
        **weighting_of(data).recorded(),
        "batch": data.requested_batch,
        **({"shuffle": False} if config.keeps_order else {}),
        **({"drop_last": True} if config.data.drop_last else {}),
        **({"cycle_data": True} if config.data.cycle_data else {}),
        "epochs": config.training.epochs,
        "rounds": config.training.rounds,
        "schedule": config.describe_schedule(),
        **({} if config.ema is None else {"ema": config.ema}),
        **config.ranks.recorded(),
        **config.devices.recorded(),
        **({"validation_freq": config.training.validation_freq} if config.training.validation_freq else {}),
        **({"min_delta": config.training.min_delta} if config.training.min_delta else {}),
        **{rule.name: str(rule) for rule in config.rules},
    }
