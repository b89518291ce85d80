"""The calls that all workers' scripts make together.

In `allreduce`, workers can meet at any time. In other modes they meet at sync points: a worker idles until all do, and
then they compare their calls. Those that want to train go first, while the others idle on. So no worker waits for a
call that never comes, and calls that do not fit together are named.
"""

from __future__ import annotations

import zlib
from functools import partial

from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.loop.data.passes import Pass
from nnlo.loop.driver import RoleDriver
from nnlo.loop.group import EVALUATE, Answer
from nnlo.loop.handover import Report, Stage, Stepping, Turn
from nnlo.loop.logs import merge_logs
from nnlo.loop.roles.collectives import LOADER, Call
from nnlo.loop.state import LoopState
from nnlo.storage.checkpoint.serialize import Tree

PREPARE = "calls run.prepare()"
START = "begins the training"
#: These two leave a sync point.
TRAIN = "goes on with the training"
PAUSE = "pauses for a checkpoint"
#: These two are done once all workers make any call.
FOLLOW = "waits for the others"
END_PASS = "ends a pass over its training data"
#: These three end an epoch together.
END_EPOCH = "ends its epoch"
END_PHASE = "is done with its epochs or steps"
FINISH = "ends its training"
EXIT = "has come to the end of its script"
_ENDINGS = {END_EPOCH, END_PHASE, FINISH}
FORWARD = "runs a model that torch distributes"
STATE_DICT = "calls state_dict() of a sharded model"
_ADVICE = {
    FORWARD: "; to evaluate on some workers only, use torch.no_grad()",
    STATE_DICT: "; that has only a worker's shards, and run.save(model, path) writes the whole weights",
}


class Meetings:
    """Brings the workers' scripts together, and warns of results that they never join.

    Attributes:
        unjoined: The last pass that was read to its end, as long as its results have not been joined.
        has_read: Whether a pass was read to its end since the last call.
        step: Within `Run.steps`, the step that the script is in; else None.
        late_logs: The means of what all workers have logged after the training, as of the last call.
    """

    def __init__(self, driver: RoleDriver, state: LoopState) -> None:
        self._driver = driver
        self._handover = driver.handover
        self._state = state
        self._warnings: set[str] = set()
        self.unjoined: Pass | None = None
        self.has_read = False
        self.step: int | None = None
        self.late_logs: dict[str, float] = {}

    def warn(self, text: str, everywhere: bool = False) -> None:
        """Warn once: on the first worker or, of what that may not see, `everywhere`."""
        if text not in self._warnings and self._driver.group and (everywhere or self._driver.place.worker == 0):
            self._warnings.add(text)
            LOG.warning(text)

    def warn_of_unjoined(self) -> None:
        if self.unjoined is not None:
            self.unjoined = None
            self.warn(
                "the loop has gone through a prepared loader, of which each worker gets only its share, and has not "
                "joined the results: write run.mean(total / count, count) after the pass, or "
                "metric.update(run.gather(output), run.gather(y)) within it, or use a loader that is not prepared"
            )

    def end_turn(self) -> None:
        """Give the worker the turn under way, if there is one. After the loss of a worker, the others regroup."""
        handover = self._handover
        worker = self._driver.allreduce
        if worker and worker.collectives.lost:
            handover.turn = handover.turn or Turn(0)
        elif worker and worker.collectives.is_cut_short:
            handover.turn = None
        if handover.turn is not None:
            self._driver.resume()

    def rest(self, is_expected: bool = False) -> None:
        """Idle until the next sync point, unless this is one. `is_expected` if all workers are known to come."""
        self.end_turn()
        group = self._driver.group
        is_unnoticed = self._handover.stage is Stage.TRAINING and not (is_expected or self._driver.allreduce)
        if group and self.step is not None and is_unnoticed:
            group.announce_wait(self.step)
        while self._handover.stage is Stage.TRAINING:
            self._driver.resume()

    def leave(self, report: Report) -> None:
        """Leave a sync point."""
        report.is_resumable &= report.stops or not self._state.objects.distributed.holds_gradients
        self._handover.report = report
        self._driver.resume()

    def meet(self, call: str, value: Tree = None, is_resumable: bool = False, one: Pass | None = None) -> list[Answer]:
        """Make a call at a sync point, or outside the training.

        Args:
            call: What the script does, in words.
            value: What the call needs.
            is_resumable: Whether the script could go on from a checkpoint that is saved now.
            one: The pass whose batch the script has.

        Returns:
            The answers of all workers; none for a call about a training that has ended meanwhile, and for the end
            of an epoch that is put off.

        Raises:
            TrainingError: If the calls of the workers do not fit together.
        """
        while True:
            self.rest(is_expected=call == PAUSE)
            if self._handover.stage is Stage.DONE and call in (TRAIN, PAUSE, END_PASS, *_ENDINGS):
                return []
            answers = self._exchange(self._describe(call, value, is_resumable, one))
            calls = {answer.call for answer in answers}
            if FOLLOW in calls:
                first = {FOLLOW}
            elif first := calls & {TRAIN, PAUSE}:
                if self._handover.stepping is Stepping.AVERAGED:
                    _check_calls([answer for answer in answers if answer.call not in (END_PASS, *_ENDINGS)])
                self.leave(Report(all(answer.is_resumable for answer in answers)))
            elif END_PASS in calls:
                first = {END_PASS}
            elif self._is_epoch_put_off(answers):
                if call == END_EPOCH:
                    return []
                continue
            else:
                _check_calls([] if calls <= _ENDINGS else answers)
                first = calls
            if call in first:
                return answers

    def _is_epoch_put_off(self, answers: list[Answer]) -> bool:
        """Whether the first worker has validated alone, and must catch up with a common call in a later step."""
        may_drift = self.step is not None and self._handover.stepping is not Stepping.AVERAGED
        return may_drift and answers[0].call == END_EPOCH and any(answer.call not in _ENDINGS for answer in answers)

    def exchange(self, call: str, value: Tree = None, one: Pass | None = None) -> list[Answer]:
        """Make a call that needs no sync point in `allreduce`. In a void turn, a worker gets only its own answer."""
        own = self._describe(call, value, False, one)
        if self._driver.place.workers == 1 or self._driver.group is None:
            return [own]
        worker = self._driver.allreduce
        if worker is None:
            return self.meet(call, value, one=one)
        worker.collectives.loader = own.loader
        kind = {FORWARD: Call.FORWARD, STATE_DICT: Call.STATE_DICT}.get(call, Call.EXCHANGE)
        if parts := self._driver.ask(partial(worker.collectives.exchange, kind, own.encode())):
            answers = list(map(Answer.decode, parts))
            self._compare_reading(answers)
            _check_calls(answers)
            return answers
        turn = self._handover.turn
        is_within_turn = turn is not None and not (turn.steps and worker.collectives.lost)
        if is_within_turn or (one is not None and one.source.trains):
            return [own]
        if worker.collectives.is_cut_short:
            return self.meet(call, value, one=one)
        self.end_turn()
        return self.exchange(call, value, one)

    def announce_evaluation(self, number: int) -> None:
        """Wait until all workers run the forward pass of this root of `DistributedModels`, by themselves or not."""
        if worker := self._driver.allreduce:
            self._driver.ask(partial(worker.collectives.call, Call.EVALUATE, record=[number]))
        elif group := self._driver.group:
            self._driver.ask(partial(group.exchange, self._describe(EVALUATE, number, False, None)))

    def is_followed(self, one: Pass) -> bool:
        """At the end of this worker's batches, whether the others make a common call with a further one of theirs."""
        if worker := self._driver.allreduce:
            rows = self._driver.ask(partial(worker.collectives.call, Call.FOLLOW)) or []
            return any(row[LOADER] == name_loader(one) for row in rows)
        if self._driver.group is None or not self._driver.is_open:
            return False
        return any(answer.loader == name_loader(one) for answer in self.meet(FOLLOW))

    def _describe(self, call: str, value: Tree, is_resumable: bool, one: Pass | None) -> Answer:
        group = self._driver.group
        counts = one is None or one.current.samples > 0
        logs = self._state.logs.read() if self._handover.stage is Stage.DONE else {}
        peer = group.transport.id if group else 0
        return Answer(peer, call, value, name_loader(one), counts, is_resumable, self.has_read, logs)

    def _exchange(self, own: Answer) -> list[Answer]:
        group = self._driver.group
        answers = [own]
        if group is not None and len(group.peers) > 1:
            if not self._driver.is_open:
                self._driver.repeat_swallowed_error()
                raise OptionsError(f"a worker {own.call} after the job has ended: call it before the next nnlo.init()")
            answers = self._driver.ask(partial(group.exchange, own))
            self._compare_reading(answers)
        self.late_logs = merge_logs(answer.logs for answer in answers)
        return answers

    def _compare_reading(self, answers: list[Answer]) -> None:
        if any(answer.call in (FOLLOW, END_PASS, PAUSE) for answer in answers):
            return
        if self.has_read and not all(answer.has_read for answer in answers):
            self.unjoined = None
            self.warn(
                "a worker has gone through a prepared loader and another has not, so it has seen only its share of the "
                "data: evaluate on all workers with run.mean(), or use a loader that is not prepared",
                everywhere=True,
            )
        self.has_read = False


def name_loader(one: Pass | None) -> int:
    """A number for the loader of a pass, which is the same on all workers; 0 for no pass."""
    return 0 if one is None else 1 + zlib.crc32(one.source.key.encode())


def _check_calls(answers: list[Answer]) -> None:
    for other, answer in enumerate(answers):
        if answer.call != answers[0].call:
            raise TrainingError(
                f"worker 0 {answers[0].call} where worker {other} {answer.call}: make such calls on all workers, and "
                "equally often, not only if run.is_main" + _ADVICE.get(answers[0].call, _ADVICE.get(answer.call, ""))
            )
