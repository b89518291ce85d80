"""Finds the schedulers of a custom loop that are not prepared, and warns of a length that does not fit the loop.

The loop may step a scheduler for each batch, for several batches or for each epoch. So before the training, only a
schedule with more steps than there are batches is known to be wrong. The others are judged by the steps they took.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.logs import LOG
from nnlo.loop.handover import OPEN_END
from nnlo.loop.objects import LoopObjects
from nnlo.loop.roles.setup import Length
from nnlo.loop.state import LoopState
from nnlo.optim.scheduler_length import SchedulerLength, find_length
from nnlo.optim.wrappers import drives_any
from nnlo.torch_compat import has_scheduler


def find_plateau_schedulers(objects: LoopObjects) -> list[ReduceLROnPlateau]:
    """Return the plateau schedulers of the prepared optimizers. Call this before the training freezes the heap.

    Unlike torch's other schedulers, they leave no mark on their optimizer, so only the garbage collector knows them.
    """
    plateaus = [item for item in gc.get_objects() if issubclass(type(item), ReduceLROnPlateau)]
    return [plateau for plateau in plateaus if drives_any(plateau, objects.optimizers)]


def has_unprepared_scheduler(objects: LoopObjects, plateaus: Iterable[ReduceLROnPlateau]) -> bool:
    """Whether no checkpoint would hold one of the `plateaus`, or another scheduler of a prepared optimizer."""
    for optimizer in filter(has_scheduler, objects.optimizers):
        if not any(drives_any(part, [optimizer]) for part in objects.parts):
            return True
    return any(all(part is not plateau for part in objects.parts) for plateau in plateaus)


@contextmanager
def check_schedulers(state: LoopState, length: Length, batches: int, workers: int, is_paced: bool) -> Iterator[None]:
    """Warn, on entry and on exit, of schedulers whose length does not fit the training that runs in this context.

    Args:
        state: Holds the prepared schedulers.
        length: The length of the training.
        batches: A worker's batches in a pass over the first loader; 0 if they are not known.
        workers: The number of workers that take the batches in turn.
        is_paced: False if the steps of a worker depend on its speed.
    """
    most = batches * length.epochs
    undecided = []
    for scheduler in state.objects.others:
        stated = find_length(scheduler)
        if stated is None:
            continue
        if 0 < most < stated.remaining and not stated.fits(most):
            fault = f"a worker gets {most} batches, {batches} an epoch"
            LOG.warning("%s, and %s: to step it for each batch, %s", stated, fault, stated.advise(most))
        else:
            undecided.append((scheduler, stated))
    yield
    for scheduler, stated in undecided if is_paced else ():
        steps = (find_length(scheduler) or stated).taken - stated.taken
        if steps and _has_missed_end(state, length, workers, stated, steps):
            LOG.warning("%s, and the loop has taken %d: %s", stated, steps, stated.advise(steps))


def _has_missed_end(state: LoopState, length: Length, workers: int, stated: SchedulerLength, steps: int) -> bool:
    """Return whether the `steps` that a scheduler took miss its stated length, other than through an early stop."""
    if length.steps is not None:
        return state.step >= length.steps and not stated.fits(steps)
    if stated.fits(steps, rounding=state.epoch if steps > state.epoch else 0):
        return False
    if length.epochs != OPEN_END:
        return state.epoch >= length.epochs
    is_for_one_process = (steps - state.epoch) * workers < stated.remaining <= steps * workers
    return steps > state.epoch and is_for_one_process
