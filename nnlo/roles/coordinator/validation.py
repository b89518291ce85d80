"""The points of a run at which the master validates, closes epochs and may stop.

Validation in the background: a thread evaluates a snapshot of the weights while training goes on.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from nnlo.comm.base import Task, Transport, Waitable
from nnlo.data.loader import BatchLoader
from nnlo.logs import LOG
from nnlo.model import Loss, Metric, Replica, evaluate
from nnlo.roles.context import RankContext
from nnlo.roles.sync_points import SyncPointSchedule
from nnlo.tensors.flat import Arena, Flat, Layout
from nnlo.training.callbacks import Callbacks
from nnlo.training.checkpoint.serialize import Tree
from nnlo.training.job import Job
from nnlo.training.recorder import Recorder

Figures: TypeAlias = Callable[[nn.Module], "dict[str, float]"]


class Validator:
    """Evaluates `module`, which holds one snapshot at a time, on all batches of `feed`, None if there are none.

    It computes on the GPU of `replica`, if there is one. `training`: the training samples, to be evaluated at the ends
    of epochs; None to leave them out. `also`: adds further figures to a validation; it is called with a function that
    computes the loss and metrics of any module on the same batches. `given_up`: set to end an evaluation early whose
    result is no longer needed.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        metrics: tuple[Metric, ...],
        feed: BatchLoader | None,
        training: BatchLoader | None = None,
        replica: Replica | None = None,
    ) -> None:
        self._module, self._loss, self._metrics = module, loss, metrics
        self._feed, self._training = feed, training
        self._evaluate = replica.evaluate if replica else evaluate
        self._round, self.given_up = 0, False
        self.also: Callable[[Figures], dict[str, Any]] | None = None

    def wanted(self, epoch_end: bool) -> bool:
        """Whether there is anything to evaluate at this point."""
        return self._feed is not None or (epoch_end and self._training is not None)

    def start(self, transport: Transport, samples: int, epoch_end: bool) -> Task[dict[str, Any]]:
        """Start to evaluate the module in the background; `samples`: how many that takes, for a virtual clock."""
        return transport.offload(partial(self.evaluate, epoch_end), "validation", samples)

    def evaluate(self, epoch_end: bool = False) -> dict[str, Any]:
        """The mean loss and metrics, with the prefix val_; those on the training samples are in "training_set"."""
        found: dict[str, Any] = {}
        if self._feed is not None:
            found.update(self._validated(self._module))
            found.update(self.also(self._validated) if self.also else {})
        if epoch_end and self._training is not None:
            found["training_set"] = self._figures(self._module, self._training)
        return found

    def _validated(self, module: nn.Module) -> dict[str, float]:
        assert self._feed is not None
        return {f"val_{name}": value for name, value in self._figures(module, self._feed).items()}

    def _figures(self, module: nn.Module, feed: BatchLoader) -> dict[str, float]:
        self._round += 1  # a new epoch, so that a user's generator starts over
        wanted = takewhile(lambda _: not self.given_up, feed.in_order(self._round))
        batches = ((batch.x, batch.y) for batch in wanted)
        return self._evaluate(module, batches, self._loss, self._metrics)


class Snapshot:
    """The master's own copy of the model, in memory that no transport touches."""

    def __init__(self, module: nn.Module, layout: Layout) -> None:
        def memory(count: int) -> Tensor:
            return torch.zeros(count, dtype=layout.dtype)

        buffers = sum(slot.size for slot in layout.buffers)
        self.module, self._counters = module, sum(slot.size for slot in layout.counters)
        self._flat = Flat(module, layout, memory(layout.numel), memory(buffers))

    def put(self, arena: Arena) -> None:
        """Copy the module's weights and buffers into an arena."""
        arena.vector.copy_(self._flat.vector)
        arena.buffers.copy_(self._flat.buffers)
        self._flat.gather(arena.counters)

    def take(self, arena: Arena) -> None:
        """Copy weights and buffers from an arena into the module."""
        self._flat.load(arena.vector, arena.buffers, arena.counters)

    def state_dict(self) -> dict[str, Tensor]:
        counters = torch.zeros(self._counters, dtype=torch.int64)
        self._flat.gather(counters)
        return {"vector": self._flat.vector, "buffers": self._flat.buffers, "counters": counters}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        self._flat.load(**state)


Entry = dict[str, Any]

#: The entries of a validation that say when it was.
POINT = ("samples", "epoch", "seconds")
#: While waiting for a validation: seconds between checks whether the job has been told to leave.
LOOK = 1.0


class StopRequest(Protocol):
    """The object on which callbacks request a stop: at the next validation point, or at once."""

    stop_training: bool
    stop_at_once: bool


class WeightsSource(Protocol):
    """The holder of the weights to validate."""

    @property
    def arena(self) -> Arena: ...


class StepInfo(Protocol):
    """The source of the last step's learning rate and of the algorithm's figures for an epoch that has just ended."""

    @property
    def rate(self) -> float: ...
    def report(self) -> dict[str, Any]: ...


@dataclass
class PendingValidation:
    """A validation in progress: the history entry of the epoch that it ends (None within one), and when it was due."""

    task: Task[dict[str, Any]]
    entry: Entry | None
    samples: int
    seconds: float


class ValidationScheduler:
    """The master's clock counts samples: each time it passes a multiple of N, an epoch of N samples ends.

    Only one validation runs at a time, and no end of an epoch is skipped: each point waits for the validation of the
    previous one. If that makes a callback stop training, it takes effect at this point, however far training has gone.
    """

    def __init__(
        self, transport: Transport, job: Job, setup: RankContext, centre: WeightsSource, recorder: Recorder,
        callbacks: Callbacks, owner: StopRequest, history: dict[str, Any], learning: StepInfo,
    ) -> None:  # fmt: skip
        self._transport, self._job, self._centre = transport, job, centre
        self._recorder, self._callbacks, self._owner, self._history = recorder, callbacks, owner, history
        self.samples, self._learning = setup.intake.samples, learning
        self.marks = SyncPointSchedule(self.samples, job.epochs, job.validate_every, job.rounds is not None)
        self.snapshot = Snapshot(setup.module, setup.layout)
        dtype = setup.layout.dtype
        feed = setup.validation.feed(dtype) if setup.validation else None
        training = setup.intake.measured.feed(dtype) if job.model_accuracy else None
        self._validates = feed is not None
        self.validator = Validator(setup.module, job.loss, job.metrics, feed, training, setup.replica)
        self._val_samples = (setup.validation.samples or 0) if setup.validation else 0
        self._under_way: PendingValidation | None = None
        self._latest = latest(setup.restored.history["validations"] if setup.restored else [])
        self._warned = False
        self._begun = setup.restored.epochs if setup.restored else 0  # the last epoch that callbacks were told of
        self.settled: Callable[[], None] = lambda: None
        self.leaves: Callable[[], bool] = lambda: False

    @property
    def validating(self) -> bool:
        """Whether a validation is under way; `settled` is called when one has ended."""
        return self._under_way is not None

    def due(self, clock: int, batches: int, finished: bool) -> bool:
        return self.marks.due(clock, batches, finished)

    async def pass_all(self, clock: int, batches: int, finished: bool) -> bool:
        """Pass a point that is due; before the final one, close all epochs whose ends a single step has passed.

        Returns whether training is to stop here. If the job is told to leave while the previous validation is running,
        the point stays due, unless it is the final one.
        """
        if not finished and await self._told_to_leave():
            return False
        while finished and self.marks.gone_over(clock):
            await self.reach(clock, batches, False)
        return await self.reach(clock, batches, finished)

    async def _told_to_leave(self) -> bool:
        """Wait for the validation under way; returns whether the job is told to leave before that has ended."""
        if self._under_way is None:
            return False
        task, began = self._under_way.task, self._transport.trace.now()
        while not (task.ready or self.leaves()):
            await self._transport.wait([task], self._transport.clock() + LOOK)
        self._transport.trace.add("validation wait", began)
        self.collect()
        return self.validating

    async def reach(self, clock: int, batches: int, finished: bool) -> bool:
        """Pass a point; returns whether training is to stop here."""
        await self.settle()
        entry = None
        if self.marks.take(clock, batches, finished):
            entry = self._recorder.close_epoch(self.marks.epochs_closed, clock, self._learning.rate)
            entry.update(self._learning.report())
        self.snapshot.take(self._centre.arena)
        self._begin(entry, clock)
        return self._owner.stop_training

    def leave_off(self, clock: int) -> None:
        """Close the epoch within which training was stopped, if it has begun; its last validation is taken for it.

        Called at the very end: a checkpoint keeps the epoch open, for a run that goes on from there.
        """
        if self._recorder.begun:
            entry = self._recorder.close_epoch(self.marks.epochs_closed + 1, clock, self._learning.rate)
            validated, found = self._latest
            within = validated > max((one["samples"] for one in self._history["epochs"]), default=0)
            self._complete({**entry, **self._learning.report(), **(found if within else {})})

    def _begin(self, entry: Entry | None, clock: int) -> None:
        at_end = entry is not None
        validated, found = self._latest
        if entry is not None and clock == validated and not self._job.model_accuracy:
            entry.update(found)  # the end of a user's generator is known only after its last batch
            self._complete(entry)
            return
        if not self.validator.wanted(at_end):
            self._complete(entry)
            return
        if self._validates:
            self._callbacks.on_test_begin({})
        seconds = entry["seconds"] if entry else self._recorder.seconds()
        cost = self._val_samples + (self.samples if at_end and self._job.model_accuracy else 0)
        self._under_way = PendingValidation(self.validator.start(self._transport, cost, at_end), entry, clock, seconds)

    def put_off(self) -> Tree | None:
        """Give up the validation under way; returns what it takes to start it over later, None if it goes on."""
        if self._under_way is None or self._under_way.task.ready or not self.can_put_off:
            return None
        given_up, self._under_way, self.validator.given_up = self._under_way, None, True
        return {"entry": given_up.entry, "samples": given_up.samples, "weights": self.snapshot.state_dict()}

    def take_up(self, put_off: Tree | None) -> None:
        """Start over a validation that was put off, if there is one."""
        if put_off is not None:
            self.snapshot.load_state_dict(put_off["weights"])
            self._begin(put_off["entry"], put_off["samples"])

    @property
    def can_put_off(self) -> bool:
        """Whether a validation reads nothing but the snapshot, so that it can be started over."""
        return self.validator.also is None

    def sources(self) -> list[Waitable]:
        return [self._under_way.task] if self._under_way else []

    async def settle(self) -> None:
        """Wait for the validation under way, if there is one."""
        if self._under_way:
            began = self._transport.trace.now()
            await self._transport.wait([self._under_way.task])
            self._transport.trace.add("validation wait", began)
            self.collect()

    def collect(self) -> None:
        """Process the result of the validation under way, if it has ended."""
        if self._under_way is None or not self._under_way.task.ready:
            return
        ended, self._under_way = self._under_way, None
        found = ended.task.result()
        if ended.entry is not None:
            ended.entry.update(found)
        if self._validates:
            self._validated({name: value for name, value in found.items() if name != "training_set"}, ended)
        self._complete(ended.entry)
        self.settled()

    def _validated(self, found: Entry, ended: PendingValidation) -> None:
        clock = ended.samples
        point = {"samples": clock, "epoch": clock / self.samples, "seconds": ended.seconds}
        self._history["validations"].append(validation := {**point, **found})
        self._latest = clock, found
        if not (self._warned or math.isfinite(validation["val_loss"])):
            self._warned = True
            LOG.warning("val_loss is %g: if loss is not, look at the data with --check-data", validation["val_loss"])
        self._callbacks.on_test_end(validation)

    def _complete(self, entry: Entry | None) -> None:
        """Add an epoch's finished entry, if any, to the history, and tell the callbacks."""
        if entry is None:
            return
        self._history["epochs"].append(entry)
        if entry["epoch"] - 1 != self._begun:  # training went on to its end, though it had been asked to stop
            self._callbacks.on_epoch_begin(entry["epoch"] - 1, {})
        self._callbacks.on_epoch_end(entry["epoch"] - 1, entry)
        if entry["epoch"] < self.marks.epochs and not self._owner.stop_training:
            self._begun = entry["epoch"]
            self._callbacks.on_epoch_begin(self._begun, {})


def latest(validations: Sequence[Entry]) -> tuple[int, Entry]:
    """The clock of the last validation, and its figures; -1 if there is none."""
    if not validations:
        return -1, {}
    found = dict(validations[-1])
    return found["samples"], {name: value for name, value in found.items() if name not in POINT}
