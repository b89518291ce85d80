"""The collective calls of a custom loop: means, sums, broadcasts, and the check that a call is allowed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.combinations import MEETING_IN_STEP, UNEVEN_MEETING, refuse
from nnlo.comm.agreement import try_call
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.loop.data.iterators import LoaderIterator
from nnlo.loop.diagnostics.steps import StepWarnings
from nnlo.loop.distributed.models import load_on_device
from nnlo.loop.group import FORWARD, GATHER, Answer
from nnlo.loop.handover import Stage
from nnlo.loop.loaders import Fetcher
from nnlo.loop.progress import Progress
from nnlo.loop.rendezvous import START
from nnlo.storage.serialize import Tree, save_to_bytes

#: A tensor with more elements is summed by an all-reduce, whose traffic does not grow with the number of workers.
_MOST_GATHERED_NUMBERS = 4096


class Collectives:
    """Implements the methods of `Run` that combine values of all workers; `options` and `verbose` are the run's."""

    def __init__(self, progress: Progress, fetcher: Fetcher, options: dict[str, Any], verbose: bool) -> None:
        self.progress = progress
        self.driver = progress.driver
        self.state = progress.state
        self.rendezvous = progress.rendezvous
        self.fetcher = fetcher
        self.options = options
        self.warnings = StepWarnings(progress, options, verbose)
        self._handover = self.driver.handover
        #: How often the script has combined values of all workers.
        self.combinations = 0
        #: While the function of `Run.accumulate` runs on a micro-batch, the values that it logs.
        self.micro_batch_logs: dict[str, Any] | None = None
        #: Whether `Run.accumulate` is running with micro-batches; unlike `is_accumulating`, also in backward passes.
        self.is_in_accumulation = False

    @property
    def is_accumulating(self) -> bool:
        """Whether the function of `Run.accumulate` is running on a micro-batch."""
        return self.micro_batch_logs is not None

    def exchange(self, call: str, value: Tree = None) -> list[Answer]:
        """All-gather `value`, and return one `Answer` per worker. `call` names the operation for error messages."""
        return self.rendezvous.exchange(call, value, self.begin_call(call))

    def begin_call(self, call: str) -> LoaderIterator | None:
        """Check that a collective call is allowed now, and return the iterator of the script's current batch.

        Call this before the collective. If the iterator is only being read, as for an evaluation, its workers get dummy
        batches from now on when they run out, so that all make the call equally often.
        """
        if self.is_accumulating and call not in (FORWARD, GATHER):
            raise OptionsError(f"a worker {call} for each micro-batch of run.accumulate(): do that before or after it")
        if not self.is_accumulating:  # whose second pass comes after the batch has left its queue
            self.progress.end_pass_if_over()
        self.check_call(call)
        iterator = self.fetcher.find_reading()
        if iterator is not None and not iterator.is_trained:
            iterator.pad_every_step()
        return iterator

    def check_call(self, call: str) -> None:
        """Raise OptionsError if a collective call cannot work here in a mode other than `allreduce`.

        In those modes, the call makes all workers stop training and meet. That fails between a backward pass and its
        optimizer step, and if the workers have different numbers of batches.
        """
        if self.rendezvous.is_lockstep or self._handover.stage is not Stage.TRAINING:
            return
        if self.driver.worker.world_size == 1:
            return
        iterators = self.state.iterators
        micro_step = self._handover.micro_step
        are_unequal = any(iterator.is_active and not iterator.shard.has_equal_counts for iterator in iterators.trained)
        if iterators.lead and are_unequal and not self.progress.policy.counts_steps:
            refuse(UNEVEN_MEETING, call=call, mode=self.options["mode"])
        if micro_step is not None and not micro_step.steps and self.fetcher.find_reading() is iterators.lead:
            refuse(MEETING_IN_STEP, call=call, mode=self.options["mode"])
        self.warnings.check_sync_point(call)

    def join(self, call: str, value: Tree) -> list[Answer]:
        """All-gather `value` like `exchange`, and record that the script has combined its per-worker results."""
        answers = self.exchange(call, value)
        reading = self.fetcher.find_reading()
        joined = reading or self.state.iterators.unjoined
        if joined and not joined.source.trains and joined.shard.worker.world_size > self.driver.worker.world_size:
            self.progress.warnings.warn(f"an evaluation in step {self.state.step} lacks samples that a lost worker had")
        self.state.iterators.unjoined = None
        self.state.shard_scores.note_combination(reading)
        self.combinations += 1
        if reading:
            reading.note_join()
        return answers

    def tell_servers(self, call: str, value: Tree = None) -> Tree:
        """Forward a call and its value from the first worker to the parameter servers, and return the value.

        A server waits here for the call, or begins to serve if training starts first. After the set-up, nothing is
        sent.
        """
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
        """Return the first worker's `value` on every worker; `call` names the operation. See `Run.broadcast`."""
        is_first = self.driver.group is not None and self.driver.worker.rank == 0
        own = torch.frombuffer(bytearray(save_to_bytes(value)), dtype=torch.uint8) if is_first else None
        data = self.tell_servers(call, self.exchange(call, own)[0].value)
        if is_first or data is None:
            return value
        return load_on_device(data.numpy().tobytes(), self.driver.device)

    def share(self, value: Any, call: str) -> Any:
        """As `broadcast`, for a call by which the script shows that it has dealt with the workers' own results."""
        shared = self.broadcast(value, call)
        self.state.shard_scores.note_combination(self.fetcher.find_reading())
        return shared

    def run_together(self, call: str, work: Callable[[], None]) -> None:
        """Call `work` once all workers have arrived. If it raises an NnloError on any worker, raise on all of them."""
        self.exchange(call)
        with self.driver.trace.span("saving"):
            with self.state.objects.internal_call():
                _, error = try_call(work)
            if error is not None and not isinstance(error, NnloError):
                raise error
            faults = [answer.value for answer in self.exchange(call, error and str(error)) if answer.value]
        if faults:
            raise error or DataError(faults[0])

    def mean(self, value: Any, weight: float | Tensor) -> Any:
        """Return the weighted mean of `value` over all workers. See `Run.mean`."""
        own = torch.as_tensor(value, dtype=torch.float64, device="cpu").detach()
        total, total_weight = self._add("calls run.mean()", own * float(weight), float(weight))
        return _convert_like(value, total / total_weight)

    def sum(self, value: Any) -> Any:
        """Return the sum of `value` over all workers. See `Run.sum`."""
        own = value.detach().cpu() if isinstance(value, Tensor) else torch.from_numpy(np.array(value))
        total, _ = self._add("calls run.sum()", own.double() if own.is_floating_point() else own.long(), 1.0)
        return _convert_like(value, total)

    def _add(self, call: str, own: Tensor, weight: float) -> tuple[Tensor, float]:
        """Return the sums of `own` and `weight` over the workers, omitting any with a dummy batch or weight 0."""
        if own.numel() > _MOST_GATHERED_NUMBERS and self.driver.worker.world_size > 2:
            call = f"{call} with the shape {tuple(own.shape)} and {own.dtype}"
            answers = self.join(call, weight)
            weights = [answer.value if answer.samples else 0.0 for answer in answers]
            is_counted = len(answers) > 1 and weights[self.driver.worker.rank]
            total = self.all_reduce(call, own if is_counted else torch.zeros_like(own), len(answers))
            if total is not None:
                return total.to(own.dtype), sum(weights)
        counted = [answer.value for answer in self.join(call, [own, weight]) if answer.samples and answer.value[1]]
        return sum((part for part, _ in counted), torch.zeros_like(own)), sum(weight for _, weight in counted)

    def all_reduce(self, call: str, own: Tensor, workers: int) -> Tensor | None:
        """Return the float64 sum of `own` over all workers. Call it after an `exchange` that `workers` answered.

        Returns:
            None on all workers if a worker is lost; the caller then falls back on an all-gather, which survives that.
        """
        group = self.driver.group
        if group is None or workers != group.transport.size:
            return None
        total = own.to(torch.float64, memory_format=torch.contiguous_format, copy=True)
        has_sum = self.driver.ask(partial(group.add_up, total.view(-1)))
        return total if [answer.value for answer in self.exchange(call, has_sum)] == [True] * workers else None


def _convert_like(value: Any, result: Tensor) -> Any:
    """Convert `result` to the type of the script's `value`: a tensor on the same device, an array or a number."""
    if not isinstance(value, Tensor):
        return result.numpy() if result.numel() > 1 else result.item()
    if value.is_floating_point():
        return result.to(value)
    return result.to(value.device, torch.get_default_dtype() if result.is_floating_point() else result.dtype)
