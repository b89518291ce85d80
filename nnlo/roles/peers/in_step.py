"""Workers of a collective that average their gradients within a step: a manual one, or one with a closure.

The weights then change before the round is complete. So each worker keeps them and the optimizer's state from before
the round, and all return to these if a value is not finite or a worker is lost.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport
from nnlo.errors import TrainingError
from nnlo.observer import Observer
from nnlo.optim.gradient_watch import GradientChanges
from nnlo.optim.module_optimizer import ClosureOptimizer
from nnlo.optim.optimizer_set import MeanRequest, OptimizerSet
from nnlo.roles.compute.engine import ComputeResult
from nnlo.roles.compute.pausing_engine import PausingEngine
from nnlo.roles.compute.reducers import PeerTraffic, Sum, share_tree, wait_for
from nnlo.roles.compute.repeating_engine import RepeatingEngine
from nnlo.roles.compute.retrying_engine import RetryingManualEngine
from nnlo.roles.compute.stats import RoundStats
from nnlo.roles.compute.step_calls import MEAN, StepCalls
from nnlo.roles.compute.step_thread import StepThread
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.storage.serialize import load_algorithm_state
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples
from nnlo.tensors.placement import sum_dtype
from nnlo.tensors.structure import map_tensors

#: Workers compare their calls by a code: the optimizer's index for a mean, and these at the start and end of a step.
_BEGIN = -2
_END = -1
#: They also compare the occasion of a mean: an optimizer's step, its closure, or `nnlo.average_gradients`.
_STEP, _CLOSURE, _EXPLICIT = range(3)
#: The sums of two workers' weights may differ by this share of the sum of their magnitudes, for rounding.
_TOLERANCE = 1e-6


class InStepMean(PeerTraffic):
    """Averages gradients within a step, weighted by samples, any number of times in a round.

    Before each mean, the workers tell each other what they are about to do, so that none waits for what never comes.
    With synchronised BatchNorm, they do so by one of its `calls`, since another worker may be at a layer.
    """

    def __init__(self, transport: CollectiveTransport, x: Tensor, add_up: Sum, calls: StepCalls | None = None) -> None:
        self._calls = calls
        self._transport = transport
        self._add_up = add_up
        self._x = x
        self.reset()

    def reset(self) -> None:
        """Begin a round."""
        self.bytes_up = self.bytes_down = 0
        self.poisoned_sum = False
        self._is_finished = False

    async def count_samples(self, samples: int) -> float:
        """The sum of all workers' `samples`."""
        return sum(count for count, *_ in await self._gather(_BEGIN, _STEP, samples))

    async def average(self, request: MeanRequest, gradient: Tensor, weight: Any) -> float | None:
        """Replace `gradient` by its mean; returns the mean loss, or None if no worker has a `weight` above 0.

        Args:
            request: The optimizer that the mean is for, and this worker's loss.
            gradient: This worker's gradient.
            weight: The samples behind the gradient and the loss.
        """
        loss = request.loss
        occasion = _EXPLICIT if request.is_explicit else _STEP if loss is None else _CLOSURE
        rows = await self._gather(request.optimizer, occasion, weight, loss or 0.0, request.is_averaged)
        total: Any = sum(count for count, *_ in rows)
        size = self._transport.size
        if not total:
            return None
        if size == 1:
            return loss or 0.0
        if gradient.numel() and not all(is_averaged for *_, is_averaged in rows):
            await self._add_up(multiply_by_samples(gradient, weight))
            divide_by_samples(gradient, total)
            self.bytes_up = self.bytes_down = self.bytes_up + round(2 * (size - 1) / size * gradient.nbytes)
        return sum(count * value for count, value, _ in rows if count) / float(total)

    async def finish(self) -> None:
        """End the step, unless that is done. Raises TrainingError if the workers' weights are no longer the same."""
        if self._transport.size == 1 or self._is_finished:
            return
        total = self._x.sum(dtype=sum_dtype(self._x.device))
        own_sum, magnitude = torch.stack([total, self._x.norm(1).to(total.dtype)]).tolist()
        rows = await self._gather(_END, _STEP, own_sum, magnitude)
        self._is_finished = True
        if any(abs(total - rows[0][0]) > _TOLERANCE * rows[0][1] for total, *_ in rows):
            raise TrainingError(
                "a step has left the workers with different weights: change them only by step() of the optimizers, "
                "or alike on all workers, or train with --mode easgd or local"
            )

    async def _gather(
        self, call: int, occasion: int, first: float, second: float = 0.0, third: float = 0.0
    ) -> list[list[float]]:
        """Gather three numbers from each worker. Raises TrainingError on all unless `call` and `occasion` agree."""
        transport = self._transport
        if transport.size == 1:
            return [[first, second, third]]
        own = torch.tensor([call, occasion, first, second, third], dtype=torch.float64, device="cpu")
        table = torch.zeros(transport.size, len(own), dtype=torch.float64, device="cpu")
        if self._calls:
            table[transport.rank] = own
            table = (await self._calls.add_up(MEAN, table.flatten())).view_as(table)
        else:
            await wait_for(transport, transport.all_gather(own, table))
        rows = table.tolist()
        for peer, row in zip(transport.peers, rows, strict=True):
            if row[:2] != rows[0][:2]:
                rank = transport.rank_in_job(peer)
                raise TrainingError(
                    f"rank {transport.job_ranks[0]} {_describe_call(*rows[0][:2])} where rank {rank} "
                    f"{_describe_call(*row[:2])}: in --mode allreduce, make the same calls for every batch of a round; "
                    "if a GradScaler or another test of the gradients decides on a step, first call "
                    "nnlo.average_gradients(optimizer)"
                )
        return [row[2:] for row in rows]

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """Note whether the result is finite. The workers took one step, so an inf or nan drops it for all."""
        self.poisoned_sum |= not super().submit(vector, buffers, samples)
        return True


def _describe_call(call: float, occasion: float) -> str:
    if call < 0:
        return "ends its step"
    if occasion == _EXPLICIT:
        return f"calls nnlo.average_gradients() for optimizer {call:.0f}"
    if occasion == _CLOSURE:
        return f"evaluates the closure of optimizer {call:.0f}"
    return f"steps optimizer {call:.0f}"


class InStepWorker(CollectiveWorker):
    """Takes the step while it computes; the rest of the round averages the buffers, and decides whether it counts."""

    def _make_traffic(self) -> PeerTraffic:
        calls = self._engine.calls if self._plan.syncs_norms else None
        self._mean = InStepMean(self._workers, self.model.x, self._group.add_up, calls)
        return self._mean

    async def _compute(self) -> ComputeResult:
        self._weights_before = self.model.x.clone()
        self._state_before = map_tensors(self.model.state["optimizer"].state_dict(), Tensor.clone)
        self._has_begun = True
        self._mean.reset()
        result = await self._take_step()
        await self._mean.finish()
        return result

    @abstractmethod
    async def _take_step(self) -> ComputeResult:
        """Compute this round's batches, and change the weights together with the other workers."""

    def _submit_update(self, result: ComputeResult) -> bool:
        self.model.gather_int_buffers()
        return result.samples > 0 and self._mean.submit(self.model.x, self.model.arena.buffers, result.samples)

    async def _combine(self, stats: list[RoundStats]) -> Tensor:
        return self.model.x  # which the step has changed already

    def _roll_back(self) -> None:
        super()._roll_back()
        self._engine.drop_update()
        if self._has_begun:
            self._undo_step()

    def _undo_step(self) -> None:
        self.model.x.copy_(self._weights_before)
        self.model.state["optimizer"].reset()
        self.model.state["optimizer"].load_state_dict(self._state_before)

    async def _undo_exchange(self) -> None:
        self._undo_step()

    def _apply(self, stats: list[RoundStats], merged: Tensor | None, bad_updates: int) -> None:
        self._has_begun = any(worker.samples for worker in stats)
        super()._apply(stats, merged, bad_updates)


class ManualWorker(InStepWorker):
    """A worker whose step calls its optimizers itself. Each `step` of an optimizer first averages its gradients.

    The step can have them averaged earlier, by `nnlo.average_gradients`.

    A worker without a batch runs the step on the samples of the checks before training, with the weight 0.
    """

    async def _take_step(self) -> ComputeResult:
        engine = self._engine
        if not isinstance(engine, PausingEngine):  # the job has only one worker
            return await self._compute_batches()
        optimizers: OptimizerSet = self.model.state["optimizer"]
        engine.saver.begin_update()
        samples = 0
        if self._has_batches:
            batch = await engine.prefetcher.peek()
            if batch is not None and batch.fault is None:
                samples = batch.samples
        optimizers.average_with(partial(self._average, engine, samples), self.model.gradient)
        warns = self._context.local_state.warns
        if optimizers.changes is None and self._workers.size > 1 and (warns or Observer.current):
            is_exact = self._job.splits_batches and self._job.gather_loss is not False
            optimizers.changes = GradientChanges(reports=warns, refuses=is_exact)
        has_samples = await self._mean.count_samples(samples)
        end_step = partial(self._end_step, engine, bool(has_samples and not samples))
        if isinstance(engine, RetryingManualEngine):
            engine.end_step = end_step
            return await self._compute_batches()
        result = await self._compute_batches()
        await end_step()
        return result

    async def _end_step(self, engine: PausingEngine, accompanies: bool) -> None:
        if accompanies:
            assert self._context.train_data.sample is not None
            await engine.accompany(self._context.train_data.sample.to_batch(self._context.layout.input_dtype))
        await self._mean.finish()

    def _average(self, engine: PausingEngine, samples: int, request: MeanRequest, gradient: Tensor) -> float:
        mean = engine.wait_for(partial(self._mean.average, request, gradient, samples))
        assert mean is not None
        return mean


class WholeManualWorker(InStepWorker):
    """A worker of a manual step whose batches are computed whole.

    The first worker runs the step as one process does. The others take its weights and its optimizers' state.
    """

    async def _take_step(self) -> ComputeResult:
        result = await self._compute_batches()
        model = self.model
        is_first = self._workers.rank == 0
        own = [model.x, model.split_state()[1]] if is_first else None
        weights, state = await share_tree(self._workers, own, root=0)
        if not is_first:
            model.x.copy_(weights)
            load_algorithm_state(model.state, state)
        return result


class ClosureWorker(InStepWorker):
    """A worker whose optimizer needs a closure, such as L-BFGS.

    Each call of the closure computes the round's batches again, and gives the mean loss and gradient of all workers.

    The history gets the loss and the metrics of the first call, at the weights from before the step.
    """

    _engine: RepeatingEngine

    @cached_property
    def _thread(self) -> StepThread:
        return StepThread(is_serial=self._job.topology.workers > 1, device=self._context.device)

    async def _take_step(self) -> ComputeResult:
        model = self.model
        optimizer: ClosureOptimizer = model.state["optimizer"]
        result = await self._compute_batches()
        loss = await self._average(result.samples)
        if loss is None:
            return result
        if not (math.isfinite(loss) and is_all_finite(model.update)):
            self._mean.poisoned_sum = True
            return result
        sums = model.metric_sums.clone()
        evaluate = partial(self._thread.wait_for, partial(self._evaluate, result))
        with self.transport.trace.span("optimizer"):
            await self._thread.run(partial(optimizer.minimize, model.x, model.update, loss, evaluate))
        model.metric_sums.copy_(sums)
        return result

    async def _evaluate(self, result: ComputeResult) -> float:
        await self._engine.repeat(result, self._before_batch, self._after_batch)
        loss = await self._average(result.samples)
        assert loss is not None
        return loss

    async def _average(self, samples: int) -> float | None:
        """Average the gradient of the batches that were computed last, in `model.update`; returns their mean loss."""
        model = self.model
        with self.transport.trace.span("collective"):
            if samples:
                weight = self._weigh(samples, model.metric_sums)
                gradient = model.make_update()
                loss = await self._mean.average(MeanRequest(0, self._engine.loss_sum / weight), gradient, weight)
            else:
                loss = await self._mean.average(MeanRequest(0, 0.0), model.update, 0)
        if Observer.current and loss is not None:
            Observer.current.see_step([model.x], [model.update])
        return loss
