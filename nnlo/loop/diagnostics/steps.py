"""Warns of steps, collective calls, logs and schedulers that may not do what the script means."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from nnlo.checkpoint.restored import describe_resume
from nnlo.errors import OptionsError
from nnlo.logs import LOG, announce
from nnlo.loop.data.contents import find_differences
from nnlo.loop.epochs import PlainLoop
from nnlo.loop.handover import OPEN_END, Stage
from nnlo.loop.logs import VALIDATION_PREFIX
from nnlo.loop.optimizers import read_rate
from nnlo.loop.progress import Progress
from nnlo.loop.roles.setup import Length
from nnlo.loop.state import LoopState
from nnlo.optim.scheduler_length import SchedulerLength, find_length
from nnlo.optim.wrappers import drives_any
from nnlo.reporting.tracking.client import has_open_run
from nnlo.torch_compat import has_scheduler

#: After this many steps in a row, the script is assumed to do the same in every step.
_STREAK = 10


class StepWarnings:
    """Warns of likely mistakes in the script's steps, collective calls and logs, and announces a resume."""

    def __init__(self, progress: Progress, options: dict[str, Any], verbose: bool) -> None:
        self._progress = progress
        self._driver = progress.driver
        self._state = progress.state
        self._warn = progress.warnings.warn
        self._options = options
        self._verbose = verbose
        self._resumed: tuple[str, list[float | None]] | None = None  # on the first worker, until its first step
        self._plateaus: list[ReduceLROnPlateau] | None = None  # with checkpoints, until the first backward pass
        self._equal_losses = 0
        self._synced_steps = range(0)
        self._micro_steps_at_validation: int | None = None
        self._watches_weights = not options.get("hogwild")
        self._after_step: tuple[int, list[list[float]]] | None = None  # `RoleDriver.resumes`, and the weights
        progress.on_start.append(self._check_start)
        if options.get("checkpoint") or options.get("restore"):
            self._plateaus = []  # a plain loop begins only within its first backward pass
            progress.before_start.append(self._find_plateaus)

    def _find_plateaus(self) -> None:
        """Find the plateau schedulers of the prepared optimizers. Call this before the training freezes the heap.

        Unlike other schedulers, they leave no mark on their optimizer, so only the garbage collector knows them.
        """
        plateaus = [item for item in gc.get_objects() if issubclass(type(item), ReduceLROnPlateau)]
        self._plateaus = [plateau for plateau in plateaus if drives_any(plateau, self._state.objects.optimizers)]

    def _check_start(self, length: Length) -> None:
        driver = self._driver
        roles = driver.roles
        rank, workers = driver.worker
        if roles.restored:
            if rank == 0:
                self._resumed = roles.restored.place, roles.restored.rates
            for name in find_differences(roles.restored.contents, self._state.contents)[:1]:
                self._warn(f"restore: the saved run had other training data, or another order of them ({name} differs)")
        elif rank == 0:
            sharers = 1 if self._options.get("split_batches") else workers
            check = _check_schedulers(self._state, length, roles.epoch_steps, sharers, roles.claims is None)
            driver.last_checks.enter_context(check)
        for tracker in self._options.get("track", ()):
            if driver.has_remote_server and has_open_run(tracker):
                self._warn(
                    f"track='{tracker}' records on the parameter server, and so not in the run that this worker has "
                    "opened: for one run, drop track, or choose a mode without a server"
                )

    def announce_resume(self, optimizer: Optimizer) -> None:
        """Log the line about a resume, once. Call this after each step, since a loop may set the rate just before."""
        if self._resumed is not None:
            place, rates = self._resumed
            saved_rates = dict(zip(self._state.objects.first_optimizers, rates, strict=True))
            line = describe_resume(place, saved_rates.get(optimizer), read_rate(optimizer))
            announce(line, self._verbose)
            self._resumed = None

    def note_sent_step(self) -> None:
        """Record a checksum of the weights after a step whose gradient is sent away, to detect later manual changes."""
        if self._watches_weights and self._driver.handover.stage is Stage.TRAINING:
            self._after_step = (self._driver.resumes, self._state.objects.sum_weights())

    def check_backward(self) -> None:
        """Warn of lost changes to weights. `Run.backward` calls this first.

        Raises:
            OptionsError: If a scheduler is not prepared, and would start over in a resumed run.
        """
        objects = self._state.objects
        if self._after_step and self._after_step[0] == self._driver.resumes:  # else the server has changed them
            self._watches_weights = False
            if self._after_step[1] != objects.sum_weights():
                self._warn(
                    f"the loop changes weights after optimizer.step(), which mode='{self._options['mode']}' loses: "
                    "choose allreduce, local or easgd"
                )
        self._after_step = None
        if (plateaus := self._plateaus) is not None:
            self._plateaus = None
            scheduled = filter(has_scheduler, objects.optimizers)
            lacks_scheduler = any(all(not drives_any(part, [one]) for part in objects.parts) for one in scheduled)
            if lacks_scheduler or any(all(part is not plateau for part in objects.parts) for plateau in plateaus):
                raise OptionsError(
                    "a scheduler is not prepared, so no checkpoint holds it, and a resumed run would start its "
                    "schedule over: pass it to run.prepare() too"
                )

    def check_losses(self, losses: list[float]) -> None:
        """Warn if all workers' `losses` are equal for many steps in a row, a sign that they have the same batches."""
        are_equal = len(losses) > 1 and losses[0] and len(set(losses)) == 1
        is_shared = (
            self._state.has_gathered or self._state.iterators.of_last_loss or self._state.iterators.drawn.fetched
        )
        self._equal_losses = self._equal_losses + 1 if are_equal and not is_shared else 0
        if self._equal_losses == _STREAK:
            self._warn(
                "all workers compute the same losses, and gain nothing from each other: give run.prepare() the "
                "DataLoader, or choose each worker's batches by run.worker"
            )

    def check_dropped_step(self) -> None:
        """Warn that a `Run.backward` is ignored, because training has ended or another worker is out of batches."""
        handover = self._driver.handover
        if handover.stage is Stage.DONE and isinstance(self._progress.policy, PlainLoop):
            self._warn(
                "training has ended, and the rest of the loop trains nothing: run.epochs() and run.steps() end with it",
                everywhere=True,
            )
        elif handover.stage is not Stage.DONE and not (handover.is_over or self._state.passes.to_skip):
            self._warn(
                "another worker has no more batches, so this worker's further batches are not trained on: in "
                "mode='allreduce', call run.backward() equally often on all workers",
                everywhere=True,
            )

    def check_sync_point(self, call: str) -> None:
        """Warn if the script makes a collective call in every step, which synchronises workers that need not wait."""
        step = self._state.step
        self._synced_steps = range(self._synced_steps.start if step == self._synced_steps.stop else step, step + 1)
        if len(self._synced_steps) == _STREAK:
            self._warn(
                f"a worker {call} in every step, so the workers of mode='{self._options['mode']}' wait for each other "
                "and exchange each time: call run.log() instead"
            )

    def check_log(self, name: str) -> None:
        if isinstance(self._progress.policy, PlainLoop) and name.startswith(VALIDATION_PREFIX):
            if name in self._state.logs and self._micro_steps_at_validation not in (0, self._progress.micro_steps):
                self._warn(
                    f"run.log(): the history has one {name} for each epoch, the mean of all its validations: to record "
                    "each, write `for step in run.steps(n)` instead of range(n)"
                )
            self._micro_steps_at_validation = self._progress.micro_steps


@contextmanager
def _check_schedulers(state: LoopState, length: Length, batches: int, workers: int, is_paced: bool) -> Iterator[None]:
    """Warn, on entry and on exit, of schedulers whose length does not fit the training that runs in this context.

    The loop may step a scheduler for each batch, for several batches or for each epoch. So on entry, only a schedule
    with more steps than there are batches is known to be wrong. Other schedules are judged by the steps they took.

    Args:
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
