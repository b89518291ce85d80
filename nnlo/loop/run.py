"""`init` and `Run`: the public interface for a custom training loop."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self, TypeVar, Unpack, cast, overload
from weakref import WeakSet

from torch import Tensor, nn

from nnlo.algos import MODES, Algorithm, Pattern
from nnlo.algos.allreduce import Allreduce
from nnlo.combinations import DISTRIBUTED_LOSS, FIT_OPTION, IDLE_RANK, TRIAL_GROUP, TRIAL_SERVER, VIRTUAL_LOOP, refuse
from nnlo.comm import choose_comm
from nnlo.comm.base import World
from nnlo.comm.virtual.local import LocalWorld, has_virtual_clock
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import configure_logging, keep_logging
from nnlo.loop.calls.run_log import LateLogs, log_value
from nnlo.loop.calls.splitting import DrawnBatches
from nnlo.loop.collectives import Collectives
from nnlo.loop.diagnostics.batches import BatchWarnings
from nnlo.loop.diagnostics.shard_scores import UNCOMBINED
from nnlo.loop.distributed.models import unwrap
from nnlo.loop.distributed.process_group import GroupOptions
from nnlo.loop.driver import RoleDriver
from nnlo.loop.epochs import EpochLoop, LoopNumbers, PlainLoop, StepLoop
from nnlo.loop.gather.whole_batch import BatchGatherer
from nnlo.loop.generators import Generators
from nnlo.loop.handover import OPEN_END, Stage
from nnlo.loop.job import build_loop_manager
from nnlo.loop.loaders import Fetcher
from nnlo.loop.options import check_options, choose_sharding
from nnlo.loop.preparation import Preparation
from nnlo.loop.progress import Progress
from nnlo.loop.rendezvous import EXIT, Rendezvous
from nnlo.loop.roles.setup import Length
from nnlo.loop.seeding import Seeding, share_random_states
from nnlo.loop.state import LoopState
from nnlo.loop.stepping.averaged import AveragedStepping, SplitStepping
from nnlo.loop.stepping.base import Stepping
from nnlo.loop.stepping.local import GuidedStepping, LocalStepping, SentStepping
from nnlo.loop.weight_files import read_weights, save_object, save_weights
from nnlo.manager import MPIManager
from nnlo.manager.checks import choose_masterless_world, choose_world, make_topology
from nnlo.manager.devices import options_for_algorithm
from nnlo.model.global_batch.step_group import LOOP_GATHERS
from nnlo.observer import Observer
from nnlo.open_loop import OPEN_LOOPS
from nnlo.options import build_options
from nnlo.resolve.fit import adapt_to_trial
from nnlo.resolve.keywords import name_keywords, name_keywords_in_errors
from nnlo.resolve.training import make_algo, training_options
from nnlo.runtime.forks import exit_code_of, find_exit_code, forget_exit, has_script_returned, has_seen_exit, note_exit
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.rng import RngState
from nnlo.signatures.training import InitKeywords
from nnlo.signatures.values import Callbacks
from nnlo.torch_compat import outside_compiler
from nnlo.training.config.core import SPLIT_MODE, ModelArguments, OutputArguments, TrainingArguments, name_mode
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments, choose_start_timeout
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.default_mode import refuse_split_mode, with_implied_mode
from nnlo.training.history import History
from nnlo.training.seeds import GeneratorState, JobSeeds, read_script_seed, seed_construction

T = TypeVar("T")

#: The run of this process, as long as it is connected to the others.
_open_runs: list[Run] = []


@name_keywords(training_options)
def init(
    *,
    callbacks: Callbacks = (),
    verbose: bool = True,
    comm: Any = None,
    process_group: bool | str = False,
    **options: Unpack[InitKeywords],
) -> Run:
    """Begin a run for a custom training loop, in this process or, under mpirun, on all ranks.

    Args:
        callbacks: Called on rank 0, as in `fit`. They may log and stop; changing the training is up to the loop.
        verbose: Shows progress.
        comm: An mpi4py communicator; by default all ranks that the launcher has started, or the ranks of a trial.
        process_group: Starts the default group of torch.distributed over the workers, for `fully_shard`,
            `DistributedDataParallel` and collectives of your own. A group that the script has started is used.
            True takes the backend of the workers' devices. A string names it as for `init_process_group`, such as
            "cpu:gloo,cuda:nccl" for shards that are offloaded to the CPU.
        **options: The options of `fit` that are not about the data, the loss or the optimizer: `mode`, which is
            "allreduce" by default, the options of that mode, `checkpoint`, `restore`, `device`, `output` and others.
            With `mode="split"`, or `split_batches=True`, a loader's batch is the global batch (the effective batch
            size), and any number of workers gives the weights of one process. All ranks then leave this call with
            rank 0's states of the global generators of torch, NumPy and Python.
            `batch` states the size of ready batches, such as the
            items of a loader with `batch_size=None`. `batch_shares`, a list or "auto", gives workers unequal parts.
            BatchNorm sees the global batch unless `sync_batchnorm=False`, and a `collate_fn` with `collate_whole`.
            `micro_batch` and `fixed_micro_batches` are for gradient accumulation with `Run.accumulate`.

    Returns:
        The run. An earlier run of this process is finished first.

    Raises:
        OptionsError: If an option is unknown, or cannot work.

    Example:
        >>> run = nnlo.init(mode="split", checkpoint="checkpoints", restore="auto")
        >>> model, optimizer, loader = run.prepare(model, optimizer, loader)
        >>> for epoch in run.epochs(10):
        ...     for x, y in loader:
        ...         optimizer.zero_grad()
        ...         output, y = nnlo.gather((model(x), y))
        ...         run.backward(F.cross_entropy(output, y))
        ...         optimizer.step()
        >>> run.finish()
    """
    given = {name: value for name, value in options.items() if value is not None}
    if "sample_sizes" in given:  # whose array the check of the types would take for a wrong name of a dataset
        refuse(FIT_OPTION, option="sample_sizes", fix="give it to run.prepare(), with the loader")
    if str(given.get("mode")).lower() == SPLIT_MODE and not given.setdefault("split_batches", True):
        refuse_split_mode("--no-split-batches")
    values = training_options().checked({"mode": "allreduce"} | with_implied_mode(given))
    values["mode"] = name_mode(values["mode"])
    check_options(values)
    values = adapt_to_trial(values)
    if process_group and values.get("on_worker_loss") == "continue":
        refuse(DISTRIBUTED_LOSS, kind=f"process_group={process_group!r}")
    comm = choose_comm(comm)
    _end_earlier_runs(comm)
    if "seed" in values:
        seed_construction(values["seed"])
    with keep_logging() as log:
        if values.keys() & {"log_level", "log_file"}:
            output = build_options(OutputArguments, values)
            configure_logging(output.level, output.log_file, launched_rank())
        run = Run(comm, values, {"callbacks": callbacks, "verbose": verbose}, process_group)
        run._driver.log.push(log.pop_all())
    return run


def _end_earlier_runs(comm: Any) -> None:
    """Finish the runs of this process before one on `comm` begins, and disconnect those whose ranks all take part."""
    world = choose_masterless_world(comm)
    ranks = _list_processes(world)
    world.announce_loop()  # rank 0 may be waiting in a call of its own, and only then comes here
    for earlier in list(_open_runs):
        # If a run has other ranks, which may never call `init`, it stays connected until they do, or exit.
        # But a process has only one default group of torch.distributed.
        disconnects = _list_processes(earlier._world) <= ranks or earlier._driver.is_like_torchrun
        if read_script_seed() is None:
            if earlier._driver.handover.is_training and earlier._state.generators.are_workers:
                earlier._progress.warnings.warn(
                    "the last run was not finished, so random numbers since then differ between workers, and may "
                    "repeat from run to run: call run.finish() after a break, or write `with nnlo.init() as run`"
                )
            earlier._end_training()  # which gives the script its random state back
        with RngState():  # the script may have seeded torch for this run
            earlier._end_training()
            if disconnects:
                earlier._disconnect()


def _list_processes(world: World) -> set[int]:
    """Return the launcher's ranks of `world`; none if it lies within this process."""
    return set() if isinstance(world, VirtualWorld) else {world.rank_in_job(peer) for peer in range(world.size)}


def _choose_stepping(algorithm: Algorithm, splits_batches: bool) -> type[Stepping]:
    if isinstance(algorithm, Allreduce):
        return SplitStepping if splits_batches else AveragedStepping
    if algorithm.worker_optimizer is not None:
        return LocalStepping
    return GuidedStepping if algorithm.pattern is Pattern.GOSSIP else SentStepping


class Run:
    """A distributed run for a custom training loop; `nnlo.init` creates it. A `with` block calls `finish` at its end.

    Attributes:
        device: The device that this worker computes on.

    Example:
        >>> with nnlo.init(mode="split") as run:
        ...     model, optimizer, loader = run.prepare(model, optimizer, loader)
        ...     for epoch in run.epochs(2):
        ...         for x, y in loader:
        ...             optimizer.zero_grad()
        ...             output, y = nnlo.gather((model(x), y))
        ...             run.backward(F.cross_entropy(output, y))
        ...             optimizer.step()
    """

    def __init__(
        self, comm: Any, options: dict[str, Any], keywords: dict[str, Any], process_group: bool | str = False
    ) -> None:
        training = build_options(TrainingArguments, options)
        algo = make_algo(ModelArguments(), training, [options, MODES[options["mode"]].defaults])
        has_server = algo.algorithm.pattern is Pattern.SERVER
        if not (options.setdefault("master_trains", not has_server) or has_server):
            refuse(IDLE_RANK)
        self._world = choose_world(comm, training.wait, training.transport, options["master_trains"])
        if has_virtual_clock(self._world):
            refuse(VIRTUAL_LOOP)
        if self._world.outlives_errors and has_server:
            refuse(TRIAL_SERVER, mode=options["mode"])
        if self._world.outlives_errors and process_group:
            refuse(TRIAL_GROUP)
        if isinstance(self._world, LocalWorld):  # a notebook may rest for long
            options.setdefault("stall_timeout", 0.0)
        topology = make_topology(self._world, algo, build_options(RanksArguments, options, {"split_batches": False}))
        devices = options_for_algorithm(build_options(DeviceArguments, options), algo.algorithm, warns=False)
        self._options = options
        self._keywords = keywords
        splits_batches = options.get("split_batches", False)
        state = self._state = LoopState("checkpoint" in options, generators=Generators(follows_parts=splits_batches))
        backend = process_group if isinstance(process_group, str) else None
        timeout = build_options(FaultToleranceArguments, options).stall_timeout
        group = GroupOptions(backend, timeout, choose_start_timeout(options)) if process_group else None
        driver = RoleDriver(self._world, topology, devices, state.objects, self._build_manager, group)
        if driver.group is not None and len(driver.group.peers) > 1:
            driver.ask(partial(share_random_states, driver.group.transport, driver.device, splits_batches))
        stepping = _choose_stepping(algo.algorithm, splits_batches)
        warnings = BatchWarnings(driver, state)
        rendezvous = Rendezvous(driver, state, warnings, stepping.is_lockstep)
        seeding = Seeding(options.get("seed"), driver.stream, state)
        self._driver = driver
        self._progress = Progress(rendezvous, seeding, partial(PlainLoop, epochs=options.get("epochs")))
        self._progress.at_finish.callback(keywords.pop, "callbacks")  # which refer to the model
        self._fetcher = Fetcher(self._progress, choose_sharding(options, algo.algorithm, driver.worker))
        self._collectives = Collectives(self._progress, self._fetcher, options, keywords["verbose"])
        self._drawn = DrawnBatches(self._collectives)
        self._late_logs = LateLogs(self._progress, bool(options.get("track")))
        self._stepping = stepping(self._collectives)
        self._preparation = Preparation(self._collectives, self._stepping)
        gatherer = self._gatherer = BatchGatherer(self._collectives)
        LOOP_GATHERS.append(gatherer.gather)
        driver.at_close.callback(LOOP_GATHERS.remove, gatherer.gather)
        OPEN_LOOPS.append(self._fetcher.status)
        driver.at_close.callback(OPEN_LOOPS.remove, self._fetcher.status)
        self._left_loops: WeakSet[Generator[int, None, None]] = WeakSet()
        self._exit_timeout = timeout / 2  # before the watchdogs of the others end the job with another code
        self.device = driver.device
        _open_runs.append(self)
        forget_exit()  # the script has caught any earlier exit

    def _build_manager(self, length: Length, seeds: JobSeeds) -> MPIManager:
        if self.num_workers > 1 and self._driver.is_like_torchrun:
            self._options["on_worker_loss"] = "stop"
        first = self._fetcher.first
        return build_loop_manager(self._world, self._options, self._keywords, self._stepping, first, length, seeds)

    @property
    def state(self) -> dict[str, Any]:
        """A dict of numbers, text, tensors, NumPy's arrays, lists and dicts that checkpoints keep for each worker.

        Set the first values before the loop: a resumed run restores them when `epochs` or `steps` begins. It fills
        tensors, arrays, lists and dicts in place, and removes the keys that the stopped run had removed.

        Example:
            >>> run.state["best_loss"] = math.inf
        """
        return self._state.values.entries

    @property
    def worker(self) -> int:
        """This worker's rank, from 0. A parameter server, whose script ends in `prepare`, has 0 too."""
        return self._driver.worker.rank

    @property
    def num_workers(self) -> int:
        """The number of workers. After a worker is lost, this number and `worker` change by the end of the epoch."""
        return self._driver.worker.world_size

    @property
    def is_main(self) -> bool:
        """Whether this is the first worker, which should do the printing and saving."""
        return self._driver.group is not None and self.worker == 0

    @property
    def samples(self) -> int:
        """The size of this worker's current batch from a prepared loader or `split`; 0 for a padding batch or none."""
        return self._fetcher.count_samples()

    @property
    def step(self) -> int:
        """The number of the current step, from 0 and through all epochs; a resumed run goes on with its count.

        Within `steps`, each run of the loop's body is a step. Otherwise, this counts the batches after which this
        worker has called `optimizer.step()`, and goes up when the loop fetches the next batch.
        """
        passes = self._state.passes
        passes.reads_position = True
        passes.begins_at_step |= not (self._progress.micro_steps or self._fetcher.find_training())
        return self._state.step

    @property
    def batch_index(self) -> int:
        """The current training batch's index in its pass over the loader. Unlike `enumerate`, it survives a resume.

        It counts from 0. Without a prepared loader, it counts the steps of the epoch.
        """
        self._state.passes.reads_position = True
        if iterator := self._fetcher.find_training() or self._fetcher.find_reading():
            return iterator.ask_current().index
        return self._progress.micro_steps - (self._driver.handover.micro_step is not None)

    @name_keywords_in_errors(training_options)
    def prepare(
        self, *objects: Any, train: bool | None = None, ahead: int | None = None, sample_sizes: Any = None
    ) -> Any:
        """Register models, optimizers and loaders with the run. All workers call this, at any time and repeatedly.

        Models move to `device`, and get the first worker's weights. They are changed in place, not wrapped, as are
        optimizers, which in `allreduce` get the first worker's state. A DataLoader, or the prepared loader of an
        earlier run, yields this worker's shard of its batches. Checkpoints hold all of these, and any other
        object with `state_dict` and `load_state_dict`. In `allreduce`, a model may use `fully_shard` or
        `DistributedDataParallel`, whose gradients torch then averages. Each worker keeps its own shards.

        A parameter server serves within the call that completes a model, an optimizer and a loader, or else within the
        last call before the training. It then ends its process.

        Args:
            *objects: Models, optimizers, DataLoaders, schedulers, random generators and so on, in any order. None is
                passed through.
            train: Whether the loop trains on these loaders, so that their `len` is the same on all workers. By default,
                this is true for the first loader, and for any other loader from its first `backward` on.
            ahead: How many batches the loop fetches from these loaders before it needs them, as a prefetcher does.
            sample_sizes: With `mode="split"`, a number for each sample of the first loader among `objects`, such as
                its tokens or atoms. The loop trains on that loader. Each of its batches is sorted by size, and cut into
                parts of equal cost, which pad less. A pass under `torch.no_grad()` keeps its order.

        Returns:
            The objects in the same order, with new loaders in the place of the DataLoaders; one object by itself.

        Raises:
            OptionsError: For an object that cannot be used.

        Example:
            >>> model, optimizer, loader, val_loader = run.prepare(model, optimizer, loader, val_loader)
        """
        prepared = self._preparation.prepare(objects, train, ahead, sample_sizes)
        if any(unwrap(item) in self._state.objects or isinstance(item, GeneratorState.KINDS) for item in objects):
            self._state.objects.load_late_objects()
        return prepared[0] if len(prepared) == 1 else tuple(prepared)

    # The loop.

    def epochs(self, count: int | None = None, *, start: int = 0, finish: bool = True) -> Iterator[int]:
        """Iterate like `range(start, count)`, but begin at a resumed run's epoch, and end early if the run is stopped.

        A checkpoint is loaded when the iteration starts. When it ends, all workers have the final weights.

        Args:
            count: The number of epochs, including the epochs before `start`; by default the option `epochs`, or else no
                limit.
            start: The first epoch, as after a checkpoint of your own. Samplers and datasets get the same numbers.
            finish: False if more training follows this loop.
        """
        count = self._options.get("epochs", OPEN_END) if count is None else count
        return LoopNumbers(self._progress, EpochLoop(self._progress, start, count, finish).run(), self._left_loops)

    def steps(self, count: int | None = None, *, finish: bool = True) -> Iterator[int]:
        """Iterate over step numbers, as `epochs` does over epochs. A checkpoint can follow any step.

        For the history, callbacks and checkpoints, an epoch ends after each step in which the loop has logged a
        validation, and after the last step.

        Args:
            count: The number of steps that each worker takes; by default no limit.
            finish: False if more training follows this loop.

        Example:
            >>> for step in run.steps(10_000):
            ...     optimizer.zero_grad()
            ...     run.backward(model.loss(*draw_batch()))
            ...     optimizer.step()
        """
        loop = StepLoop(self._progress, 0, OPEN_END if count is None else count, finish)
        return LoopNumbers(self._progress, loop.run(), self._left_loops)

    @outside_compiler
    @name_keywords_in_errors(training_options)
    def backward(
        self,
        loss: Tensor,
        samples: float | Tensor | None = None,
        *,
        batch: Any = None,
        reduction: Literal["mean", "sum"] = "mean",
        **keywords: Any,
    ) -> None:
        """Add to `.grad`, in the place of `loss.backward()`. In `allreduce`, it adds the mean gradient of all workers.

        A loss of the rows that `nnlo.gather` has returned is that of the global batch, and needs no further argument.

        Args:
            loss: The loss of the gathered rows, or of this worker's batch.
            samples: The number of items, such as tokens, that this worker's loss is the mean of. It weights this
                worker's gradient, and with 0 the batch is left out. By default, it is the samples of the current batch
                of a prepared loader, or 1. With `mode="split"`, each mean in the loss counts by its own divisor.
            batch: The batch of the loss, if the loop holds several: the object that a prepared loader has yielded, or
                any tensor of it. By default, it is the batch that was fetched last, or `ahead` batches earlier.
            reduction: "sum" adds the workers' losses instead of averaging them, in `allreduce`. It is for a loss that
                is a sum over this worker's own rows, not over gathered rows. A padding batch adds nothing.
            **keywords: The keywords of `Tensor.backward`, such as `retain_graph`.

        Raises:
            OptionsError: If the script has ended the training.

        Example:
            >>> run.backward(token_losses.sum() / run.sum(mask.sum()), reduction="sum")
        """
        if self._collectives.is_accumulating:
            raise OptionsError("run.backward() is called within run.accumulate(): let the function return its loss")
        if "micro_batch" in self._options and "_accumulator" not in vars(self):
            self._progress.warnings.warn("micro_batch has no effect on run.backward(): call run.accumulate() instead")
        if Observer.current and not (self._stepping.divides_batches and samples is None and reduction == "mean"):
            Observer.current.see_loss(loss, samples, is_summed=reduction == "sum")  # else once its terms are counted
        weight = None if samples is None else float(samples)
        self._stepping.backward(loss, weight, batch, reduction, keywords)

    @outside_compiler
    @name_keywords_in_errors(training_options)
    def accumulate(self, function: Callable[[Any], Any], batch: Any, *, return_dict: bool = False) -> Any:
        """Run `run.backward(function(batch))` with gradient accumulation, `micro_batch` samples at a time.

        The gradient is that of the whole batch, and the workers communicate as for one call of `backward`.

        Args:
            function: Gets a micro-batch, and returns what a step of `fit` returns: its mean loss, or a dict with
                "loss". There, "samples" states what the loss is the mean over, such as tokens, and further numbers
                are logged. With `micro_batch`, it may call `nnlo.gather` and `log`, but no other method of the run,
                and may run several times on each micro-batch.
            batch: This worker's batch, with the samples along the first axis of each tensor, or a tuple of the batches
                of several loaders. A batch of graphs has to be as a prepared loader has yielded it.
            return_dict: Whether to return the function's dict for the global batch, which takes one more collective.
                Tensors with rows are joined in the order of the batch, whole numbers are added up, and other
                numbers are averaged as the loss is. In other modes than `allreduce`, it is this worker's batch.

        Returns:
            What the loss of `function(batch)` would have been, or with `return_dict` that dict; without gradients.

        Raises:
            OptionsError: If the batch cannot be cut, or the gradient would not be that of the whole batch.

        Example:
            >>> run = nnlo.init(mode="split", micro_batch=8)
            >>> loss = run.accumulate(lambda batch: F.cross_entropy(model(batch[0]), batch[1]), batch)
        """
        return self._accumulator(function, batch, return_dict)

    @cached_property
    def _accumulator(self) -> Callable[[Callable[[Any], Any], Any, bool], Any]:
        from nnlo.loop.stepping.accumulation.accumulator import Accumulator

        return Accumulator(self._collectives, self._stepping)

    @name_keywords_in_errors(training_options)
    def split(self, batch: T) -> T:
        """Return this worker's slice of the first worker's batch, with `mode="split"`; all workers have to call this.

        That batch is the global batch, so its size is the effective batch size. The next `backward` is weighted by the
        size of the slice. If a short batch leaves a worker no samples, the worker gets a padding batch, whose loss has
        the weight 0, or under `torch.no_grad()` an empty slice.

        Args:
            batch: Indices, or tensors and arrays in any structure, with the samples along their first axis. They are
                sent to all workers, so indices are cheaper.

        Raises:
            OptionsError: Without `mode="split"`, if the first axes differ, and if a list may hold samples or fields.

        Example:
            >>> rows = run.split(torch.randint(len(x), (64,)))
            >>> run.backward(F.cross_entropy(model(x[rows]), y[rows]))
        """
        return cast(T, self._drawn.split(batch))

    @contextmanager
    def no_sync(self, is_active: bool = True) -> Iterator[None]:
        """Skip the all-reduce in `backward` within this context, for gradient accumulation, like DDP's `no_sync`.

        The first `backward` outside the context averages all gradients that have accumulated.

        Args:
            is_active: False for a context that does nothing.

        Example:
            >>> with run.no_sync(run.batch_index % 4 < 3):
            ...     run.backward(loss / 4)
        """
        with self._stepping.no_sync() if is_active else nullcontext():
            yield

    def log(self, **values: float | Tensor) -> None:
        """Record numbers for the history, the progress line and the loggers, as means over the epoch and the workers.

        A value is weighted by the samples of the current batch, if the loop has a batch. Names that begin with val_
        belong to a validation, which `early_stopping` and `keep_best` can follow. The loss is recorded without this
        call. After the training, values go to the last epoch; `finish` or the end of the script then averages and
        writes them.

        Example:
            >>> run.log(acc=(output.argmax(1) == y).float().mean())
        """
        for name, value in values.items():
            log_value(self._collectives, name, value)
        if self not in _open_runs and isinstance(self._world, LocalWorld):  # so that these are written at the end
            _open_runs.append(self)

    def print(self, *values: object, **keywords: Any) -> None:
        """Print like the built-in `print`, but only on the first worker."""
        if self.is_main:
            print(*values, **{"flush": True, **keywords})

    # The workers together.

    @overload
    def mean(self, value: Tensor, weight: float | Tensor = 1) -> Tensor: ...
    @overload
    def mean(self, value: float, weight: float | Tensor = 1) -> float: ...

    def mean(self, value: float | Tensor, weight: float | Tensor = 1) -> float | Tensor:
        """Return the weighted mean of a number or a tensor over the workers, all of which have to call this.

        Args:
            value: This worker's value. It is ignored if its weight is 0, and may then be NaN.
            weight: The weight of the value, such as its number of samples.

        Returns:
            The same on all workers, without a gradient; NaN if all weights are 0.

        Example:
            >>> accuracy = run.mean(correct / max(1, count), count)
        """
        mean: float | Tensor = self._collectives.mean(value, weight)
        return mean

    def sum(self, value: T) -> T:
        """Return the sum of a number or a tensor over the workers, all of which have to call this.

        Whole numbers stay whole, and the result has no gradient. A worker that has a padding batch adds nothing.

        Example:
            >>> accuracy = run.sum(correct) / run.sum(count)
        """
        return cast(T, self._collectives.sum(value))

    @outside_compiler
    def gather(self, tensor: T) -> T:
        """All-gather the workers' tensors, and concatenate them along axis 0. All workers have to call this.

        It is for results that the script has sharded by itself. For the rows of a batch, call `nnlo.gather`, which
        knows whether a batch is sharded. In `allreduce`, gradients flow back to each worker's own rows.

        Args:
            tensor: A tensor, or tuples, lists, dicts and dataclasses of tensors and None, which cost no more
                collectives than one tensor. The workers' tensors may differ in length. A scalar counts as one row.

        Raises:
            DataError: If the workers' tensors differ in another axis than the first.

        Example:
            >>> scores = run.gather(evaluate(model, files[run.worker :: run.num_workers]))
        """
        gathered: T = self._gatherer.gather_any(tensor)
        if Observer.current:
            Observer.current.see_gather(tensor, gathered)
        return gathered

    def broadcast(self, value: T) -> T:
        """Return the first worker's value, which may be anything that can be pickled; all workers have to call this.

        Example:
            >>> folder = run.broadcast(time.strftime("runs/%H-%M-%S"))
        """
        return cast(T, self._collectives.share(value, "calls run.broadcast()"))

    def barrier(self) -> None:
        """Wait until all workers have come here, as after the first has written a file that the others read."""
        self._collectives.share(None, "calls run.barrier()")

    @contextmanager
    def main_first(self) -> Iterator[None]:
        """Let the first worker run the body of this context before all others; all workers have to enter it.

        Example:
            >>> with run.main_first():
            ...     dataset = MNIST("data", download=True)
        """
        is_first = self.is_main
        if is_first:
            yield
        self._collectives.broadcast(None, "waits in run.main_first()")
        if not is_first:
            yield

    def centre(self) -> AbstractContextManager[object]:
        """Return a context in which the model has the weights to evaluate and to save, instead of this worker's own.

        These are the centre weights of `easgd`, and the mean of all nodes of a graph. In other modes, the model has
        them anyway after a pass, where one worker may call this alone. Elsewhere, it waits for all workers.

        Example:
            >>> with run.centre():
            ...     torch.save(model.state_dict(), "model.pt")
        """
        self._progress.end_pass_if_over()
        return self._stepping.use_centre()

    # Files of weights.

    def save(self, model: Any, path: str | os.PathLike[str]) -> None:
        """Write the whole weights of a model, or any object that `torch.save` takes; all workers have to call this.

        The first worker replaces the file atomically, and the others wait for that. It has the weights of `centre`, and
        sharded tensors whole. A model's have the names without `DistributedDataParallel` and `torch.compile`.

        Args:
            model: The model, or an object such as a dict of state dicts.
            path: A .safetensors file, which has tied weights once; any other name gives a file for `torch.load`.

        Example:
            >>> run.save(model, "model.safetensors")
            >>> run.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt")
        """
        save = save_weights if isinstance(model, nn.Module) else save_object

        def write() -> None:
            with self.centre():
                save(model, Path(path), self.is_main and not Observer.current)

        self._collectives.run_together("calls run.save()", write)

    def load(self, model: nn.Module, path: str | os.PathLike[str]) -> None:
        """Load the weights of a file into a model, before or after `prepare`; all workers have to call this.

        A sharded model needs a .safetensors file, of which each worker reads only its own part.
        """
        self._collectives.run_together("calls run.load()", partial(read_weights, model, Path(path)))
        if self._driver.handover.is_training and id(model) in map(id, self._state.objects.list_trained()):
            self._stepping.note_loaded_weights()

    # The end.

    def finish(self) -> History | None:
        """End the training, unless `epochs` or `steps` has done so. All workers then have the final weights.

        If one worker calls this early, the others stop at the end of their epoch. `mean` and `gather` go on working.
        The global random generators are the script's again, without what this worker has drawn for itself.

        Returns:
            The history, on every worker; None if nothing was trained.
        """
        error = sys.exc_info()[1]  # as in a `finally` clause
        if error is not None and self._driver.handover.is_training:  # the next job must not skip the epoch's rest
            self._note_exit(error.code if isinstance(error, SystemExit) else 0)
        self._end_training()
        self._late_logs.publish(self._keywords["verbose"])
        if isinstance(self._world, LocalWorld):
            self._close_world()
        return self._driver.history

    def _end_training(self) -> None:
        while self._left_loops:
            self._left_loops.pop().close()
        self._progress.finish()

    def _close_world(self) -> None:
        if self in _open_runs:
            _open_runs.remove(self)
        if self._driver.is_open:
            self._progress.rendezvous.meet(EXIT)
            with RngState():  # the world would go back to the state of `init`
                self._driver.resume()

    def _disconnect(self) -> None:
        self.finish()
        if self._state.shard_scores.take():  # until now, the script could still combine them
            self._progress.warnings.warn(UNCOMBINED)
        self._close_world()
        self._late_logs.publish(self._keywords["verbose"])

    def _is_failed_by_exit(self, status: object) -> bool:
        """Whether `sys.exit(status)` counts as an error: in a search's trial, and where there is no loop to save."""
        has_loop = self._progress.has_prepared and self._driver.group is not None
        is_before_loop = self._driver.handover.stage is Stage.SETUP and not has_loop
        return exit_code_of(status) != 0 and (is_before_loop or self._world.outlives_errors)

    def _note_exit(self, status: object) -> None:
        """Have the end of the training follow `sys.exit(status)`. The code 0 may stand for a code that nobody saw."""
        progress = self._progress
        progress.rendezvous.exit_code = code = exit_code_of(status)
        loop = progress.phase_policy
        progress.is_exiting = bool(code or (loop and loop.is_open and not has_script_returned()))

    def _begin_exit(self, status: object, interrupts: bool) -> AbstractContextManager[None]:
        """Note the script's `sys.exit(status)`, and return the context in which to end the run.

        If the exit `interrupts` the script, other ranks may be waiting for this one in an MPI call of their own.
        """
        rendezvous = self._progress.rendezvous
        self._note_exit(status)
        rendezvous.may_exit_alone |= interrupts
        if not rendezvous.exit_code:
            return nullcontext()
        return self._driver.limit_exit(status, self._exit_timeout, lambda: rendezvous.may_exit_alone)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if error is None:
            self.finish()
        elif isinstance(error, SystemExit) and not self._is_failed_by_exit(error.code):
            with self._begin_exit(error.code, interrupts=True):
                self.finish()
        else:
            self._driver.abort(error)
            self._disconnect()
        if isinstance(error, SystemExit):
            note_exit(error.code)


def _disconnect_all(error: BaseException | None) -> None:
    """Finish and disconnect all open runs, so that no rank waits for this process. With an `error`, abort them."""
    for run in list(_open_runs):
        if error is not None:
            run._driver.abort(error)
        run._disconnect()


@contextmanager
def separate_runs() -> Iterator[None]:
    """Finish, on exit, the runs that were started within this context, and hide earlier runs from its body."""
    earlier = list(_open_runs)
    _open_runs.clear()
    try:
        yield
        _disconnect_all(None)
    except BaseException as error:
        _disconnect_all(error)
        raise
    finally:
        _open_runs[:] = earlier


def _disconnect_at_exit() -> None:
    code = find_exit_code()  # which the end of a transport would take for that of an exit that was caught
    error = getattr(sys, "last_value", None)
    with ExitStack() as limits:
        for run in list(_open_runs):
            run._world.leave_script()  # rank 0 may be waiting in a call of its own, and only then comes to its exit
            if error is None and run._is_failed_by_exit(code):
                run._driver.abort(SystemExit(code))
            elif error is None:
                if not has_seen_exit():
                    run._progress.note_unseen_exit()
                limits.enter_context(run._begin_exit(code, run._progress.is_within_loop))
        _disconnect_all(error)
    note_exit(code)


# Handlers of `atexit` run too late to start the thread that writes a checkpoint.
threading._register_atexit(_disconnect_at_exit)  # type: ignore[attr-defined]
