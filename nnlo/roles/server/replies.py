"""The master's answers to its workers: centre weights, results of a step, and ranges of batches."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

from nnlo.algos import ServerAlgorithm
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.data.scheduler import BatchScheduler, BatchSpan
from nnlo.logs import LOG
from nnlo.roles.compute.prefetch import DEPTH
from nnlo.roles.server.links import WorkerLink
from nnlo.roles.server.send_buffers import SendBuffer
from nnlo.roles.server.store import ParameterStore
from nnlo.roles.server.wire import WireFormat
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.recorder import Recorder

#: The requests of workers, and the kind of answer that brings them weights; None if they only want batches.
QUESTIONS: dict[Kind, Kind | None] = {Kind.HELLO: Kind.WEIGHTS, Kind.REQUEST: Kind.REPLY, Kind.IDLE: None}


@dataclass(frozen=True, eq=False)
class Reply:
    """An answer that workers wait for; those behind one link that wait for the same object get it in one message.

    It has `nbytes` bytes. Its body, if it has one, is what a step has left in `pinned`, or else the centre weights at
    the time of sending. `clock` is the value of the master's clock that it reports; None for that at the time of
    sending.
    """

    kind: Kind
    nbytes: int
    clock: int | None = None
    pinned: SendBuffer | None = None


STOP = Reply(Kind.STOP, HEADER_BYTES)
NOTHING = BatchSpan(0, 0, 0)
Outbox: TypeAlias = "dict[tuple[WorkerLink, Reply], dict[int, Header]]"


def low_water(algorithm: ServerAlgorithm) -> int:
    """A worker with fewer batches left than this is dealt more."""
    return max(2 * algorithm.sync_every, DEPTH)


def starts_again(algorithm: ServerAlgorithm, header: Header) -> bool:
    """Whether the sender of an update that was not applied starts again from the centre weights."""
    if algorithm.pull_first and header.nbytes > HEADER_BYTES:
        return False
    if header.flags & Flag.UNREAD:
        return algorithm.follows
    return algorithm.reply_is_weights or (header.samples > 0 and not algorithm.lockstep)


class ReplyQueue:
    """Answers the workers in `parked`, which maps each to its answer; ranges of batches are added as workers need them.

    A worker that is out of batches waits until it can be dealt some. While `saving`, all workers are asked to send
    their state for a checkpoint; `owed`: answers with weights that have to wait until that is done.
    """

    def __init__(
        self, algorithm: ServerAlgorithm, dealer: BatchScheduler, stepper: ParameterStore, recorder: Recorder,
        links: Mapping[int, WorkerLink], wires: WireFormat,
    ) -> None:  # fmt: skip
        self._algorithm, self._dealer = algorithm, dealer
        self._stepper, self._recorder, self._links = stepper, recorder, links
        self._low_water = low_water(algorithm)
        weights_bytes, reply_bytes = wires.told_bytes
        self._range = Reply(Kind.REPLY, HEADER_BYTES)
        self._whole = {kind: Reply(kind, weights_bytes) for kind in (Kind.WEIGHTS, Kind.REPLY)}
        self.move = Reply(Kind.REPLY, reply_bytes)
        self.parked: dict[int, Reply] = {}
        self._clock, self._stopping = 0, False
        self.saving = False
        self.owed: dict[int, Reply] = {}

    def drop(self, peer: int) -> None:
        """Forget a worker that is gone."""
        self.owed.pop(peer, None)
        answer = self.parked.pop(peer, None)
        if answer and answer.pinned:
            answer.pinned.owed -= 1

    def answer(self, kind: Kind | None) -> Reply:
        """The answer with the centre weights, as a reply or to start from; for None, one that only deals batches."""
        return self._whole[kind] if kind else self._range

    def unmoved(self, header: Header) -> Reply | None:
        """The answer to an update that was not applied; None if its sender expects none."""
        if self._algorithm.pull_first and header.nbytes > HEADER_BYTES:
            return None
        if header.flags & Flag.UNREAD and self._algorithm.reply_is_move:
            return self.move
        return self.answer(Kind.WEIGHTS if starts_again(self._algorithm, header) else None)

    def moved(self, pinned: SendBuffer | None, clock: int) -> Reply | None:
        """The answer to the updates of a step taken at `clock`; None if their senders expect none."""
        if self._algorithm.pull_first:
            return None
        if self._algorithm.lockstep:
            return replace(self.move, clock=clock, pinned=pinned)
        return replace(self.move, pinned=pinned) if pinned else self.move

    def serve(self, clock: int, stopping: bool, pending: Container[int]) -> None:
        """Answer the parked workers that need not wait longer; `pending` are those whose update waits for a step."""
        if not self.parked or (self._algorithm.synchronous and not self.saving and self._silent(pending)):
            return
        self._clock, self._stopping = clock, stopping or self._dealer.finished
        outbox: Outbox = {}
        moved = True
        while moved:  # in lockstep, workers without a batch are answered once another has one
            moved = False
            for peer in sorted(self.parked):
                if self._reply(peer, self.parked[peer], outbox):
                    del self.parked[peer]
                    moved = self._algorithm.lockstep
        last = dict(outbox.keys())
        for (link, answer), headers in outbox.items():
            self._send(link, answer, headers, Flag.NONE if answer is last[link] else Flag.MORE)

    def _silent(self, pending: Container[int]) -> bool:
        """Whether a worker has yet to ask for its share of an epoch: shares go by rank, not by who asks first."""
        return self._algorithm.pull_first and any(
            peer not in self.parked and peer not in pending and not self._dealer.outstanding(peer)
            for peer in self._links
        )

    def _reply(self, peer: int, answer: Reply, outbox: Outbox) -> bool:
        """Put the answer, perhaps with a range of batches, or a stop into `outbox`; False if the worker has to wait."""
        if self.saving:
            self._show(peer, answer, outbox)
            return True
        if self._stopping:
            if answer.pinned:
                answer.pinned.owed -= 1
            outbox.setdefault((self._links[peer], STOP), {})[peer] = Header(Kind.STOP)
            return True
        outstanding = self._dealer.outstanding(peer)
        dealt = self.deal(peer, outstanding)
        if not outstanding and dealt is None and not (self._algorithm.lockstep and self._dealer.busy):
            return False
        outbox.setdefault((self._links[peer], answer), {})[peer] = self.header(answer, self._clock, dealt or NOTHING)
        return True

    def deal(self, peer: int, left: int) -> BatchSpan | None:
        """More batches for a worker that has `left`, if it needs some and there are any."""
        dealer, spare = self._dealer, left - self._low_water
        dealt = dealer.grant(peer) if spare < dealer.most_ahead and spare < dealer.ahead(peer) else None
        if dealt:
            LOG.debug("worker %d: epoch %d, batches %d to %d", peer, dealt.epoch + 1, dealt.first, dealt.stop - 1)
        return dealt

    def _show(self, peer: int, answer: Reply, outbox: Outbox) -> None:
        """Ask a worker for its state. One without batches gets the weights later, as they are when it is dealt some."""
        if self._algorithm.catches_up and not answer.pinned and not self._dealer.outstanding(peer):
            self.owed[peer], answer = answer, self._range
        header = replace(self.header(answer, self._clock, NOTHING), flags=Flag.SAVE)
        outbox.setdefault((self._links[peer], answer), {})[peer] = header

    def shown(self, peer: int) -> None:
        """A worker has sent its state: it waits for the weights that it is owed, or only for batches."""
        self.parked[peer] = self.owed.pop(peer, self._range)

    def header(self, answer: Reply, clock: int, dealt: BatchSpan) -> Header:
        """The header of an answer that is sent at `clock`."""
        version, samples = self._stepper.version, clock if answer.clock is None else answer.clock
        return Header(answer.kind, Flag.NONE, version, samples, answer.nbytes, dealt.epoch, dealt.first, dealt.count)

    def _send(self, link: WorkerLink, answer: Reply, headers: Mapping[int, Header], flags: int) -> None:
        """Send one answer to workers behind one link, as one message."""
        opening = link.opening(headers, flags)
        if answer.pinned:
            answer.pinned.owed -= len(headers) - 1
            self._stepper.send(link.channel, opening, answer.pinned)
        elif answer.nbytes > HEADER_BYTES:
            self._stepper.send_centre(link.channel, opening, headers, answer.kind is Kind.WEIGHTS)
        else:
            link.channel.tell(opening)
        if answer is not STOP:
            self._recorder.replied(next(iter(headers)), opening.nbytes)
