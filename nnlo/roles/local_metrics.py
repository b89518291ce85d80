"""Keeps the metrics of other libraries from communicating within nnlo's calls.

torchmetrics and Keras sum over all ranks as soon as torch.distributed has a default group. But rank 0 runs callbacks
and validations alone, so it would wait for ever, and nnlo itself combines what several ranks have scored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from operator import getitem
from typing import Any

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.model.inspect.walker import is_metric
from nnlo.training.plan.job_plan import JobPlan

#: The function by which a metric of torchmetrics asks whether there are other ranks.
_IS_DISTRIBUTED = "distributed_available_fn"


class _NotDistributed:
    """Stands in for a metric's `distributed_available_fn`, and says False until `end` is called.

    Copies of the metric share this object, and a pickle has the original function, so neither stays local for good.
    """

    def __init__(self, original: Callable[[], bool]) -> None:
        self.original = original
        self.has_ended = False

    def __call__(self) -> bool:
        return self.has_ended and self.original()

    def end(self, metric: nn.Module) -> None:
        self.has_ended = True
        vars(metric)[_IS_DISTRIBUTED] = self.original

    def __deepcopy__(self, memo: dict[int, Any]) -> _NotDistributed:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return getitem, ([self.original], 0)


def list_given_objects(job: JobPlan, callbacks: Iterable[object] = ()) -> list[object]:
    """What may hold torchmetrics besides the model: the loss, the steps, the metrics and the callbacks' attributes."""
    given: list[object] = [metric.function for metric in job.metrics]
    for loss in (job.loss, job.given_loss):
        given += [loss.function, loss.step.training, loss.step.validation]
    for callback in callbacks:
        given += getattr(callback, "__dict__", {}).values()
    return given


@contextmanager
def keep_metrics_local(model: nn.Module, given: Iterable[object], is_group_unasked: bool) -> Iterator[None]:
    """A context in which metrics score only what this rank gives them. Afterwards they are as before.

    Args:
        model: The model, with its metrics.
        given: Further objects. Those that are modules may be or contain metrics.
        is_group_unasked: Whether nnlo has started the default group for itself. If not, torchmetrics are left alone,
            since a script with a group of its own may rely on their sums.
    """
    with ExitStack() as stack:
        stack.enter_context(adapter_of(model).ignore_process_group())
        if is_group_unasked:
            holders = nn.ModuleList([model, *(value for value in given if isinstance(value, nn.Module))])
            for metric in filter(is_metric, holders.modules()):
                original = vars(metric).get(_IS_DISTRIBUTED)
                is_hidden = isinstance(original, _NotDistributed) and not original.has_ended  # by another role
                if original is not None and not is_hidden:
                    vars(metric)[_IS_DISTRIBUTED] = stand_in = _NotDistributed(original)
                    stack.callback(stand_in.end, metric)
        yield
