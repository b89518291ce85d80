"""Follows a user's own loop through its epochs and batches, and has the worker's role keep up with it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch

from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.loop.driver import RoleDriver
from nnlo.loop.group import FINISH, NEXT_EPOCH
from nnlo.loop.steps import Steps, list_nodes
from nnlo.torch_compat import next_node_number, node_number
from nnlo.training.loop.handover import OPEN_END, Loop, Stage, Stepping

#: The sums of two workers' weights may differ by this share of the sum of their magnitudes, for rounding.
_TOLERANCE = 1e-5
#: A loop that asks for so many passes after the training has ended counts steps, as in `while True: yield from loader`.
_MOST_EMPTY_PASSES = 20_000
_IN_EPOCH = (Stage.BATCH, Stage.STEPPED)


class Passes:
    """The state of the two `for` statements of a loop. `epochs` is the option of that name, if it was given."""

    def __init__(self, loop: Loop, driver: RoleDriver, steps: Steps, epochs: int | None) -> None:
        self._loop = loop
        self._driver = driver
        self._steps = steps
        self._epochs = epochs
        self._has_counted_epochs = False  # by `iterate_epochs`
        self._has_passed = False  # over the training batches, in this epoch
        self._pass: object | None = None  # stands for the iterator over them, while the loop holds one
        self._batches = 0  # those that it has been given in this epoch
        self._has_trained = False
        self._first_node = 0  # autograd's number for the first operation on the current batch
        self._late_passes = 0  # those that it has asked for after the end of the training

    @property
    def is_idling(self) -> bool:
        """Whether the loop gets filler batches after the end of the training, so that it reaches its own last step."""
        return self._late_passes > _MOST_EMPTY_PASSES

    @property
    def has_batch(self) -> bool:
        """Whether the loop is in its body, rather than before or after it."""
        return self._loop.is_in_body and self._pass is not None

    @property
    def is_peeking(self) -> bool:
        """Whether the loop has only looked at the first batch, as by `next(iter(loader))`; it gets that again."""
        loop = self._loop
        return loop.stage is Stage.BATCH and self._batches == 1 and loop.turn.loss is None

    def check_backward(self, loss: torch.Tensor) -> None:
        """Raises OptionsError unless a backward pass may follow."""
        if self._loop.stage is not Stage.BATCH or not (self.has_batch or self.is_peeking):
            raise OptionsError(
                "run.backward() needs a batch to train on: these come from the first loader that was prepared, in one "
                "pass for each epoch, and take one optimizer.step() outside allreduce, local and easgd"
            )
        if self._loop.is_resumed and not self._has_counted_epochs:
            raise OptionsError("--restore: to resume, write `for epoch in run.epochs(n)` instead of range(n)")
        if not self._has_trained and self._batches > 1:
            self._find_lag(loss)
        self._has_trained = True

    def _find_lag(self, loss: torch.Tensor) -> None:
        """The first loss comes after several batches: its graph tells if the loop fetches between its two passes."""
        group = self._driver.group
        is_older = any(node_number(node) < self._first_node for node in list_nodes(loss))
        self._steps.lags = is_older and self._batches == 2
        if not self._steps.lags and group and group.index == 0 and len(group.peers) > 1:
            LOG.warning(
                "the loop has taken %d batches before its first run.backward(). If it fetches ahead, each loss counts "
                "with the samples of a later batch, which is wrong where sizes differ: fetch after the forward pass",
                self._batches,
            )

    def _start(self, epochs: int | None) -> None:
        if self._driver.group is None:
            self._driver.serve()
        self._driver.epochs = epochs or self._epochs or OPEN_END
        self._resume()

    def _resume(self) -> None:
        loop = self._loop
        self._driver.resume()
        if loop.stage is Stage.DONE:
            self._steps.close()

    def count_workers(self) -> None:
        """Between epochs, have the group of workers find out if some of them are lost."""
        loop = self._loop
        group = self._driver.group
        if loop.has_ended_epoch and group and group.transport.is_fault_tolerant and len(group.peers) > 1:
            self._driver.ask(partial(group.exchange, "ends its epoch"))
        loop.has_ended_epoch = False

    def iterate_epochs(self, count: int | None) -> Iterator[int]:
        """See `Run.epochs`."""
        loop = self._loop
        if self._has_counted_epochs:
            raise OptionsError("run.epochs() is called a second time: give the first call the epochs of all phases")
        self._has_counted_epochs = True
        count = self._epochs if count is None else count
        if count is not None and (isinstance(count, bool) or not isinstance(count, int) or count < 0):
            raise OptionsError(f"run.epochs() takes a whole number, 0 or more, not {count!r}")
        count = OPEN_END if count is None else count
        if loop.stage is Stage.SETUP and count:
            self._start(count)
        while loop.stage is not Stage.DONE and loop.epoch < count:
            self._has_passed = False
            yield loop.epoch
            self._leave_epoch()
            if loop.stage is Stage.EPOCH_END and loop.epoch + 1 < count:
                self._cross(stops=False)
            else:
                break
        self.finish()

    def take_pass(self) -> Iterator[Any] | None:
        """The batches to train on; None if the loop goes through its training data for evaluation."""
        if not torch.is_grad_enabled():
            return None
        if self._has_counted_epochs and (self._has_passed or self._loop.stage is Stage.DONE) and not self.is_peeking:
            return None
        self._has_passed = True
        self._late_passes += self._loop.stage is Stage.DONE
        if not self.is_idling:
            return self._iterate_batches()
        if self._late_passes > 2 * _MOST_EMPTY_PASSES:
            raise OptionsError("training has ended, but the loop goes on: write `for epoch in run.epochs()` around it")
        for parameter in self._loop.objects.list_optimized():
            parameter.grad = None
        return None

    def _iterate_batches(self) -> Iterator[Any]:
        loop = self._loop
        if loop.stage is Stage.SETUP:
            self._start(None)
        if self.is_peeking:
            self._batches = 0
        elif loop.stage in _IN_EPOCH:
            self._leave_epoch()
        if loop.stage is Stage.EPOCH_END:
            self._cross(stops=False)
        if loop.stage is Stage.EPOCH_BEGIN:
            self._cross(stops=False)
        self._pass = own = object()
        try:
            while loop.stage is Stage.BATCH:
                self._batches += 1
                self._steps.begin_body()
                self._first_node = next_node_number()
                yield loop.turn.batch
                if self._pass is not own:
                    raise OptionsError("an earlier pass over the training loader is continued: take one at a time")
                loop.is_in_body = False
                self._steps.end_body()
                if loop.stage in _IN_EPOCH:
                    self._resume()
            self.count_workers()
            self._steps.end_pass()
        finally:
            if self._pass is own:
                self._pass = None

    def settle(self) -> None:
        """If the loop has left its batches by `break`, skip the rest of them."""
        if self._loop.stage in _IN_EPOCH and self._pass is None and not self.is_peeking:
            self._leave_epoch()
        self.count_workers()

    def _leave_epoch(self) -> None:
        loop = self._loop
        self._pass = None
        loop.is_in_body = False
        while loop.stage is Stage.EPOCH_BEGIN or loop.stage in _IN_EPOCH:
            loop.is_leaving = True
            if loop.stage is Stage.EPOCH_BEGIN:
                self._cross(stops=False)
            else:
                self._resume()
        self.count_workers()

    def _cross(self, stops: bool) -> None:
        """Leave the end or the beginning of an epoch, together with all workers. If one `stops`, all do."""
        loop = self._loop
        group = self._driver.group
        assert group is not None
        self.count_workers()
        loop.is_in_body = False
        loop.wants_stop |= stops
        self._batches = 0
        if len(group.peers) > 1:
            checks_weights = loop.stepping is Stepping.AVERAGED and loop.stage is Stage.EPOCH_END
            sums = self._steps.sum_weights() if checks_weights else []
            request = partial(group.exchange, FINISH if loop.wants_stop else NEXT_EPOCH, sums)
            calls, all_sums = zip(*self._driver.ask(request), strict=True)
            if FINISH in calls and not loop.wants_stop:
                loop.wants_stop = True
                LOG.warning("worker %d has left its loop, so training ends", calls.index(FINISH))
            if calls.count(calls[0]) == len(calls):
                _check_same_weights(all_sums)
        loop.is_leaving |= loop.wants_stop
        self._resume()

    def finish(self) -> None:
        """End the training, on all workers."""
        loop = self._loop
        if loop.stage is Stage.SETUP:
            if self._driver.group is None:
                self._driver.serve()
            self._resume()
        while loop.stage is not Stage.DONE:
            if loop.stage in _IN_EPOCH:
                self._leave_epoch()
            else:
                self._cross(stops=True)


def _check_same_weights(all_sums: tuple[list[list[float]], ...]) -> None:
    """Raises TrainingError if the workers differ in the sums of a parameter."""
    for worker, sums in enumerate(all_sums):
        for (first, magnitude), (other, _) in zip(all_sums[0], sums, strict=True):
            if abs(other - first) > _TOLERANCE * magnitude:
                raise TrainingError(
                    f"workers 0 and {worker} have different weights: in --mode allreduce, change weights, gradients "
                    "and learning rates alike on all workers, or choose --mode local"
                )
