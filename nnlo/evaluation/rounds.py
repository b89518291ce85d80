"""A pass over the validation data that several ranks share, with the result of one process.

In each round, every rank scores a run of consecutive batches. Rank 0 takes the first run, and adds all scores to one
`Evaluation` in the order of the batches, as a validation does. So no batch is padded or cut, and a metric such as AUC
sees each output once. Batches that only rank 0 can read, such as those of a generator, are sent to the others.

Rank 0 goes on alone, from the end of its own run, if the model keeps a state between batches, or if batches or outputs
cannot be pickled.
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from torch import nn

from nnlo.comm import tags
from nnlo.comm.agreement import raise_on_all, run_and_broadcast, run_and_gather, run_on_rank_zero, try_call
from nnlo.comm.base import Transport
from nnlo.data.loader import Batch
from nnlo.data.plan import ValidationDataPlan
from nnlo.errors import describe_error
from nnlo.logs import LOG
from nnlo.model import Loss, Metric
from nnlo.model.batch_step import StepResult
from nnlo.model.inspect.fingerprint import describe_state
from nnlo.model.metrics import DatasetMetric
from nnlo.model.replica import move_batch
from nnlo.model.step import BatchScore, Evaluation
from nnlo.runtime.rng import RngState
from nnlo.storage.blob_channel import BlobChannel
from nnlo.storage.checkpoint.serialize import save_to_bytes
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.placement import HOST, device_of
from nnlo.tensors.staging import Staging
from nnlo.tensors.structure import map_tensors

#: A rank keeps about this many bytes of outputs until rank 0 takes them.
KEPT_BYTES = 64 << 20
#: The batches of a run, if they are sent, or if the size of their outputs is not known.
SHORT_RUN = 4


class CannotShare(Exception):
    """Why rank 0 has to go on alone."""


def pack(value: Any) -> bytes:
    """Pickle a value. Raises CannotShare."""
    try:
        return save_to_bytes(value)
    except Exception as error:
        raise CannotShare(f"a batch or an output cannot be pickled ({describe_error(error)})") from error


def unpack(message: bytes, device: torch.device = HOST) -> Any:
    return torch.load(io.BytesIO(message), map_location=device, weights_only=False)


def _copy_tensors(value: Any) -> Any:
    """A copy on the CPU. A view would be pickled with all of its base, and a model may reuse its output's memory."""
    return map_tensors(value, lambda tensor: tensor.detach().to("cpu", copy=True).requires_grad_(tensor.requires_grad))


def _divide(first: int, count: int, ranks: int) -> list[range]:
    """Runs of nearly equal length; that of the first rank is never shorter than another."""
    ends = [first + math.ceil(count * place / ranks) for place in range(ranks + 1)]
    return list(map(range, ends, ends[1:]))


@dataclass(eq=False)
class SharedEvaluation:
    """One rank's part in a pass. The caller sets eval mode, turns gradients off, and isolates the random generators.

    Args:
        transport: All ranks of the job, each of which calls `run`.
        ranks: Those that compute, beginning with 0.
        loss: The loss, with its adapted step.
        metrics: The metrics.
        seed: The seed of the first batch.
        data: The validation data.
        module: This rank's model, on its device.
        output_bytes: The size of a sample's output, if that is known.
    """

    transport: Transport
    ranks: Sequence[int]
    loss: Loss
    metrics: Sequence[Metric]
    seed: int
    data: ValidationDataPlan
    module: nn.Module
    output_bytes: float | None

    def __post_init__(self) -> None:
        transport = self.transport
        self._is_first = transport.rank == 0
        self._computes = transport.rank in self.ranks
        self._evaluation = Evaluation(self.loss, self.metrics)
        self._tracker = self.loss.step.tracker
        self._needs_outputs = any(isinstance(metric.for_validation(), DatasetMetric) for metric in self.metrics)
        self._staging = Staging(device_of(self.module))
        partners = self.ranks[1:] if self._is_first else [0] * self._computes
        self._channels = [BlobChannel(transport, transport.peers[rank], tag=tags.EVALUATION) for rank in partners]
        self._sends_batches = not self.data.batches
        self._read_ahead: list[Batch] = []  # the batches of this round, if rank 0 sends them
        self._outbox: list[bytes] = []
        if self._is_first or (self._computes and not self._sends_batches):
            make_loader = (len(self.ranks) > 1 and self.data.make_piece_loader) or self.data.make_loader
            self._loader = make_loader(parameter_dtype(self.module))
            self._stream = self._loader.iter_batches(1)

    async def run(self) -> dict[str, float] | None:
        """The loss and the metrics on rank 0; None elsewhere. Raises the same NnloError on all ranks."""
        done = 0
        try:
            while len(self.ranks) > 1 and (count := await self._begin_round(done)):
                runs = _divide(done, count, len(self.ranks))
                own = runs[self.ranks.index(self.transport.rank)] if self._computes else range(0)
                batches = await self._take_batches(runs, own)
                done = runs[0].stop
                await self._agree(partial(self._score_run, own, batches))
                await self._collect()
                self._read_ahead = []
                done = runs[-1].stop
        except CannotShare as reason:
            if self._is_first:
                LOG.info("rank 0 evaluates alone, since %s", reason)
        results: dict[str, float] | None = await run_on_rank_zero(self.transport, partial(self._finish, done))
        return results

    async def _begin_round(self, done: int) -> int:
        """The number of batches in the next round, as rank 0 counts them."""

        def count() -> int:
            if self._sends_batches:
                self._read_ahead = [_copy_tensors(batch) for batch in islice(self._stream, SHORT_RUN * len(self.ranks))]
                return len(self._read_ahead)
            return min(self.data.batches - done, self._count_run() * len(self.ranks))

        return int(await run_and_broadcast(self.transport, count))

    def _count_run(self) -> int:
        """The batches that a rank scores at a time: as many as possible, so that it reads few chunks and files."""
        if not self._needs_outputs:
            return self.data.batches
        if not (self.output_bytes and self.data.samples):
            return SHORT_RUN
        return max(2, int(KEPT_BYTES / (self.output_bytes * self.data.samples / self.data.batches)))

    async def _agree(self, work: Callable[[], None]) -> None:
        """Run `work` on all ranks. If it raises CannotShare on any, all of them do."""

        def find_obstacle() -> str:
            try:
                work()
            except CannotShare as reason:
                return str(reason)
            return ""

        if reason := next(filter(None, await run_and_gather(self.transport, find_obstacle)), ""):
            raise CannotShare(reason)

    async def _take_batches(self, runs: list[range], own: range) -> Iterable[Batch]:
        """The batches of this rank's run. Raises CannotShare on all ranks."""
        if not self._sends_batches:
            return self._loader.iter_batches(1, own.start, own.stop) if own else ()

        def pack_runs() -> None:
            if self._is_first:
                first = own.start
                self._outbox = [pack(self._read_ahead[run.start - first : run.stop - first]) for run in runs[1:]]

        await self._agree(pack_runs)
        if not self._is_first:
            return list(unpack(await self._channels[0].receive_all())) if self._computes else ()
        for channel in self._channels:
            await channel.send(self._outbox.pop(0))
        batches = self._read_ahead[: len(own)]
        del self._read_ahead[: len(own)]
        return batches

    def _score(self, number: int, batch: Batch) -> Iterator[BatchScore]:
        RngState.seed(self.seed + number)
        x, y = move_batch(self._staging, (batch.x, batch.y))
        return self._evaluation.score_parts(self.module, x, y, batch.samples)

    def _score_run(self, own: range, batches: Iterable[Batch]) -> None:
        """Rank 0 adds its scores at once, and the others pack theirs. Raises CannotShare, on rank 0 after its run."""
        if not self._computes:
            return
        if self._tracker and not self._is_first:
            self._tracker.reset()
        scores = []
        state = None
        for number, batch in zip(own, batches, strict=True):
            if number == own[-1]:  # earlier batches may fill caches
                state = describe_state(self.module)
            for score in self._score(number, batch):
                if self._is_first:
                    self._evaluation.add(score)
                else:
                    scores.append(self._keep(score))
        if state is not None and state != describe_state(self.module):
            raise CannotShare("the model keeps a state from one batch to the next")
        if not self._is_first:
            self._outbox = [pack([scores, self._tracker and self._tracker.read_validation()])]

    def _keep(self, score: BatchScore) -> BatchScore:
        """The score with only what `Evaluation.add` reads."""
        result = score.result
        output, labels = _copy_tensors((result.output, result.labels)) if self._needs_outputs else (None, None)
        return score._replace(result=StepResult(output, labels, None, result.weight, dict(result.numbers)))

    async def _collect(self) -> None:
        """Add the other ranks' scores on rank 0, one rank at a time."""
        fault = None
        for channel in self._channels:
            if not self._is_first:
                await channel.send(self._outbox.pop())
                continue
            message = await channel.receive_all()  # also after a fault, since the sender waits for that
            fault = fault or try_call(partial(self._add_message, message))[1]
        await raise_on_all(self.transport, fault)

    def _add_message(self, message: bytes) -> None:
        scores, tracked = unpack(message, self._staging.device)
        for score in scores:
            self._evaluation.add(score)
        if self._tracker:
            self._tracker.add_validation(tracked)

    def _finish(self, done: int) -> dict[str, float]:
        """On rank 0, score the batches from number `done` on, and compute the result."""
        rest = chain(self._read_ahead, self._stream) if self._sends_batches else self._loader.iter_batches(1, done)
        for number, batch in enumerate(rest, done):
            for score in self._score(number, batch):
                self._evaluation.add(score)
        return self._evaluation.compute()
