"""A worker's end of a shared validation: it computes pieces while it waits for rank 0 (see `dispatcher`)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.data.loader import BatchLoader
from nnlo.errors import PeerLost, TrainingError, describe_error
from nnlo.io_errors import raise_if_io_error
from nnlo.model.step.evaluation import Evaluation
from nnlo.model.step.modes import eval_without_grad
from nnlo.roles.context import RankContext
from nnlo.runtime.rng import has_random_draws
from nnlo.storage.serialize import serialize
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.flat import HEADER_BYTES, Arena
from nnlo.tensors.loss_modules import get_loss_modules
from nnlo.tensors.named import list_parts
from nnlo.tensors.placement import HOST, copy_to, on_host
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.messages import CHECK_BATCH, compute_digest, pack_plain_score
from nnlo.validation.model import SecondValidationModel

#: A worker listens for pieces only once it has waited this many seconds, so that ordinary exchanges cost no more.
_PATIENCE_SECONDS = 0.02
#: The most characters of an error that rank 0 is told.
_FAULT_LENGTH = 500


class PieceScorer:
    """Computes pieces with the worker's model, but with rank 0's weights, and with copies of the loss and the metrics.

    A worker on a device uses a copy of the model on the CPU: only a rank 0 that validates on its CPU asks.
    """

    def __init__(self, job: JobPlan, context: RankContext) -> None:
        self._job = job
        self._context = context
        self.cancelled = False  # set to end a piece after the current batch
        self._model: SecondValidationModel | None = None

    @cached_property
    def _evaluation(self) -> Evaluation:
        model = {id(part): part for part in list_parts(self._context.module)}
        return Evaluation(*copy_to((self._job.loss, self._job.metrics), HOST, model))

    @cached_property
    def _loader(self) -> BatchLoader:
        data = self._context.val_data
        assert data is not None
        return data.open_loader(self._context.layout.input_dtype, is_shared=True)

    def answer(self, request: Header, weights: Arena | None) -> bytes:
        """Compute the answer to a request; `weights` come with one that has no span. Do not train meanwhile."""
        answer: dict[str, Any] = {}
        try:
            if has_random_draws(partial(self._compute, request, weights, answer)):
                raise TrainingError("it draws random numbers")
            while len(data := serialize(answer)) > request.samples - HEADER_BYTES:
                answer["scores"].pop()
            return data
        except Exception as error:  # if the fault is not this rank's own, rank 0 raises it when it comes to the batch
            raise_if_io_error("validating", error)
            return serialize({"fault": describe_error(error)[:_FAULT_LENGTH]})
        finally:
            self._context.watchdog.end()

    def _compute(self, request: Header, weights: Arena | None, answer: dict[str, Any]) -> None:
        self._context.watchdog.begin()
        if self._model is None:  # it computes with the weights where they arrive
            assert weights is not None
            if self._context.device != HOST and get_loss_modules(self._context.module).roots:
                raise TrainingError("the worker's loss has its buffers on a GPU")
            self._model = SecondValidationModel(on_host(self._context.module), self._context.layout, weights.vector)
        module = self._model.module
        evaluation = self._evaluation
        span = (CHECK_BATCH, CHECK_BATCH + 1)
        if request.count:
            span = (request.first, request.first + request.count)
        with self._model.turn.take(), eval_without_grad(module), redirect_default_device(HOST):
            if weights is not None:
                self._model.copy_from(weights)
            for batch in self._loader.iter_batches(0, *span):
                score = evaluation.score(module, batch.x, batch.y, batch.samples)
                if request.count:
                    answer.setdefault("scores", []).append(pack_plain_score(score, self._job.metrics))
                else:
                    answer["digest"] = compute_digest(score)
                del batch, score  # the next batch may reuse their memory
                if self.cancelled:
                    return
                self._context.watchdog.begin()


class ValidationAssistant:
    """Computes pieces of a validation on a worker, when rank 0 asks for them through the exchange group.

    It does so on a background thread, as rank 0 does, since the rounding depends on torch's threads.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        assert context.val_data is not None
        self._transport = transport
        self._layout = context.layout
        self._batch_samples = (context.val_data.samples or 0) / context.val_data.batches
        self._scorer = PieceScorer(job, context)
        self._outgoing: Tensor | None = None
        self._is_dismissed = False

    @cached_property
    def _requests(self) -> Channel:
        channel = self._transport.channel(self._transport.peers[tags.MASTER], tags.VALIDATION, HEADER_BYTES)
        channel.post_recv()
        return channel

    @cached_property
    def _weights(self) -> Channel:
        return self._transport.channel(self._requests.peer, tags.VALIDATION_WEIGHTS, Arena.nbytes(self._layout, 0))

    async def wait(self, transport: Transport, sources: Sequence[Waitable]) -> list[Waitable]:
        """Wait until one of `sources` is ready, and compute pieces meanwhile. Raises PeerLost if rank 0 is lost."""
        ready = await transport.wait(sources, transport.clock() + _PATIENCE_SECONDS)
        while not ready:
            listened = [] if self._is_dismissed else [self._requests]
            ready = [source for source in await transport.wait([*sources, *listened]) if source not in listened]
            if not ready:
                await self._answer_request(sources)
        return ready

    async def serve_until_dismissed(self) -> None:
        """Take part in the validations that are left when training has ended. Raises PeerLost if rank 0 is lost."""
        while not self._is_dismissed:
            await self._transport.wait([self._requests])
            await self._answer_request([])

    async def _answer_request(self, sources: Sequence[Waitable]) -> None:
        """Answer the request that has arrived; with only a part of its piece, if one of `sources` becomes ready."""
        transport = self._transport
        request = self._requests.recv_header()
        if request.kind is Kind.STOP:
            self._is_dismissed = True
            return
        self._requests.post_recv()
        weights = None
        if not request.count:
            self._weights.post_recv()
            await transport.wait([self._weights])
            self._weights.recv_header()
            weights = Arena(self._layout, 0, self._weights.incoming)
        self._scorer.cancelled = False
        samples = round(max(1, request.count) * self._batch_samples)
        task = transport.offload(partial(self._scorer.answer, request, weights), "validation", samples)
        with suppress(PeerLost):  # of a collective, which raises it again in the next wait
            await transport.wait([task, self._requests, *sources])
        self._scorer.cancelled = True
        await transport.wait([task])
        answer = task.result()
        # Rank 0 has received the last answer, or it would not have asked again, so its memory can be reused.
        if self._outgoing is None:
            self._outgoing = self._transport.alloc(request.samples)
        header = Header(Kind.BLOB, version=request.version, nbytes=HEADER_BYTES + len(answer), first=request.first)
        self._outgoing.numpy().data[HEADER_BYTES : header.nbytes] = answer
        self._requests.send(header, self._outgoing)
