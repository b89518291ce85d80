"""`init` and `Run`: all that a user's own training loop calls."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, Self, overload
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from nnlo.adapter import is_keras
from nnlo.algos import MODES, Pattern
from nnlo.comm import world_comm
from nnlo.comm.virtual.local import LocalWorld, has_virtual_clock
from nnlo.data.loader import adopt_batch
from nnlo.errors import OptionsError
from nnlo.logs import configure_logging
from nnlo.loop.driver import RoleDriver
from nnlo.loop.group import GatheredRows, NormForward, join_rows
from nnlo.loop.loaders import ShardedLoader, TrainingLoader
from nnlo.loop.options import check_options, describe_optimizer
from nnlo.loop.passes import Passes
from nnlo.loop.steps import Steps
from nnlo.manager import MPIManager
from nnlo.manager.checks import choose_world, make_topology
from nnlo.manager.devices import options_for_algorithm
from nnlo.manager.sharing import broadcast_model
from nnlo.model import user_code
from nnlo.model.replica import place_model
from nnlo.model.spec import ModelSpec
from nnlo.optim.loop import GroupSettings, LoopOptimizer
from nnlo.options import build_options
from nnlo.resolve.training import ResolvedConfig, build_manager, make_algo, training_options
from nnlo.roles.peers.sync_norm import normalize
from nnlo.runtime.launcher import is_launched, launched_rank
from nnlo.storage.checkpoint.serialize import SerializedTree, deserialize, serialize
from nnlo.training.callbacks import Callback
from nnlo.training.config.core import ModelArguments, OutputArguments, TrainingArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.history import History
from nnlo.training.loop.handover import Loop, Stage, Stepping
from nnlo.training.recorder import NON_METRIC_KEYS
from nnlo.training.seeds import SeedPurpose, derive_seed, keep_random_state, read_script_seed, seed_everything

#: The run of this process, as long as it is connected to the others.
_open_runs: list[Run] = []


def init(*, callbacks: Sequence[Callback] = (), verbose: bool = True, comm: Any = None, **options: Any) -> Run:
    """Begin a training with a loop of your own, in this process or, under mpirun, on all ranks.

    Args:
        callbacks: Called on rank 0, as in `fit`. They may log and stop; changing the training is up to the loop.
        verbose: Shows progress.
        comm: An mpi4py communicator; by default all ranks that the launcher has started.
        **options: Those of `fit` that are not about the data, the loss or the optimizer: `mode`, which is
            "allreduce" by default, the options of that mode, `checkpoint`, `restore`, `device`, `output` and others.

    Returns:
        The run. An earlier one of this process is finished first.

    Raises:
        OptionsError: If an option is unknown, or cannot work.

    Example:
        >>> run = nnlo.init(checkpoint="checkpoints", restore="auto")
        >>> model, optimizer, loader = run.prepare(model, optimizer, loader)
        >>> for epoch in run.epochs(10):
        ...     for x, y in loader:
        ...         optimizer.zero_grad()
        ...         run.backward(F.cross_entropy(model(x), y))
        ...         optimizer.step()
        >>> run.finish()
    """
    options = training_options().checked(
        {"mode": "allreduce"} | {name: one for name, one in options.items() if one is not None}
    )
    options["mode"] = MODES.canonical(options["mode"])
    check_options(options)
    if options.keys() & {"log_level", "log_file"}:
        output = build_options(OutputArguments, options)
        configure_logging(output.level, output.log_file, launched_rank())
    for earlier in list(_open_runs):
        if read_script_seed() is None:
            earlier.finish()  # which gives the script its random state back
        with keep_random_state():  # the script may have seeded torch for this run
            earlier._disconnect()
    if "seed" in options:
        seed_everything(derive_seed(options["seed"], SeedPurpose.MODEL))
    if comm is None and is_launched():
        comm = world_comm()
    return Run(comm, options, {"callbacks": callbacks, "verbose": verbose})


class Run:
    """A training that your loop drives; `nnlo.init` creates it. As a context manager, it calls `finish` at the end.

    Attributes:
        device: What this worker computes on.
    """

    def __init__(self, comm: Any, options: dict[str, Any], keywords: dict[str, Any]) -> None:
        training = build_options(TrainingArguments, options)
        algo = make_algo(ModelArguments(), training, [options])
        has_server = algo.algorithm.pattern is Pattern.SERVER
        if not (options.setdefault("master_trains", not has_server) or has_server):
            raise OptionsError("master_trains=False: in this mode, a loop of your own runs on every rank: drop it")
        self._world = choose_world(comm, training.wait, training.transport, options["master_trains"])
        if has_virtual_clock(self._world):
            raise OptionsError("comm: a loop of your own needs a process for each worker: use mpirun, or nnlo.fit")
        if isinstance(self._world, LocalWorld):  # a notebook may rest for long
            options.setdefault("stall_timeout", 0.0)
        self._topology = make_topology(self._world, algo, build_options(RanksArguments, options))
        devices = options_for_algorithm(build_options(DeviceArguments, options), algo.algorithm, warns=False)
        self._options = options
        self._keywords = keywords
        self._loader: DataLoader[Any] | None = None
        self._prepared_loaders: WeakSet[ShardedLoader] = WeakSet()
        self._moved: dict[Tensor, Tensor] = {}
        self._loop = Loop(algo.algorithm)
        self._driver = RoleDriver(self._world, self._topology, devices, self._loop, self._build_manager)
        self._steps = Steps(self._loop, self._driver, options["mode"], self.mean)
        self._steps.watches_weights = self._loop.stepping is Stepping.SENT and not options.get("hogwild")
        self._passes = Passes(self._loop, self._driver, self._steps, options.get("epochs"))
        self.device = self._driver.device
        _open_runs.append(self)

    @property
    def worker(self) -> int:
        """The number of this worker, from 0; -1 on a parameter server, which does not return from `prepare`."""
        group = self._driver.group
        return -1 if group is None else group.index

    @property
    def num_workers(self) -> int:
        """The number of workers. After one is lost, this and `worker` change at the end of the epoch."""
        group = self._driver.group
        return self._topology.workers if group is None else len(group.peers)

    @property
    def is_main(self) -> bool:
        """Whether this is the first worker: the one to print and to save."""
        return self.worker == 0

    @property
    def samples(self) -> int:
        """The samples in the current batch; 0 outside the loop, and for a filler batch, which counts for nothing.

        Between epochs, the current batch is that of a prepared loader for validation.
        """
        if self._passes.has_batch:
            return self._loop.turn.samples
        batches = [loader.current_batch for loader in self._prepared_loaders if loader.current_batch is not None]
        return max((adopt_batch(batch, None).samples for batch in batches), default=0)

    # Before training.

    def prepare(self, *objects: Any) -> Any:
        """Make objects a part of the run. It may be called several times, until training begins.

        Models move to `device`, and get the first worker's weights. They stay the objects that they are, as do
        optimizers. The first DataLoader is the one to train on; each further one yields this worker's share of its
        batches. Checkpoints hold all of these, and any other object with `state_dict` and `load_state_dict`.

        A parameter server serves within the call that completes a model, an optimizer and a loader, and then ends its
        process.

        Args:
            *objects: Models, optimizers, DataLoaders, schedulers and so on, in any order. None is passed through.

        Returns:
            The objects in the same order, with new loaders in the place of the DataLoaders; one object by itself.

        Raises:
            OptionsError: For an object that cannot be used.

        Example:
            >>> model, optimizer, loader, val_loader = run.prepare(model, optimizer, loader, val_loader)
        """
        for model in filter(lambda one: isinstance(one, nn.Module), objects):
            self._prepare_one(model)
        prepared = [self._prepare_one(one) for one in objects]
        known = self._loop.objects
        for optimizer in known.optimizers:
            if optimizer.state and any(optimizer is one for one in objects):  # that moves the state to the device
                optimizer.load_state_dict(optimizer.state_dict())
        if self._driver.group is None and known.modules and known.optimizers and self._loader is not None:
            self._driver.serve()
        return prepared[0] if len(prepared) == 1 else tuple(prepared)

    def _prepare_one(self, one: Any) -> Any:
        known = self._loop.objects
        if one is None or isinstance(one, ShardedLoader):
            return one
        if isinstance(one, DataLoader) and self._loader is not None:
            loader = ShardedLoader(one, self._find_place, self.device, self._count_pass)
            self._prepared_loaders.add(loader)
            return loader
        if any(one is other for other in (*known.modules, *known.optimizers, *known.others)):
            return one
        if self._loop.stage is not Stage.SETUP:
            raise OptionsError(f"run.prepare(): training has begun: prepare the {type(one).__name__} before the loop")
        if isinstance(one, DataLoader):
            self._loader = one
            loader = TrainingLoader(one, self._find_place, self.device, self._count_pass, self._passes.take_pass)
            self._prepared_loaders.add(loader)
            return loader
        if isinstance(one, nn.Module):
            self._prepare_model(one)
        elif isinstance(one, Optimizer):
            self._follow_move(one)
            self._steps.adopt(one)
            known.add_optimizer(one)
        elif hasattr(one, "state_dict") and hasattr(one, "load_state_dict"):
            known.others.append(one)
        else:
            raise OptionsError(
                f"run.prepare() takes models, optimizers, DataLoaders and objects with state_dict() and "
                f"load_state_dict(), not a {type(one).__name__}"
            )
        return one

    def _prepare_model(self, model: nn.Module) -> None:
        if is_keras(model, "Model"):
            raise OptionsError("run.prepare() takes torch models: train a Keras model with nnlo.fit")
        if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel):
            raise OptionsError(f"nnlo distributes the model itself: give model.module, without {type(model).__name__}")
        before = list(model.parameters())
        place_model(model, self.device)
        self._moved |= {old: new for old, new in zip(before, model.parameters(), strict=True) if new is not old}
        self._loop.objects.modules.append(model)
        group = self._driver.group
        if group is None or len(group.peers) == 1:
            return
        self._driver.ask(partial(group.exchange, "prepares a model"))
        self._driver.ask(partial(broadcast_model, group.transport, model, model))
        for layer in model.modules():
            if isinstance(layer, nn.SyncBatchNorm):
                self._steps.replace_method(layer, "forward", NormForward(layer, self._normalize))

    def _follow_move(self, optimizer: Optimizer) -> None:
        """On some kinds of device, a model that moves there gets new parameters."""
        for group in optimizer.param_groups:
            group["params"][:] = [self._moved.get(parameter, parameter) for parameter in group["params"]]
        for old in self._moved.keys() & optimizer.state.keys():
            optimizer.state[self._moved[old]] = optimizer.state.pop(old)

    def _normalize(self, layer: nn.SyncBatchNorm, x: Tensor) -> Tensor:
        if not (layer.training and self._is_in_turn and self._passes.has_batch):
            return type(layer).forward(layer, x)

        def add_up(values: Tensor) -> Tensor:
            return torch.stack(self._exchange("runs a SyncBatchNorm", values)[0]).sum(0)

        self._steps.has_gathered = True
        return normalize(layer, x, self.samples > 0, add_up, add_up)

    def _find_place(self) -> tuple[int, int, int]:
        self._passes.settle()
        return max(0, self.worker), self.num_workers, self._loop.seed

    def _count_pass(self) -> None:
        if self._driver.group and not self._passes.is_idling:
            self._driver.group.passes += 1

    def _build_manager(self, epochs: int) -> tuple[MPIManager, nn.Module]:
        loop = self._loop
        objects = loop.objects
        if not objects.optimizers or not objects.split_modules()[0] or self._loader is None:
            raise OptionsError("training begins: first give run.prepare() a model, its optimizer and a DataLoader")
        if self._options.get("checkpoint"):
            with user_code("--checkpoint: state_dict() of a prepared object"):
                SerializedTree(objects.state_dict())
        for parameter in self._steps.trainable:  # one that the loop has frozen since may be trained later
            parameter.requires_grad = True
        module = objects.join_trained()
        loop.optimizer = LoopOptimizer(objects.optimizers)
        loop.settings = GroupSettings(objects.optimizers[0])
        loop.logs_steps = "log_every" in self._options
        options = self._options | describe_optimizer(self._options["mode"], objects.optimizers[0], module)
        options |= {"epochs": epochs, "scale": "off"}
        name = type(objects.split_modules()[0][0]).__name__
        source = ModelSpec(name, "nnlo.init()", lambda: module, get_datasets=lambda: (self._loader, None))
        option_set = training_options()
        resolved = ResolvedConfig.of(option_set, options, source)
        changes = {"output": options.get("output"), **self._keywords}
        manager = build_manager(option_set, options, self._world, resolved, **changes)
        manager.job = replace(manager.job, loop=loop, metrics=())
        if "seed" not in options:
            manager.job = replace(manager.job, seeds=self._driver.script_seeds)
        return manager, module

    # The loop.

    def epochs(self, count: int | None = None) -> Iterator[int]:
        """Like `range(count)`, but a resumed run begins with the epoch that it has reached, and a stop ends it.

        A checkpoint is loaded when the iteration starts. When it ends, all workers have the final weights.

        Args:
            count: The number of epochs; by default that of the option `epochs`, and without that no limit.
        """
        return self._passes.iterate_epochs(count)

    def backward(self, loss: Tensor, samples: float | Tensor | None = None, **keywords: Any) -> None:
        """Call this in the place of `loss.backward()`. It adds to `.grad`: in `allreduce`, the mean of all workers.

        Args:
            loss: The mean loss of this worker's batch.
            samples: What that is the mean of, such as the number of tokens; by default the samples of the batch.
                Workers count by it in the mean. With 0, the batch is left out.
            **keywords: Those of `Tensor.backward`, such as `retain_graph`.

        Raises:
            OptionsError: If the loop has no batch of the training loader.
        """
        if self._passes.is_idling:
            return
        self._passes.check_backward(loss)
        self._steps.backward(loss, None if samples is None else float(samples), keywords)

    @contextmanager
    def no_sync(self, is_active: bool = True) -> Iterator[None]:
        """A context in which `backward` sends no gradient; the first call outside it averages all that has accumulated.

        Args:
            is_active: False for a context that does nothing.

        Example:
            >>> with run.no_sync(step % 4 < 3):
            ...     run.backward(loss / 4)
        """
        before = self._steps.syncs
        self._steps.syncs = before and not is_active
        try:
            yield
        finally:
            self._steps.syncs = before

    def log(self, **values: float | Tensor) -> None:
        """Record numbers for the history, the progress line and the loggers, as means over the epoch and the workers.

        A value counts by the samples of the batch, if the loop has one. Names that begin with val_ are those of a
        validation, which `early_stopping` and `keep_best` can follow. The loss is recorded without this.

        Example:
            >>> run.log(acc=(output.argmax(1) == y).float().mean())
        """
        if self._passes.is_idling:
            return
        weight = self._loop.turn.samples if self._passes.has_batch else 1
        for name, value in values.items():
            if name in NON_METRIC_KEYS and name != "lr":
                raise OptionsError(f"run.log(): '{name}' has another meaning in the history: rename it")
            if isinstance(value, Tensor) and value.numel() != 1:
                raise OptionsError(f"run.log(): {name} has the shape {tuple(value.shape)}: give one number")
            if self._loop.stage is Stage.DONE:
                raise OptionsError("run.log(): training has ended, and its history is complete: log within the epochs")
            is_on_device = isinstance(value, Tensor) and not value.is_cpu
            number = value.detach().float().reshape(()) if isinstance(value, Tensor) else value
            self._loop.add_log(name, number if is_on_device else float(number), weight, self._passes.has_batch)

    # The workers together.

    @overload
    def mean(self, value: Tensor, weight: float | Tensor = 1) -> Tensor: ...
    @overload
    def mean(self, value: float, weight: float | Tensor = 1) -> float: ...

    def mean(self, value: float | Tensor, weight: float | Tensor = 1) -> float | Tensor:
        """The weighted mean of a number or a tensor over the workers, all of which have to call this.

        Args:
            value: This worker's value. It is ignored if its weight is 0, and may then be NaN.
            weight: What it counts with, such as its number of samples.

        Returns:
            The same on all workers, without a gradient; NaN if all weights are 0.

        Example:
            >>> accuracy = run.mean(correct / max(1, count), count)
        """
        own = torch.as_tensor(value, dtype=None if isinstance(value, Tensor) else torch.float64).detach()
        parts, _, counts = self._exchange("calls run.mean()", [own, float(weight)])
        total = torch.zeros(own.shape, dtype=torch.float64)
        total_weight = 0.0
        for (part, part_weight), is_counted in zip(parts, counts, strict=True):
            if part_weight and is_counted:
                total += part.cpu().double() * part_weight
                total_weight += part_weight
        mean = total / total_weight
        if not isinstance(value, Tensor):
            return mean.item()
        return mean.to(value.device, value.dtype if value.is_floating_point() else torch.get_default_dtype())

    def gather(self, tensor: Tensor) -> Tensor:
        """The tensors of all workers, joined along axis 0 in their order; all have to call this.

        The tensors may differ in length, and a scalar counts as one row. In `allreduce`, gradients flow back to each
        worker's own rows, as a contrastive loss needs.

        Example:
            >>> logits = queries @ run.gather(keys).T
        """
        tensor = tensor if tensor.dim() else tensor[None]
        parts, index, counts = self._exchange("calls run.gather()", tensor.detach())
        if len(parts) == 1:
            return tensor
        if not (tensor.requires_grad and torch.is_grad_enabled() and self._is_in_turn):
            return join_rows(parts, index, counts).to(tensor.device)
        self._steps.has_gathered = True
        gathered: Tensor = GatheredRows.apply(tensor, parts, index, counts, self._add_up)  # type: ignore[no-untyped-call]
        return gathered

    def _add_up(self, vector: Tensor) -> None:
        self._driver.ask(partial(self._loop.collectives.sum, vector))

    @property
    def _is_in_turn(self) -> bool:
        """Whether the workers are known to have a batch each."""
        return self._loop.stepping is Stepping.AVERAGED and self._loop.stage is Stage.BATCH

    def _exchange(self, call: str, value: Any) -> tuple[list[Any], int, list[bool]]:
        """The values of all workers, the place of this one's among them, and whether each counts."""
        self._passes.settle()
        group = self._driver.group
        if group is None or len(group.peers) == 1:
            return [value], 0, [True]
        if not self._driver.is_open:
            raise OptionsError(f"a worker {call} after the job has ended: call it before the next nnlo.init()")
        if self._is_in_turn:
            own = serialize([group.transport.id, self._loop.turn.samples > 0, value])
            parts = self._driver.ask(partial(self._loop.collectives.exchange, own))
            peers, counts, values = zip(*(deserialize(part, "a worker") for part in parts), strict=True)
            return list(values), peers.index(group.transport.id), list(counts)
        self._require_no_batch(f"a worker {call}", "call run.log() there")
        answers = self._driver.ask(partial(group.exchange, call, value))
        return [value for _, value in answers], group.index, [True] * len(answers)

    def _require_no_batch(self, subject: str, other_fix: str) -> None:
        if self._passes.has_batch and not self._passes.is_peeking:
            raise OptionsError(
                f"{subject} within an epoch, and the workers of --mode {self._options['mode']} meet only between "
                f"epochs: move it there, or {other_fix}"
            )

    def centre(self) -> AbstractContextManager[object]:
        """A context in which the model has the weights to evaluate and to save, instead of this worker's own.

        These are the centre weights of `easgd`, and the mean of all nodes of a graph. Both are known between epochs. In
        other modes, the model has them anyway. One worker may call this alone.

        Example:
            >>> with run.centre():
            ...     torch.save(model.state_dict(), "model.pt")
        """
        self._passes.settle()
        loop = self._loop
        if loop.stepping in (Stepping.AVERAGED, Stepping.SENT):
            return nullcontext()
        self._require_no_batch("run.centre() is called", "use the worker's own weights")
        return loop.use_centre()

    # The end.

    def finish(self) -> History | None:
        """End the training, unless `epochs` has done so. All workers then have the final weights.

        If one worker calls this early, the others stop at the end of their epoch. `mean` and `gather` go on working.
        The global random generators go on from their state before the training.

        Returns:
            The history, on every worker; None if nothing was trained.
        """
        self._passes.finish()
        self._steps.close()
        if isinstance(self._world, LocalWorld):
            self._close_world()
        return self._driver.history

    def _close_world(self) -> None:
        if self in _open_runs:
            _open_runs.remove(self)
        group = self._driver.group
        if self._driver.is_open and group is not None and len(group.peers) > 1:
            self._driver.ask(partial(group.exchange, "has come to the end of its script"))
        if self._driver.is_open:
            self._driver.resume()

    def _disconnect(self) -> None:
        if self._driver.is_open:
            self.finish()
        self._steps.close()
        self._close_world()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if error is None or (isinstance(error, SystemExit) and not error.code):
            self.finish()
        else:
            self._driver.abort(error)
            self._disconnect()


def _disconnect_at_exit() -> None:
    """Disconnect when the script ends, so that no rank waits for this one. An uncaught error aborts the job."""
    for run in list(_open_runs):
        if error := getattr(sys, "last_value", None):
            run._driver.abort(error)
        run._disconnect()


# Handlers of `atexit` run too late to start the thread that writes a checkpoint.
threading._register_atexit(_disconnect_at_exit)  # type: ignore[attr-defined]
