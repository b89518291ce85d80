"""Joins the values of the workers' scripts: logs, means, gathered rows, and the statistics of `SyncBatchNorm`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.comm.agreement import try_call
from nnlo.compatibility import MEETING_IN_STEP, UNEVEN_MEETING, refuse
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.logs import announce
from nnlo.loop.course import Clock, Course
from nnlo.loop.distributed.models import load_on_device
from nnlo.loop.driver import RoleDriver
from nnlo.loop.gathering import GatheredRows, join_rows
from nnlo.loop.group import Answer
from nnlo.loop.handover import Stage, Stepping
from nnlo.loop.loaders import Fetcher
from nnlo.loop.logs import VALIDATION_PREFIX, merge_logs
from nnlo.loop.meetings import FOLLOW, START, Meetings
from nnlo.loop.state import LoopState
from nnlo.loop.steps import Steps
from nnlo.reporting.loggers.progress import metric_parts
from nnlo.roles.peers.sync_norm import normalize
from nnlo.storage.checkpoint.serialize import Tree, save_to_bytes
from nnlo.training.recorder import NON_METRIC_KEYS

#: After so many steps in a row with a sync point, the script is told what that costs.
_MOST_MEETINGS_IN_A_ROW = 10
#: A longer tensor is averaged by an all-reduce, whose bytes do not grow with the workers.
_MOST_GATHERED_NUMBERS = 4096
_MEAN = "calls run.mean()"


@dataclass(eq=False)
class Joins:
    """The methods of `Run` that involve all workers' values."""

    driver: RoleDriver
    state: LoopState
    meetings: Meetings
    course: Course
    fetcher: Fetcher
    steps: Steps
    options: dict[str, Any]
    verbose: bool

    def __post_init__(self) -> None:
        self._handover = self.driver.handover
        self._is_averaged = self._handover.stepping is Stepping.AVERAGED
        self._meetings_in_a_row = 0
        self._step_of_meeting = 0
        self._turns_at_validation: int | None = None
        self._published: dict[str, float] = {}
        self._has_late_logs = False

    def exchange(self, call: str, value: Tree = None) -> list[Answer]:
        """The answers of all workers to a call."""
        self.course.settle()
        one = self.fetcher.find_reading()
        if self.driver.place.workers > 1:
            self._check_meeting(call)
            if one is not None and not one.is_trained:
                self.fetcher.keep_in_step(one)
        return self.meetings.exchange(call, value, one)

    def _check_meeting(self, call: str) -> None:
        """Outside `allreduce`, a call brings about a sync point. Raises OptionsError where that cannot work."""
        if self._is_averaged or self._handover.stage is not Stage.TRAINING:
            return
        lead = self.state.passes.lead
        are_unequal = any(one.is_active and not one.deal.has_equal_counts for one in self.state.passes.trained)
        if lead and are_unequal and self.course.clock is not Clock.STEPS:
            refuse(UNEVEN_MEETING, call=call, mode=self.options["mode"])
        if self._handover.turn is not None and not self._handover.turn.steps and self.fetcher.find_reading() is lead:
            refuse(MEETING_IN_STEP, call=call, mode=self.options["mode"])
        self._meetings_in_a_row = self._meetings_in_a_row + 1 if self.state.step == self._step_of_meeting + 1 else 0
        self._step_of_meeting = self.state.step
        if self._meetings_in_a_row == _MOST_MEETINGS_IN_A_ROW:
            self.meetings.warn(
                f"a worker {call} in every step, so the workers of --mode {self.options['mode']} wait for each other "
                "and exchange each time: call run.log() instead"
            )

    def _join(self, call: str, value: Tree) -> list[Answer]:
        answers = self.exchange(call, value)
        joined = self.fetcher.find_reading() or self.meetings.unjoined
        if joined and not joined.source.trains and joined.deal.place.workers > self.driver.place.workers:
            self.meetings.warn(f"an evaluation in step {self.state.step} lacks samples that a lost worker had")
        self.note_join()
        return answers

    def note_join(self) -> None:
        """The workers have joined the results of the pass that they are reading, or have read last."""
        self.meetings.unjoined = None
        if one := self.fetcher.find_reading():
            one.note_join()

    def tell_servers(self, call: str, value: Tree = None) -> Tree:
        """Before the training, pass a call from the first worker's script to the servers'; returns its value there."""
        driver = self.driver
        if self._handover.stage is not Stage.SETUP:
            return value
        if driver.group is not None:
            driver.ask(partial(driver.servers.tell, call, value))
            return value
        if driver.ask(partial(driver.servers.foresee, call, START)) == START:
            driver.serve()
        return driver.servers.take(call)

    def broadcast(self, value: Any, call: str) -> Any:
        """See `Run.broadcast`."""
        is_first = self.driver.group is not None and self.driver.place.worker == 0
        own = torch.frombuffer(bytearray(save_to_bytes(value)), dtype=torch.uint8) if is_first else None
        data = self.tell_servers(call, self.exchange(call, own)[0].value)
        if is_first or data is None:
            return value
        return load_on_device(data.numpy().tobytes(), self.driver.device)

    def run_together(self, call: str, work: Callable[[], None]) -> None:
        """Do `work` once all workers make this call. If it fails on one worker, all raise its error."""
        objects = self.state.objects
        self.exchange(call)
        objects.is_internal = True
        _, error = try_call(work)
        objects.is_internal = False
        if error is not None and not isinstance(error, NnloError):
            raise error
        faults = [answer.value for answer in self.exchange(call, error and str(error)) if answer.value]
        if faults:
            raise error or DataError(faults[0])

    def mean(self, value: float | Tensor, weight: float | Tensor) -> float | Tensor:
        """See `Run.mean`."""
        own = torch.as_tensor(value, dtype=None if isinstance(value, Tensor) else torch.float64).detach()
        is_long = own.numel() > _MOST_GATHERED_NUMBERS and self.driver.place.workers > 2
        mean = self._mean_by_sum(own, float(weight)) if is_long else None
        if mean is None:
            mean = self._mean_by_gather(own, float(weight))
        if not isinstance(value, Tensor):
            return mean.numpy() if mean.numel() > 1 else mean.item()  # type: ignore[return-value]
        return mean.to(value.device, value.dtype if value.is_floating_point() else torch.get_default_dtype())

    def _mean_by_gather(self, own: Tensor, weight: float) -> Tensor:
        answers = self._join(_MEAN, [own, weight])
        total = torch.zeros(own.shape, dtype=torch.float64)
        total_weight = 0.0
        for answer in answers:
            part, part_weight = answer.value
            if answer.counts and part_weight:
                total += part.cpu().double() * part_weight
                total_weight += part_weight
        return total / total_weight

    def _mean_by_sum(self, own: Tensor, weight: float) -> Tensor | None:
        """The mean by an all-reduce; None on all workers if one is lost, which only an all-gather bears."""
        call = f"{_MEAN} with the shape {tuple(own.shape)}"
        answers = self._join(call, weight)
        group = self.driver.group
        if group is None or len(answers) != group.transport.size:
            return None
        weights = [answer.value if answer.counts else 0.0 for answer in answers]
        total = torch.zeros(own.shape, dtype=torch.float64)
        if weights[group.transport.rank]:
            total.copy_(own.cpu()).mul_(weight)
        has_sum = self.driver.ask(partial(group.add_up, total.view(-1)))
        is_complete = [answer.value for answer in self.exchange(call, has_sum)] == [True] * len(answers)
        return total.div_(sum(weights)) if is_complete else None

    def gather(self, tensor: object) -> Tensor:
        """See `Run.gather`."""
        if not isinstance(tensor, Tensor):
            raise OptionsError(
                f"run.gather() takes tensors, not a {type(tensor).__name__}: give torch.as_tensor() of it"
            )
        tensor = tensor if tensor.dim() else tensor[None]
        answers = self._join("calls run.gather()", tensor.detach())
        if len(answers) == 1:
            return tensor
        assert self.driver.group is not None
        index = [answer.peer for answer in answers].index(self.driver.group.transport.id)
        parts = [answer.value for answer in answers]
        counts = [answer.counts for answer in answers]
        one = self.fetcher.find_reading()
        needs_gradient = tensor.requires_grad and torch.is_grad_enabled()
        if one is not None and not (one.is_trained or (needs_gradient and one.source.trains and one.fetched == 1)):
            parts = [part if is_counted else part[:0] for part, is_counted in zip(parts, counts, strict=True)]
        if not needs_gradient:
            return join_rows(parts, index, counts).to(tensor.device)
        self.steps.has_gathered = True
        gathered: Tensor = GatheredRows.apply(tensor, parts, index, counts, self._add_up)  # type: ignore[no-untyped-call]
        return gathered

    def _add_up(self, vector: Tensor) -> None:
        worker = self.driver.allreduce
        if worker is None:
            refuse(MEETING_IN_STEP, call="differentiates the result of run.gather()", mode=self.options["mode"])
        self.driver.ask(partial(worker.mean.sum, vector))

    def normalize(self, layer: nn.SyncBatchNorm, x: Tensor) -> Tensor:
        """The forward pass of a prepared `SyncBatchNorm`, which is synchronised where the script may be training."""
        one = self.fetcher.find_reading() or self.fetcher.find_training()
        may_have_batch = one is not None or self.fetcher.first is None
        may_train = (one is not None and one.source.trains) or (may_have_batch and torch.is_grad_enabled())
        if not (layer.training and self._is_averaged and may_train):
            return type(layer).forward(layer, x)

        def add_up(values: Tensor) -> Tensor:
            return torch.stack([answer.value for answer in self.exchange("runs a SyncBatchNorm", values)]).sum(0)

        self.steps.has_gathered = True
        return normalize(layer, x, one is None or one.current.samples > 0, add_up, add_up)

    def use_centre(self) -> AbstractContextManager[object]:
        """See `Run.centre`."""
        self.course.settle()
        if self._handover.stepping in (Stepping.AVERAGED, Stepping.SENT):
            return nullcontext()
        if self._handover.stage is Stage.TRAINING and self.driver.engine.has_trained:
            if self.driver.place.workers > 1:
                self._check_meeting("calls run.centre()")
            is_within_pass = self.course.clock is not Clock.STEPS and self.fetcher.find_training() is not None
            self.meetings.meet("calls run.centre()" if is_within_pass else FOLLOW)
        if self._handover.stage in (Stage.SETUP, Stage.DONE):
            return nullcontext()
        assert self.driver.roles.follower is not None
        return self.driver.roles.follower.use_centre()

    # Logs.

    def log(self, name: str, value: float | Tensor) -> None:
        """See `Run.log`."""
        state = self.state
        if name in NON_METRIC_KEYS and name != "lr":
            raise OptionsError(f"run.log(): '{name}' has another meaning in the history: rename it")
        if isinstance(value, Tensor) and value.numel() != 1:
            raise OptionsError(f"run.log(): {name} has the shape {tuple(value.shape)}: give one number")
        is_late = self._handover.stage is Stage.DONE
        if is_late and not self.course.is_finished and self.steps.has_dropped_step:
            return
        number: float | Tensor = value.detach() if isinstance(value, Tensor) else value
        number = number.float().reshape(()) if isinstance(number, Tensor) and not number.is_cpu else float(number)
        is_validation = is_late or name.startswith(VALIDATION_PREFIX)
        one = self.fetcher.find_reading()
        if one is None or one.is_trained:
            one = None if is_validation else self.fetcher.find_training()
        weight = 1 if is_validation else state.passes.kept_batch_size or 1
        if one is not None:
            one.note_join()
            weight = one.current.samples
        elif is_validation and self.meetings.unjoined is not None:
            weight = self.meetings.unjoined.samples
        self._check_validations(name)
        state.logs.add(name, number, weight)
        is_of_step = one.source.trains if one else self._handover.stage is Stage.TRAINING
        if "log_every" in self.options and is_of_step and not is_validation:
            state.recent_logs.add(name, number, weight)
        if is_late:
            self._has_late_logs = True
            self._record(merge_logs([state.logs.read()]))

    def _check_validations(self, name: str) -> None:
        if self.course.clock is Clock.PASSES and name.startswith(VALIDATION_PREFIX):
            if name in self.state.logs and self._turns_at_validation not in (0, self.course.turns):
                self.meetings.warn(
                    f"run.log(): the history has one {name} for each epoch, the mean of all its validations: to record "
                    "each, write `for step in run.steps(n)` instead of range(n)"
                )
            self._turns_at_validation = self.course.turns

    def _record(self, values: dict[str, float]) -> None:
        history = self.driver.history
        if history and history["epochs"]:
            history["epochs"][-1].update(values)

    def publish_late_logs(self) -> None:
        """Join what the scripts have logged after the training, and add it to the history, on screen and on disk."""
        driver = self.driver
        if self._has_late_logs and (driver.is_open or driver.place.workers == 1):
            self._has_late_logs = False
            self.meetings.meet(FOLLOW)
        values = self.meetings.late_logs
        self._record(values)
        if repr(values) == repr(self._published) or driver.place.worker:
            return
        self._published = values
        announce("  ".join(metric_parts(values)), self.verbose)
        if self.options.get("track"):
            self.meetings.warn(
                f"the tracker's record has ended with the training, and lacks {', '.join(values)}: log within the "
                "last epoch, or to a run that your script has opened"
            )
        if driver.history and driver.files and driver.files.history.exists():
            driver.files.write_history(driver.history)
            if driver.files.report.exists():
                driver.files.write_report(driver.history)
