"""`MPIManager`, the class through which user code trains: it checks its arguments and starts the run."""

from __future__ import annotations

import atexit
import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.base import Data
from nnlo.data.fold import Fold
from nnlo.data.lists import FileList, lasting
from nnlo.data.partition import DataSplit, check_classes
from nnlo.errors import OptionsError
from nnlo.manager.checks import (
    check_basics,
    check_kinds,
    check_ranks,
    check_seed,
    check_split,
    check_survival,
    checked_devices,
    choose_world,
)
from nnlo.manager.dry_run import DryRun, told
from nnlo.manager.session import Session
from nnlo.manager.weighting import weighted_loss, weighting_of
from nnlo.model import ModelBuilder
from nnlo.optim import Schedule
from nnlo.optim.schedules import Function
from nnlo.options import split_words, unboxed
from nnlo.roles.plan import ExchangePlan
from nnlo.runtime.memory import keep_freed_memory
from nnlo.runtime.scoped import freeze_heap, skip_compiler_import
from nnlo.tensors.flat import Layout
from nnlo.training.algo import Algo
from nnlo.training.callbacks import Callback, Callbacks
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.faults import SurvivalArguments
from nnlo.training.history import History
from nnlo.training.io.export import checked_formats
from nnlo.training.io.files import OutputFiles, OutputSelection, write_history
from nnlo.training.job import MAX_BAD_UPDATES, Job
from nnlo.training.profiling.session import Observation, ObserveArguments
from nnlo.training.recorder import Recorder
from nnlo.training.replay import ReplayArguments
from nnlo.training.signals import Signals
from nnlo.training.stopping import EarlyStopping, StoppingRule, TargetMetric, stopping_rules


class MPIManager:
    """One training job over the ranks of `comm`. Every rank creates a manager and calls its `train()`.

    Creating it starts nothing. Raises OptionsError for arguments that cannot work.

    comm: an mpi4py communicator. None, or one of size 1, trains in this process alone with the same loops; a
    `nnlo.comm.virtual.world.VirtualWorld` runs all ranks in this process on a virtual clock.
    train_list, val_list: a file that lists paths, or a list of paths.
    val_data: reads the files of `val_list`; None for `data`.
    train_split: validates on a part of the training samples instead of `val_list`. A number is the share to train on,
    with the rest for validation; a `nnlo.data.fold.Fold` is the fold to validate on.
    data_split: how training samples are assigned to workers, "even", "shared", "label" or "dirichlet:alpha=0.5".
    classes: trains and validates on these classes only, for example "0-4".
    shuffle_buffer: the number of samples that are shuffled together; None for all up to 256 MiB, else 32 MiB.
    rounds: the number of steps of the centre weights to train for, instead of `num_epochs`.
    num_masters: above 1, rank 0 is the head of `num_masters - 1` other masters, which share the workers.
    num_processes: the ranks of each worker; each of them computes a part of every batch.
    team_backend: how the ranks of one worker sum their gradients, "mpi", or "gloo" or "nccl" of torch.distributed.
    early_stopping: a rule such as "val_loss,~<,4"; see `EarlyStopping`.
    target_metric: a rule such as "val_acc,>,0.97"; see `TargetMetric`.
    schedule: the learning rate schedule, by name, as a `nnlo.optim.Schedule`, or as a function from epoch to factor.
    output: the folder for the run's files; None writes none.
    trial_name: a part of the names of these files; None for a time stamp.
    save_model, report, timeline: whether to write the weights, an HTML report and a timeline of all ranks.
    export: other formats to write the model in, "onnx", "torchscript" or "torch-export".
    monitor: the seconds between two samples of each process's CPU, memory and GPU load.
    model_accuracy: measures the centre weights on all training samples at the end of each epoch.
    worker_accuracy: measures each worker's last weights on its share of the training samples, after training.
    max_bad_updates: the job fails after this many updates in a row that contain inf or NaN.
    on_worker_loss: "continue" without a lost worker, or "stop".
    min_workers: the job stops if fewer workers than this are left.
    on_bad_file: "stop" if training samples cannot be read, or "skip" them.
    stall_timeout: the seconds that a worker may take for one batch before it counts as lost; 0 for no limit.
    checkpoint: the folder for checkpoints, which are written every `checkpoint_interval` epochs.
    checkpoint_every: writes checkpoints after this time too, for example "10m".
    keep: the number of latest checkpoints to keep.
    keep_best: keeps the best checkpoint too, for example by ("val_acc", "max").
    restore: the folder to resume from; "auto" for that of `checkpoint`, if there is a checkpoint in it.
    record, replay: a file to record the order of the workers' messages in, or the recorded run to repeat.
    device: what workers compute on, "auto", "cpu", "cuda" or "cuda:N".
    max_gpus: the number of GPUs to use on each host; None for all.
    master_gpu: validates on a GPU too.
    wait: how an idle rank waits, "sleep" or "spin".
    transport: how ranks on the same host communicate, "auto", "mpi" or "shm" (shared memory).
    verbose: shows progress.
    delay: a function from a rank's number to the extra seconds for its next batch, to study uneven workers.
    arguments: further entries for the arguments that the history records.
    """

    stop_training = stop_at_once = False
    stop_reason: str | None = None
    restored = False  # whether training resumes from a checkpoint
    model: nn.Module | None = None
    recorder: Recorder | None = None  # on rank 0, while it trains
    plan: ExchangePlan  # the protocol of the last training
    pools: Sequence[int] = ()  # batches per epoch: one number for all workers, or one for each
    history: History | None = None
    _under_way: str | None = None

    def __init__(
        self,
        comm: Any,
        data: Data,
        algo: Algo,
        model_builder: ModelBuilder,
        num_epochs: int,
        train_list: FileList,
        val_list: FileList,
        num_masters: int = 1,
        num_processes: int = 1,
        *,
        rounds: int | None = None,
        callbacks: Sequence[Callback] = (),
        early_stopping: str | EarlyStopping | None = None,
        target_metric: str | TargetMetric | None = None,
        seed: int = 0,
        schedule: str | Schedule | Function | None = None,
        output: str | Path | None = ".",
        trial_name: str | None = None,
        overwrite: bool = False,
        save_model: bool = True,
        report: bool = False,
        export: Sequence[str] = (),
        val_data: Data | None = None,
        shuffle_buffer: int | None = None,
        train_split: float | Fold | None = None,
        data_split: str | None = None,
        classes: str | None = None,
        model_accuracy: bool = False,
        worker_accuracy: bool = False,
        max_bad_updates: int = MAX_BAD_UPDATES,
        on_worker_loss: str = "continue",
        min_workers: int = 1,
        on_bad_file: str = "stop",
        stall_timeout: float = 1800.0,
        checkpoint: str | Path | None = None,
        checkpoint_interval: int = 5,
        checkpoint_every: str | None = None,
        keep: int = 2,
        keep_best: str | Sequence[str] = (),
        restore: str | Path | None = None,
        record: str | Path | None = None,
        replay: str | Path | None = None,
        wait: str = "sleep",
        transport: str = "auto",
        verbose: bool = False,
        timeline: bool = False,
        monitor: float | None = None,
        team_backend: str = "mpi",
        device: str = "auto",
        max_gpus: int | None = None,
        master_gpu: bool = False,
        delay: Callable[[int], float] | None = None,
        arguments: dict[str, Any] | None = None,
    ) -> None:
        num_epochs, rounds, seed = unboxed(num_epochs), unboxed(rounds), unboxed(seed)
        num_masters, num_processes, max_bad_updates = map(unboxed, (num_masters, num_processes, max_bad_updates))
        check_kinds(data, val_data, algo, model_builder, callbacks)
        check_seed(seed)
        check_basics(num_epochs, rounds, shuffle_buffer, max_bad_updates)
        check_split(train_split, val_list, val_data)
        if classes is not None:
            check_classes(classes)
        self.world = choose_world(comm, wait, transport)
        topology = check_ranks(self.world, algo, num_masters, num_processes, team_backend)
        self.devices = checked_devices(self.world, device, max_gpus, master_gpu)
        self.train_list, self.val_list = lasting(train_list), lasting(val_list)
        self.job = Job(
            data=data,
            val_data=data if val_data is None else copy.copy(val_data),  # the same object means that none was given
            train_files=[],
            val_files=[],
            builder=model_builder,
            algorithm=algo.algorithm,
            optimizer=algo.optimizer,
            loss=algo.loss,
            metrics=algo.metrics,
            epochs=max(num_epochs, rounds or 1),
            rounds=rounds,
            topology=topology,
            team_backend=team_backend,
            seed=seed,
            validate_every=algo.validate_every,
            shuffle_buffer=shuffle_buffer,
            schedule=Schedule.of(schedule) if rounds else Schedule.of(schedule).checked(num_epochs),
            amp=algo.amp,
            train_split=train_split,
            data_split=None if data_split is None else DataSplit.of(data_split),
            classes=classes,
            model_accuracy=model_accuracy,
            worker_accuracy=worker_accuracy,
            max_bad_updates=max_bad_updates,
            delay=delay,
            survival=SurvivalArguments(
                on_worker_loss=on_worker_loss,
                min_workers=min_workers,
                on_bad_file=on_bad_file,
                stall_timeout=stall_timeout,
            ),
            checkpoints=CheckpointArguments(
                checkpoint=path_of(checkpoint),
                checkpoint_interval=checkpoint_interval,
                checkpoint_every=checkpoint_every,
                keep=keep,
                keep_best=tuple(split_words(keep_best) if isinstance(keep_best, str) else keep_best),
                restore=path_of(restore),
            ),
            replay=ReplayArguments(record=path_of(record), replay=path_of(replay)),
        )
        check_survival(self.job.survival, num_processes)
        weighted_loss(self.job)  # refuses what cannot be weighted
        rules = stopping_rules(early_stopping, target_metric)
        self.settings = self._recorded(algo, num_epochs, rules)
        self.arguments = {**(arguments or {}), **self.settings}
        self.callbacks = Callbacks([*callbacks, *rules]).callbacks
        self.rules = [f"{rule.flag} {rule}" for rule in rules]
        self.signals = Signals()
        self.overwrite, self.verbose = overwrite, verbose
        wanted = OutputSelection(save_model, report, timeline, checked_formats(export))
        wanted.check_folder(output)
        self.files = None if output is None else OutputFiles(output, model_builder.name, trial_name, overwrite, wanted)
        watched = ObserveArguments(timeline=timeline, monitor=monitor)
        self.observation = Observation(watched, one_process=isinstance(self.world, VirtualWorld))
        atexit.register(self._check_left)

    def _recorded(self, algo: Algo, num_epochs: int, rules: Sequence[StoppingRule]) -> dict[str, Any]:
        """The settings in effect, for the history."""
        job = self.job
        return {
            **algo.recorded(),
            **weighting_of(job.data).recorded(),
            "batch": job.data.batch_size,
            "epochs": num_epochs,
            "rounds": job.rounds,
            "schedule": job.schedule.recorded(),
            "n_masters": job.topology.masters,
            "n_processes": job.topology.processes,
            "team_backend": job.team_backend,
            **self.devices.recorded(),
            **{rule.name: str(rule) for rule in rules},
        }

    def train(self) -> History | None:
        """Train from the initial weights; every rank has to call this. Returns the history on rank 0, None elsewhere.

        Raises the same error on every rank: OptionsError or DataError before training if something cannot
        work, TrainingError if training fails.
        """
        watched = self.signals if self.job.checkpoints.checkpoint is not None else nullcontext()
        with self._alone("train()"), self.observation, watched, self.job.reading():
            self.stop_training = self.stop_at_once = False
            self.stop_reason = None
            keep_freed_memory()
            with freeze_heap(), skip_compiler_import():
                self.history = self.world.run(Session(self).train)
        return self.history

    def rehearse(self) -> str | None:
        """Train until each worker has made one update, without validation, callbacks or files; all ranks call this.

        Returns a report on rank 0 about what a training takes: ranks, data, messages and memory; None elsewhere. Raises
        what `train()` raises. The manager cannot be used afterwards.
        """
        rehearsal = DryRun(self.job.topology.leads)
        self.callbacks, self.files, self.verbose = [rehearsal], None, False
        self.job = replace(self.job, checkpoints=CheckpointArguments(), replay=ReplayArguments(), worker_accuracy=False)
        history = self.train()
        if history is None or self.model is None:
            return None
        one_process = isinstance(self.world, VirtualWorld)
        job = replace(self.job, loss=weighted_loss(self.job))
        return told(job, self.plan, history, Layout.of(self.model), self.pools, rehearsal.tallies, one_process)

    def stop(self, reason: str, at_once: bool = False) -> None:
        """Stop training at the next validation point; only to be called on rank 0.

        reason: recorded in the history.
        at_once: stops without another validation, as soon as the updates in progress allow; if all ranks are on one
        host, within 0.1 s. The epoch under way then gets no entry in the history.
        """
        self.stop_training, self.stop_reason = True, reason
        self.stop_at_once |= at_once

    def evaluate(self) -> dict[str, float] | None:
        """Validate once, without training; every rank has to call this.

        Returns {"val_loss": ..., "val_acc": ...} on rank 0, None elsewhere. After `train()` it evaluates the
        trained model, before that the model as the builder makes it, with the weights that the builder was
        given. Raises OptionsError or DataError, the same on every rank.
        """
        with self._alone("evaluate()"), self.job.reading():
            return self.world.run(Session(self).evaluate)

    def check_data(self) -> list[str] | None:
        """Check all files of both lists; every rank has to call this.

        Prints a line about each file on rank 0, and returns the lines there. Raises DataError on every rank if
        something is wrong. `train()` may be called afterwards.
        """
        with self._alone("check_data()"), self.job.reading():
            return self.world.run(Session(self).check_data)

    @contextmanager
    def _alone(self, what: str) -> Iterator[None]:
        """All ranks do this together, and nothing else meanwhile: raises OptionsError if a callback calls it."""
        if self._under_way:
            raise OptionsError(
                f"{what} is called while {self._under_way} is running: a callback finds the results of validations in "
                "its logs, and can compute others with manager.model"
            )
        atexit.unregister(self._check_left)
        self._under_way = what
        try:
            yield
        finally:
            self._under_way = None

    def figure_of_merit(self) -> float | None:
        """The last validation loss, or the last training loss without validation; None on ranks other than 0."""
        if not self.history or not self.history["epochs"]:
            return None
        last = self.history["epochs"][-1]
        return float(last.get("val_loss", last["loss"]))

    def record_details(self, json_name: str | Path) -> None:
        """Write the history to the file `json_name`; does nothing on ranks other than 0."""
        if self.history is not None:
            write_history(Path(json_name), self.history)

    def close(self) -> None:
        """Leave without training. A rank that creates a manager and ends without this or `train()` aborts the job."""
        atexit.unregister(self._check_left)

    def _check_left(self) -> None:
        """At exit, abort the job: the other ranks would wait for ever for one that leaves without `train()`."""
        self.world.abandon("it made an MPIManager and ended without train(): call train() (or close()) on every rank")


def path_of(path: str | Path | None) -> Path | None:
    return None if path is None else Path(path)
