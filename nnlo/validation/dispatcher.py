"""Rank 0's end of a validation with assistants: it makes the pass itself, and hands pieces to workers that wait.

Rank 0 and a worker (see `assistant`) take turns on a channel of their own. Rank 0 sends a REQUEST with the number of
the pass as its `version`, a span of batches, and the room for the answer as its `samples`. The worker answers with a
BLOB: the scores of these batches, or why it has none. The first request of a pass has no span: it announces the
weights, and is answered with the digest of `CHECK_BATCH`. A STOP ends the exchange, after the run's last validation.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch

from nnlo.comm import tags
from nnlo.comm.base import Channel, SendRequest, Transport, Waitable
from nnlo.comm.messages import Header, Kind
from nnlo.data.loader import BatchLoader
from nnlo.errors import PeerLost
from nnlo.logs import LOG
from nnlo.model import Loss, Metric
from nnlo.model.inspect.fingerprint import describe_state
from nnlo.model.step.evaluation import BatchScore, Evaluation
from nnlo.model.step.modes import eval_mode
from nnlo.runtime.watchdog import VALIDATION, watched
from nnlo.storage.serialize import deserialize
from nnlo.tensors.flat import HEADER_BYTES, Arena, Layout
from nnlo.tensors.structure import list_arrays
from nnlo.validation.messages import CHECK_BATCH, compute_digest, pack_plain_score, unpack_score
from nnlo.validation.model import ValidationModel

#: No worker is invited to a validation that would end within this many seconds anyway.
_MIN_SECONDS = 0.1
#: Sending the weights to all workers is to take at most half of the time that is left, at this rate (1 Gbit/s).
_BYTES_PER_SECOND = 1.25e8
#: Seconds between two checks whether to invite workers.
_POLL_SECONDS = 0.02
#: The least room for an answer.
_ANSWER_BYTES = 1 << 18
#: Room in a message for what a score holds besides outputs and labels, and for each further number of a step.
_SCORE_BYTES = 1024
_NUMBER_BYTES = 128
#: The most bytes of outputs and labels that rank 0 may have to keep until it comes to their batches.
_MAX_KEPT_BYTES = 1 << 30


@dataclass
class _Link:
    """The connection to one worker: a channel for requests and answers, and one for the weights."""

    channel: Channel
    weights: Channel
    version: int = 0  # the last pass that the worker was invited to
    is_asked: bool = False  # whether its answer is due


class PieceDispatcher:
    """Hands out pieces of a validation to the workers that wait for it.

    It never waits for a worker. A worker that is lost, fails or computes other bits than rank 0 is not asked again.

    Args:
        transport: The group of rank 0 and the workers.
        workers: The workers that may be asked. They wait for `dismiss` at the end.

    Attributes:
        assisting: The workers that have sent scores for the last validation.
        fault: Why a worker is not asked again; empty if all are.
    """

    def __init__(self, transport: Transport, workers: Sequence[int], batches: int, layout: Layout) -> None:
        self._transport = transport
        self._workers = workers
        self._usable = list(workers)
        self._batches = batches
        self._layout = layout
        self._weights_bytes = Arena.nbytes(layout, 0)
        self._links: dict[int, _Link] = {}
        self._pass: SharedPass | None = None
        self._version = 0
        self._is_sharing = False
        self._weights: Arena | None = None
        self._sends: list[SendRequest] = []
        self.assisting: set[int] = set()
        self.fault = ""

    def begin(self, can_share: bool) -> bool:
        """Begin a validation; returns whether its passes are to come from `begin_pass`."""
        self._pass = None
        self.assisting.clear()
        self._is_sharing = can_share and bool(self._usable)
        return self._is_sharing

    def begin_pass(self, model: ValidationModel) -> SharedPass:
        """The next pass over the validation data; called on the validation thread. Scores for the last are dropped."""
        self._version += 1
        self._pass = SharedPass(self._version, model, self._batches, self._transport.clock)
        return self._pass

    async def wait(self, sources: Sequence[Waitable], deadline: float | None = None) -> list[Waitable]:
        """Wait until one of `sources` is ready or until `deadline`, and hand out pieces meanwhile."""
        transport = self._transport
        if not self._is_sharing:
            return await transport.wait(sources, deadline)
        while not (ready := [source for source in sources if source.ready]):
            if deadline is not None and transport.clock() >= deadline:
                break
            if shared := self._pass:
                for link in self._asked_links():
                    if link.channel.ready:
                        self._receive(link, shared)
                self._hand_out(shared)
            channels = [link.channel for link in self._asked_links()] if shared else []
            await transport.wait([*sources, *channels], transport.clock() + _POLL_SECONDS)
        return ready

    def _asked_links(self) -> list[_Link]:
        return [link for link in self._links.values() if link.is_asked]

    def dismiss(self) -> None:
        """Tell the workers that no validation follows."""
        for peer in self._workers:
            link = self._links.get(peer)
            channel = link.channel if link else self._transport.channel(peer, tags.VALIDATION, HEADER_BYTES)
            channel.send_header(Header(Kind.STOP))

    def _hand_out(self, shared: SharedPass) -> None:
        """Give a request to each worker that has none. Pieces shrink, so that all ranks end at about the same time."""
        if shared.digest is None:
            return
        for peer in self._usable:
            link = self._links.get(peer)
            if link and link.is_asked:
                continue
            if link is None or link.version != shared.version:
                sending_seconds = (shared.invited + 1) * self._weights_bytes / _BYTES_PER_SECOND
                if shared.invited < shared.batches_left and shared.seconds_left > _MIN_SECONDS + 2 * sending_seconds:
                    self._invite(peer, shared)
            elif left := shared.batches_left:
                fitting = len(link.channel.incoming) // (2 * shared.score_bytes)
                count = max(1, min(fitting, left // (2 * (shared.invited + 1))))
                self._request(link, shared.assign(count), count)

    def _invite(self, peer: int, shared: SharedPass) -> None:
        """Send a worker the weights, with which it is to compute the batch that is compared."""
        if peer not in self._links:
            channel = self._transport.channel(peer, tags.VALIDATION, max(_ANSWER_BYTES, 4 * shared.score_bytes))
            self._links[peer] = _Link(channel, self._transport.channel(peer, tags.VALIDATION_WEIGHTS, HEADER_BYTES))
        link = self._links[peer]
        if self._weights is None or not shared.invited:
            if self._weights is None or not all(send.ready for send in self._sends):
                self._weights = Arena(self._layout, 0, self._transport.alloc(self._weights_bytes))
            self._sends.clear()
            shared.model.copy_to(self._weights)
            Header(Kind.WEIGHTS, nbytes=self._weights_bytes).write(self._weights.memory)
        shared.invited += 1
        link.version = shared.version
        self._request(link, 0, 0)
        self._sends.append(link.weights.isend(self._weights.storage, self._weights_bytes))

    def _request(self, link: _Link, first: int, count: int) -> None:
        room = len(link.channel.incoming)
        link.channel.post_recv()
        link.channel.send_header(Header(Kind.REQUEST, version=link.version, samples=room, first=first, count=count))
        link.is_asked = True

    def _receive(self, link: _Link, shared: SharedPass) -> None:
        link.is_asked = False
        peer = link.channel.peer
        try:
            header = link.channel.recv_header()
        except PeerLost:  # the exchange of updates reports it
            self._usable.remove(peer)
            return
        answer = deserialize(link.channel.incoming[HEADER_BYTES : header.nbytes].numpy().tobytes(), f"peer {peer}")
        fault = answer.get("fault")
        if header.version == shared.version:
            shared.scores.update(enumerate(map(unpack_score, answer.get("scores", ())), header.first))
            if answer.get("scores"):
                self.assisting.add(peer)
            if answer.get("digest", shared.digest) != shared.digest:
                fault = "its results differ from those of rank 0"
        if fault:
            self._usable.remove(peer)
            self.fault = f"rank {self._transport.rank_in_job(peer)} takes no part in validation: {fault}"
            LOG.info("%s", self.fault)


@dataclass(eq=False)
class SharedPass:
    """One pass over the validation data, in which workers may compute some of the batches.

    The validation thread adds all batches in their order, while the main thread assigns pieces from the end.

    The pass computes each batch whose score is missing when it comes to it. So it never waits for a worker, and errors
    in the data or the model are raised here. The threads need no lock: at worst, a batch is computed twice.

    Attributes:
        version: Counts the passes of the run, from 1.
        invited: The number of workers that have been sent the weights.
        scores: What workers have computed, by the number of the batch.
        digest: The digest of `CHECK_BATCH`; None before it is computed, and if this pass cannot be shared.
        score_bytes: About the size of a score in a message.
    """

    version: int
    model: ValidationModel
    batches: int
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        self.invited = 0
        self._position = 0
        self._first_assigned = self.batches
        self._seconds_per_batch = 0.0
        self.scores: dict[int, BatchScore] = {}
        self.digest: str | None = None
        self.score_bytes = 0

    @property
    def batches_left(self) -> int:
        """The batches that are not assigned, and that rank 0 would not begin before a worker is done with them."""
        return max(0, self._first_assigned - self._position - 2)

    @property
    def seconds_left(self) -> float:
        """The time that rank 0 would need for the batches that are left; 0 until that is known."""
        return self.batches_left * self._seconds_per_batch

    def assign(self, count: int) -> int:
        """Assign the last `count` of the batches that are left; returns the first of them."""
        self._first_assigned -= count
        return self._first_assigned

    def run(
        self, loader: BatchLoader, loss: Loss, metrics: Sequence[Metric], is_cancelled: Callable[[], bool]
    ) -> Generator[int, None, dict[str, float]]:
        """Evaluate the model. Yields the samples computed here for each batch, and returns the means."""
        module = self.model.module
        evaluation = Evaluation(loss, metrics)
        began = 0.0
        with eval_mode(module):
            for number in range(self.batches):
                if is_cancelled():
                    break
                self._position = number
                if number <= CHECK_BATCH:  # the first batch also reads files and fills caches
                    began = self.clock()
                else:
                    self._seconds_per_batch = (self.clock() - began) / (number - CHECK_BATCH)
                samples = 0
                with torch.no_grad(), watched(VALIDATION):
                    if (score := self.scores.pop(number, None)) is None:
                        batch = next(loader.iter_batches(0, number, self.batches))
                        samples = batch.samples
                        state = describe_state(module) if number == CHECK_BATCH else None
                        score = evaluation.score(module, batch.x, batch.y, samples)
                        del batch  # the next batch may reuse its memory
                        if state is not None and state == describe_state(module):
                            self._allow_sharing(score, metrics)
                    evaluation.add(score)
                yield samples
        return evaluation.compute()

    def _allow_sharing(self, score: BatchScore, metrics: Sequence[Metric]) -> None:
        with suppress(TypeError, RuntimeError):  # outputs that cannot be sent or compared
            output_bytes = sum(array.nbytes for array in list_arrays(pack_plain_score(score, metrics)))
            self.score_bytes = output_bytes + _SCORE_BYTES + _NUMBER_BYTES * len(score.result.numbers)
            if output_bytes * self.batches <= _MAX_KEPT_BYTES:
                self.digest = compute_digest(score)
