"""Runs the collective calls of the workers' scripts, and detects calls that do not match.

In `allreduce`, workers can meet at any time. In other modes they meet at sync points: a worker idles until all do, and
then they compare their calls. Those that want to train go first, while the others idle on. So no worker waits for a
call that never comes, and mismatched calls raise an error that names them.
"""

from __future__ import annotations

import sys
import zlib
from dataclasses import dataclass, field, replace
from functools import partial

from nnlo.comm.base import Waitable
from nnlo.errors import OptionsError, TrainingError
from nnlo.loop.data.iterators import LoaderIterator
from nnlo.loop.diagnostics.batches import BatchWarnings
from nnlo.loop.driver import RoleDriver
from nnlo.loop.group import EVALUATE, FORWARD, Answer
from nnlo.loop.handover import MicroStep, Report, Stage
from nnlo.loop.logs import merge_logs
from nnlo.loop.roles.step_rendezvous import LOADER, RECORD, Call
from nnlo.loop.state import Gradients, LoopState
from nnlo.storage.serialize import Tree

PREPARE = "calls run.prepare()"
START = "begins the training"
#: These two calls leave a sync point.
TRAIN = "goes on with the training"
PAUSE = "pauses for a checkpoint"
#: These two calls return as soon as all workers make any call.
FOLLOW = "waits for the others"
END_PASS = "ends a pass over its training data"
#: These three calls end an epoch, and match each other.
END_EPOCH = "ends its epoch"
END_PHASE = "is done with its epochs or steps"
FINISH = "ends its training"
EXIT = "has come to the end of its script"
_ENDINGS = {END_EPOCH, END_PHASE, FINISH}
STATE_DICT = "calls state_dict() of a sharded model"
_BEFORE_TORCH = {FORWARD: Call.FORWARD, STATE_DICT: Call.STATE_DICT}
_ADVICE = {
    FORWARD: "; to evaluate on some workers only, use torch.no_grad()",
    STATE_DICT: "; state_dict() has only a worker's shards, and run.save(model, path) writes the whole weights",
}


@dataclass(eq=False)
class Rendezvous:
    """Runs the scripts' collective calls, and checks that all workers make the same call."""

    driver: RoleDriver
    state: LoopState
    warnings: BatchWarnings
    is_lockstep: bool  # whether all workers make the same calls, as in `allreduce`
    step: int | None = None  # within `Run.steps`, the current step; else None
    #: The means of what all workers have logged after the training, as of the last call.
    late_logs: dict[str, float] = field(default_factory=dict)
    exit_code: int = 0  # the code with which the script is exiting, if any
    may_exit_alone: bool = False  # whether other scripts may be going on, although this one is exiting

    @property
    def has_drawn_part(self) -> bool:
        """Whether the script is still training on a batch from `Run.split`, perhaps with several optimizers."""
        drawn = self.state.iterators.drawn
        return bool(drawn.waiting or (drawn.fetched and self.driver.handover.micro_step is not None))

    def reduce_gradients(self) -> None:
        """All-reduce the gradients accumulated within `no_sync`, since a step may follow the last batch of a pass."""
        worker = self.driver.allreduce
        if worker and self.state.gradients is Gradients.LOCAL and not self.state.objects.distributed.roots:
            self.state.gradients = Gradients.REDUCED
            self.driver.ask(partial(worker.mean.average, 1.0))

    def end_micro_step(self) -> None:
        """Hand the finished batch's record, if any, to the worker role. If a worker was lost, the rest regroup here."""
        handover = self.driver.handover
        worker = self.driver.allreduce
        if worker:
            worker.rendezvous.exit_code = self.exit_code
        if worker and worker.rendezvous.lost:
            handover.micro_step = handover.micro_step or MicroStep(0)
        elif worker and worker.rendezvous.is_cut_short:
            handover.micro_step = None
        if handover.micro_step is not None:
            self.driver.resume()

    def rest(self, is_expected: bool = False) -> None:
        """Block until all workers have stopped training and reached a sync point; return at once if they have.

        `is_expected` says that the others will come anyway, so that the first worker need not notify them.
        """
        self.end_micro_step()
        group = self.driver.group
        is_unnoticed = self.driver.handover.stage is Stage.TRAINING and not (is_expected or self.driver.allreduce)
        if group and self.step is not None and is_unnoticed:
            group.announce_wait(self.step)
        while self.driver.handover.stage is Stage.TRAINING:
            self.driver.resume()

    def leave(self, report: Report) -> None:
        """Send `report` to rank 0, and resume the worker from the sync point at which all workers were paused."""
        if self.state.objects.distributed.holds_gradients and not report.stops:
            report = replace(report, is_resumable=False)
        self.driver.handover.report = report
        self.driver.resume()

    def meet(
        self, call: str, value: Tree = None, is_resumable: bool = False, iterator: LoaderIterator | None = None
    ) -> list[Answer]:
        """Wait until all workers have paused their training, then all-gather their calls and values.

        The arguments are as in `Answer`, and `iterator` is that of the script's current batch.

        Returns:
            The answers of all workers. The list is empty if the call concerns a training that has ended meanwhile, or
            if the end of the epoch is postponed.

        Raises:
            TrainingError: If the calls of the workers do not fit together.
        """
        if call in (START, TRAIN, *_ENDINGS) and not self.is_lockstep:
            iterator = None  # nobody has to follow with a padding batch
        while True:
            self.rest(is_expected=call == PAUSE)
            if self.driver.handover.stage is Stage.DONE and call in (TRAIN, PAUSE, END_PASS, *_ENDINGS):
                return []
            answers = self._exchange(self._describe(call, value, is_resumable, iterator))
            calls = {answer.call for answer in answers}
            # A worker whose call is not served in this round makes it again in the next round.
            if first := self._let_go_first(calls, answers):
                if call in first:
                    return answers
            elif self._is_end_of_epoch_postponed(calls, answers):
                if call == END_EPOCH:
                    return []
            elif exit_code := _find_early_exit(calls, answers):
                if not self.exit_code and call not in (EXIT, *_ENDINGS):  # which the exiting worker will never make
                    sys.exit(exit_code)
            else:
                _check_calls([] if calls <= _ENDINGS else answers)
                if call in calls:
                    return answers

    def _let_go_first(self, calls: set[str], answers: list[Answer]) -> set[str]:
        """Return the `calls` that return while the other workers wait on; empty if no call has such precedence.

        If these calls go on with the training, all workers leave the sync point here.
        """
        if FOLLOW in calls:
            return {FOLLOW}
        if leaving := calls & {TRAIN, PAUSE}:
            if self.is_lockstep:
                _check_calls([answer for answer in answers if answer.call not in (END_PASS, *_ENDINGS)])
            self.leave(Report(all(answer.is_resumable for answer in answers)))
            return leaving
        return calls & {END_PASS}

    def _is_end_of_epoch_postponed(self, calls: set[str], answers: list[Answer]) -> bool:
        """Whether the first worker wants to end an epoch of `Run.steps`, while others are in a later collective."""
        may_drift = self.step is not None and not self.is_lockstep
        return may_drift and answers[0].call == END_EPOCH and not calls <= _ENDINGS

    def exchange(self, call: str, value: Tree = None, iterator: LoaderIterator | None = None) -> list[Answer]:
        """All-gather `value` from all workers. Outside `allreduce`, this waits until all have paused their training.

        Returns:
            The answers of all workers. Only this worker's answer if the step is aborted, and possibly also for a call
            that merely announces a collective of DDP or FSDP.
        """
        own = self._describe(call, value, False, iterator)
        if self.driver.worker.world_size == 1 or self.driver.group is None:
            return [own]
        worker = self.driver.allreduce
        if worker is None:
            return self.meet(call, value, iterator=iterator)
        worker.rendezvous.loader = own.loader
        if kind := _BEFORE_TORCH.get(call):
            rows = self.driver.ask(partial(worker.rendezvous.call, kind, record=[own.has_read]))
            if rows is not None:
                self.warnings.compare_reading(bool(rows[:, RECORD].all()))
                return [own]
        elif answers := self.driver.ask(partial(worker.rendezvous.exchange, own)):
            self._compare_reading(answers)
            _check_calls(answers)
            return list(answers)
        micro_step = self.driver.handover.micro_step
        is_within_micro_step = micro_step is not None and not (micro_step.steps and worker.rendezvous.lost)
        has_drawn_part = worker.rendezvous.lost is not None and bool(self.state.iterators.drawn.waiting)
        if is_within_micro_step or has_drawn_part or (iterator is not None and iterator.source.trains):
            return [own]
        if worker.rendezvous.is_cut_short:
            return self.meet(call, value, iterator=iterator)
        self.end_micro_step()
        return self.exchange(call, value, iterator)

    def wait(self, source: Waitable) -> None:
        """Wait for a collective on the devices that all workers have started after an `exchange`."""
        if worker := self.driver.allreduce:
            self.driver.ask(partial(worker.rendezvous.wait_on_device, [source]))
        elif group := self.driver.group:
            self.driver.ask(partial(group.transport.wait, [source]))

    def announce_evaluation(self, number: int) -> None:
        """Wait until all workers will run a `no_grad` forward pass of the DDP or FSDP module `number` (from 1).

        Workers that are waiting in another call run it on the inputs of a worker that evaluates.
        """
        if worker := self.driver.allreduce:
            self.driver.ask(partial(worker.rendezvous.call, Call.EVALUATE, record=[number]))
        elif group := self.driver.group:
            self.driver.ask(partial(group.exchange, self._describe(EVALUATE, number, False, None)))

    def is_followed(self, iterator: LoaderIterator) -> bool:
        """Return whether other workers make a collective call for a batch of a loader that this worker has used up."""
        if worker := self.driver.allreduce:
            rows = self.driver.ask(partial(worker.rendezvous.call, Call.FOLLOW))
            return rows is not None and name_loader(iterator) in rows[:, LOADER]
        if self.driver.group is None or not self.driver.is_open:
            return False
        return any(answer.loader == name_loader(iterator) for answer in self.meet(FOLLOW))

    def _describe(self, call: str, value: Tree, is_resumable: bool, iterator: LoaderIterator | None) -> Answer:
        group = self.driver.group
        is_padding = self.has_drawn_part and not self.state.iterators.drawn.find_current(0).samples
        samples = iterator.current.samples if iterator else int(not is_padding)
        logs = self.state.logs.read() if self.driver.handover.stage is Stage.DONE else {}
        peer = group.transport.id if group else 0
        has_read = self.warnings.has_read
        return Answer(peer, call, value, name_loader(iterator), samples, is_resumable, has_read, logs, self.exit_code)

    def _exchange(self, own: Answer) -> list[Answer]:
        group = self.driver.group
        answers = [own]
        if group is not None and len(group.peers) > 1:
            if not self.driver.is_open:
                self.driver.repeat_swallowed_error()
                raise OptionsError(f"a worker {own.call} after the job has ended: call it before the next nnlo.init()")
            answers = self.driver.ask(partial(group.exchange, own))
            self._compare_reading(answers)
        if own.call != FORWARD:  # which may have only this worker's answer
            self.late_logs = merge_logs(answer.logs for answer in answers)
        if self.exit_code and own.call in (START, FINISH):
            self.may_exit_alone = not all(answer.exit_code for answer in answers)
        return answers

    def _compare_reading(self, answers: list[Answer]) -> None:
        if not any(answer.call in (FOLLOW, END_PASS, PAUSE) for answer in answers):
            self.warnings.compare_reading(all(answer.has_read for answer in answers))


def name_loader(iterator: LoaderIterator | None) -> int:
    """Return an id for the iterator's loader that is the same on all workers; 0 for None."""
    return 0 if iterator is None else 1 + zlib.crc32(iterator.source.key.encode())


def _find_early_exit(calls: set[str], answers: list[Answer]) -> int:
    """Return the code with which a script is exiting while the workers' `calls` do not fit together; else 0."""
    if len(calls) == 1 or calls <= {EXIT, *_ENDINGS}:
        return 0
    return next((answer.exit_code for answer in answers if answer.exit_code), 0)


def _check_calls(answers: list[Answer]) -> None:
    for other, answer in enumerate(answers):
        if answer.call != answers[0].call:
            raise TrainingError(
                f"worker 0 {answers[0].call} where worker {other} {answer.call}: make such calls on all workers, and "
                "equally often, not only if run.is_main, nor under a condition on values that differ between the "
                "ranks, such as their own losses or random numbers"
                + _ADVICE.get(answers[0].call, _ADVICE.get(answer.call, ""))
            )
