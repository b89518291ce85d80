"""A pass that several ranks share, with the result of one process.

In each round, every rank scores a run of consecutive batches. Rank 0 takes the first run, and sends each helper a
`RunRequest` for another. It adds all scores in the order of the batches. So no batch is padded or cut, and a metric
such as AUC sees each output once. Batches that only rank 0 can read, as those of a generator, come with the request.

A helper answers each request with a BLOB of scores, or with a STOPPED that says why it has none: the model keeps a
state between batches, outputs cannot be pickled, or a batch has failed. Rank 0 then drops the answers of that round,
and goes on alone from the end of its own run. So it raises any error of the data or the model itself.
If a helper is lost, rank 0 scores that helper's run too.

If any rank runs out of device memory, rank 0 alone decides to begin again in smaller batches. Each request has their
size, so a helper needs no other message.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import NamedTuple

import torch

from nnlo.comm.messages import Kind
from nnlo.data.loader import Batch
from nnlo.errors import PeerLost, describe_error
from nnlo.model.inspect.fingerprint import describe_state
from nnlo.model.step.evaluation import BatchScore
from nnlo.runtime.out_of_memory import find_out_of_memory
from nnlo.runtime.watchdog import watched_batches
from nnlo.storage.blob_channel import BlobChannel
from nnlo.validation.messages import (
    CannotShare,
    copy_tensors,
    needs_outputs,
    pack,
    pack_score,
    trim_score,
    unpack,
    unpack_score,
)
from nnlo.validation.scorer import BatchFallback, Scorer

#: A helper keeps about this many bytes of outputs until rank 0 takes them.
KEPT_BYTES = 64 << 20
#: The batches of a run while the size of their outputs is not known, and however large they are.
SHORT_RUN = 2
#: The batches of a run if rank 0 sends them.
SENT_RUN = 4

STATEFUL = "the model keeps a state between batches: store nothing in eval mode, and give metric objects as metrics="
STATEFUL_LOSS = "the loss keeps a state between batches: store nothing in it under torch.no_grad()"
OUT_OF_MEMORY = "another rank has run out of device memory: give a smaller --val-batch (val_batch)"
NOT_ADDITIVE = "the state of a Keras metric is no sum: keep only totals in its variables"


class RunRequest(NamedTuple):
    """Asks a helper for the scores of a run. `batches` is None if the helper reads them itself, by `batch_size`."""

    numbers: range
    batches: list[Batch] | None
    batch_size: int | None = None


class SharedEvaluation:
    """Rank 0's part in a pass.

    Args:
        scorer: Scores rank 0's batches, and adds up all scores.
        helpers: A channel to each other rank that computes.
        epoch: The loader's epoch. A generator starts over only for a new one.

    Attributes:
        helpers: The channels of the helpers that are not lost.
        obstacle: Why rank 0 has gone on alone; empty if it has not.
        ranks: The most ranks whose scores were used in one round.
    """

    def __init__(self, scorer: Scorer, data: BatchFallback, helpers: Sequence[BlobChannel], epoch: int = 1) -> None:
        self._scorer = scorer
        self._data = data
        self._loader = data.open_loader()
        self._loader.pin_for(scorer.device)
        self._batches = data.plan.batches  # 0 unless every rank can read any batch
        self._epoch = epoch
        self._done = 0
        self._read_ahead: list[Batch] = []  # the batches from number `_done` on, if rank 0 sends them
        self._run_length = SHORT_RUN if needs_outputs(scorer.metrics) else self._batches
        self.helpers = list(helpers)
        self.ranks = 1
        self.obstacle = ""
        if helpers and scorer.tracker and not scorer.tracker.is_additive:
            self.obstacle = NOT_ADDITIVE

    async def run(self, first: int = 0) -> dict[str, float]:
        """Score the batches from number `first` on; returns the loss and the metrics by name.

        After an exception, the helpers wait for the next request, so another pass may follow.
        """
        self._done = first
        try:
            while self.helpers and not self.obstacle and (count := self._begin_round()):
                await self._run_round(count)
        except CannotShare as reason:
            if str(reason) == OUT_OF_MEMORY and self._data.can_shrink:
                raise torch.OutOfMemoryError(OUT_OF_MEMORY) from None
            self.obstacle = str(reason)
        unread = self._loader.iter_batches(self._epoch, self._done + len(self._read_ahead))
        return self._scorer.finish(chain(self._read_ahead, unread), self._done)

    def _begin_round(self) -> int:
        """Return the number of batches in the next round. Runs are long, so that a rank reads few chunks and files."""
        ranks = 1 + len(self.helpers)
        if self._batches:
            return min(self._batches - self._done, self._run_length * ranks)
        stream = islice(self._loader.iter_batches(self._epoch, self._done), SENT_RUN * ranks)
        self._read_ahead = [copy_tensors(batch) for batch in watched_batches(stream)]
        return len(self._read_ahead)

    async def _run_round(self, count: int) -> None:
        """Score the next `count` batches. Raises CannotShare."""
        own, *others = _divide(self._done, count, min(count, 1 + len(self.helpers)))
        requests = [pack(self._make_request(run)) for run in others]
        asked = dict(zip(self.helpers, others, strict=False))
        for channel, request in zip(asked, requests, strict=True):
            with suppress(PeerLost):  # which the answer shows again
                await channel.send(request)
        try:
            self._add_own(own)
            for channel in asked:  # no scores are added unless all answers begin with scores
                with suppress(PeerLost):
                    if await channel.peek_kind() is Kind.STOPPED:
                        reason = await channel.receive_all()
                        del asked[channel]
                        raise CannotShare(reason.decode())
            for channel in list(asked):
                await self._add_answer(channel, asked.pop(channel))
        except Exception:
            for channel in asked:  # a helper waits until its answer is taken
                await channel.discard()
            raise
        self.ranks = max(self.ranks, 1 + min(len(others), len(self.helpers)))

    def _make_request(self, run: range) -> RunRequest:
        if self._batches:
            return RunRequest(run, None, self._data.size)
        return RunRequest(run, self._read_ahead[run.start - self._done : run.stop - self._done])

    def _add_own(self, run: range) -> None:
        """Score the next run on this rank. Raises CannotShare afterwards."""
        batches = self._make_request(run).batches or self._loader.iter_batches(self._epoch, run.start, run.stop)
        self._advance(run)
        _score_run(self._scorer, run, batches, self._scorer.evaluation.add)

    async def _add_answer(self, channel: BlobChannel, run: range) -> None:
        """Add a helper's scores for the next run."""
        try:
            message = await channel.receive_all()
        except PeerLost:
            self.helpers.remove(channel)
            self._add_own(run)
            return
        scorer = self._scorer
        scores, tracked = unpack(message, scorer.device)
        for score in scores:
            scorer.evaluation.add(unpack_score(score, scorer.device))
        if scorer.tracker:
            scorer.tracker.add_validation(tracked)
        self._advance(run)
        self._run_length = max(SHORT_RUN, KEPT_BYTES * len(run) // len(message))

    def _advance(self, run: range) -> None:
        self._done = run.stop
        del self._read_ahead[: len(run)]


async def dismiss_helpers(helpers: Iterable[BlobChannel]) -> None:
    """On rank 0, end `serve_requests` on the helpers."""
    for channel in helpers:
        with suppress(PeerLost):
            await channel.send(b"", Kind.STOP)


async def serve_requests(channel: BlobChannel, scorer: Scorer, data: BatchFallback) -> None:
    """A helper's part in a pass. The caller sets eval mode, and restores the random generators."""
    while request := await channel.receive_all():
        with torch.no_grad():
            answer, kind = _answer_request(request, scorer, data)
        await channel.send(answer, kind)


def _answer_request(message: bytes, scorer: Scorer, data: BatchFallback) -> tuple[bytes, Kind]:
    """On a helper, score the run that `message` asks for; returns the answer and its kind."""
    scores: list[BatchScore] = []
    try:
        run, batches, batch_size = unpack(message, scorer.device)
        if batches is None:
            loader = data.open_loader(batch_size)
            loader.pin_for(scorer.device)
            batches = loader.iter_batches(1, run.start, run.stop)
        if scorer.tracker:
            scorer.tracker.reset()
        _score_run(scorer, run, batches, lambda score: scores.append(trim_score(score, scorer.metrics)))
        tracked = scorer.tracker and scorer.tracker.read_validation()
        return pack([list(map(pack_score, scores)), tracked], scorer.device), Kind.BLOB
    except CannotShare as reason:
        return str(reason).encode(), Kind.STOPPED
    except Exception as error:
        if find_out_of_memory(error):
            return OUT_OF_MEMORY.encode(), Kind.STOPPED
        return f"a batch has failed on another rank ({describe_error(error)})".encode(), Kind.STOPPED


def _score_run(scorer: Scorer, run: range, batches: Iterable[Batch], take: Callable[[BatchScore], None]) -> None:
    """Hand each score of a run to `take`. Raises CannotShare afterwards if its last batch has changed a module."""
    modules = {STATEFUL: scorer.module}
    if isinstance(scorer.loss.function, torch.nn.Module):
        modules[STATEFUL_LOSS] = scorer.loss.function
    states = {}
    numbers = iter(run)  # `zip` would keep a batch while the next is read
    for batch in watched_batches(batches):
        number = next(numbers)
        if number == run[-1]:  # earlier batches may fill caches
            states = {reason: describe_state(module) for reason, module in modules.items()}
        scorer.hand_scores(number, batch, take)
        del batch
    if (missing := next(numbers, None)) is not None:
        raise ValueError(f"the data have ended before batch {missing}")
    for reason, module in modules.items():
        if states[reason] != describe_state(module):
            raise CannotShare(reason)


def _divide(first: int, count: int, ranks: int) -> list[range]:
    """Runs of nearly equal length; that of the first rank is never shorter than another."""
    ends = [first + math.ceil(count * place / ranks) for place in range(ranks + 1)]
    return list(map(range, ends, ends[1:]))
