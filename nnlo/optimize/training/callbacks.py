"""The callbacks of a trial: they keep the weights that count, report its epochs, and end it in time."""

from __future__ import annotations

import io
import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from torch import nn
from torch.nn.parameter import is_lazy

from nnlo.adapter import adapter_of
from nnlo.comm.base import run_coroutine
from nnlo.optimize.objective import BEST, PARAMETERS, FigureOfMerit, Values
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, copy_weights
from nnlo.optimize.training.block import DispatcherLink
from nnlo.optimize.trial import TIMED_OUT
from nnlo.runtime.clock import running_time
from nnlo.storage.io.packed_state import pack_state, unpack_state
from nnlo.tensors.pt_files import read_pt
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.recorder import RESTORED_EPOCH, split_metrics
from nnlo.training.stopping import StoppingRule

#: Seconds between checks within an epoch for a new verdict from the dispatcher.
POLL_SECONDS = 0.05


def count_parameters(module: nn.Module) -> int:
    """The size of a model as its framework counts it: with frozen weights, and with shared weights once."""
    adapter = adapter_of(module)
    weights: Any = adapter.model.weights if adapter.is_keras else module.parameters()
    return sum(math.prod(one.shape) for one in weights if not is_lazy(one))


def measure_epoch(entry: Mapping[str, Any], module: nn.Module, objective: FigureOfMerit) -> dict[str, float]:
    """The metrics of an epoch of this model, including all objectives."""
    return objective.metrics_of(entry, count_parameters(module) if PARAMETERS in objective.names else math.nan)


class ParameterCounter(Callback):
    """Keeps the model's size as `count`, also in checkpoints: a finished training does not build lazy layers again."""

    may_stop = False
    count = 0

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        self.count = count_parameters(self.manager.model)

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


class RankedEpoch(NamedTuple):
    """The values of the objectives by which a trial is ranked so far, and the weights that gave them."""

    values: Values = (math.nan,)
    state: Mapping[str, Any] | None = None


class WeightKeeper(Callback):
    """Keeps the values and weights of the epoch by which the trial is ranked. Checkpoints hold them too."""

    may_stop = False

    def __init__(self, objective: FigureOfMerit) -> None:
        self._objective = objective
        self.ranked = RankedEpoch()
        self._unvalidated: Logs | None = None

    def on_test_end(self, logs: Logs) -> None:
        """With --validation-freq, an epoch at whose end a callback stops the training may be validated afterwards."""
        entry = self._unvalidated
        if entry and entry["samples"] == logs["samples"] and self.manager.stop_training:
            _, val_metrics = split_metrics(logs)
            self.on_epoch_end(entry["epoch"] - 1, {**entry, **val_metrics})

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        self._unvalidated = logs if self._objective.lacks_validation(logs) else None
        if self._unvalidated:
            return
        if self._objective.rank_by != BEST and logs.get(RESTORED_EPOCH, epoch + 1) != epoch + 1:
            return
        values = self._objective.values_of(measure_epoch(logs, self.manager.model, self._objective))
        if self._objective.replaces(values, self.ranked.values):
            self.ranked = RankedEpoch(values, copy_weights(self.manager.model))

    def state_dict(self) -> dict[str, Any]:
        value, *others = self.ranked.values
        state = {"value": value, "packed": None if self.ranked.state is None else pack_state(self.ranked.state)}
        return {**state, "other_values": others} if others else state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if not state:
            return
        if "weights" in state:  # up to version 0.8.0, the content of a .pt file
            weights = read_pt(io.BytesIO(state["weights"].numpy()))
        else:
            weights = state["packed"] and unpack_state(state["packed"], is_trusted=False)
        self.ranked = RankedEpoch((state["value"], *state.get("other_values", ())), weights)


class ReportingCallback(WeightKeeper):
    """Reports each epoch's metric value to the dispatcher, and ends the training if the verdict says so.

    Args:
        known: The number of epochs that were reported before the training was resumed.

    Attributes:
        reported: What `ranked` was at the last report; a training may finish further epochs before it stops.
    """

    retells = True
    may_stop = True

    def __init__(self, link: DispatcherLink, objective: FigureOfMerit, known: int) -> None:
        super().__init__(objective)
        self._link = link
        self._reported_epochs = known
        self._last_poll = 0.0
        self._has_verdict = False
        self.reported = RankedEpoch()

    def check(self, measured: Collection[str]) -> None:
        self._objective.check(measured)

    def state_dict(self) -> dict[str, Any]:
        """A checkpoint has the last weights already, but not the stop of a rule in an epoch that outran a pause."""
        state = super().state_dict() if self._objective.rank_by == BEST else {}
        for rule in self.manager.callbacks:
            if self._has_verdict and isinstance(rule, StoppingRule) and rule.missed_stop:
                state["stop"] = rule.missed_stop
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict({name: value for name, value in state.items() if name != "stop"})
        if "stop" in state:
            self.manager.stop(state["stop"])

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        is_new = epoch >= self._reported_epochs
        if is_new or self._objective.rank_by == BEST:
            super().on_epoch_end(epoch, logs)
        if not self._has_verdict:
            self.reported = self.ranked
        if is_new:
            metrics = measure_epoch(logs, self.manager.model, self._objective)
            is_cut_short = self._has_verdict or self.manager.stop_reason == TIMED_OUT
            is_ending = bool(self.manager.stop_training) and not is_cut_short  # by a rule or a callback
            report = self._link.report_epoch(epoch + 1, self._objective.value_of(metrics), metrics, is_ending)
            self._apply(run_coroutine(report))

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        if running_time() - self._last_poll > POLL_SECONDS:
            self._apply(run_coroutine(self._link.poll_verdict()))
            self._last_poll = running_time()

    def _apply(self, verdict: EpochVerdict) -> None:
        if verdict.decision is EpochDecision.CONTINUE:
            return
        self._has_verdict = True
        if verdict.decision is EpochDecision.INTERRUPT:
            self.manager.signals.caught = verdict.reason
            if self.manager.stop_training:  # the checkpoint keeps a rule's stop only if no stop at once replaces it
                return
        if not self.manager.stop_at_once:
            self.manager.stop(verdict.reason or f"it {verdict.decision}s", at_once=True)


class FoldProgressCallback(Callback):
    """Reports each epoch of a fold to the dispatcher, as evidence that the trial makes progress."""

    may_stop = False

    def __init__(self, link: DispatcherLink) -> None:
        self._link = link

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        run_coroutine(self._link.report_fold_epoch())


class TimeLimit(Callback):
    """Stops a training, and all later ones that it is given to, `seconds` after the first has begun.

    The set-up before that is not counted: in the first trial of a process, it imports libraries.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._deadline = math.inf

    def on_train_begin(self, logs: Logs) -> None:
        self._deadline = min(self._deadline, running_time() + self.seconds)

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        if running_time() > self._deadline and not self.manager.stop_training:
            self.manager.stop(TIMED_OUT, at_once=True)
