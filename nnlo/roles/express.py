"""The master's short way with a routine update: step, reply, and only then keep the books.

Nearly all updates of an asynchronous training are routine: they are applied as they are, their worker has further
batches, and nothing else is due. `Master` comes to the same result for them, but first looks for all that might have
to happen between a step and its reply, which takes several times as long as the step of a small model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nnlo.comm.messages import Header, Kind
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.context import RankContext
from nnlo.roles.server.links import WorkerLink
from nnlo.roles.server.replies import NOTHING
from nnlo.roles.server.store import ReceivedUpdate
from nnlo.training.job import Job

if TYPE_CHECKING:
    from nnlo.roles.server.master import Master


def suits(job: Job, setup: RankContext) -> bool:
    """Whether each message brings one worker's update, for a step of its own, after which the centre is the reply."""
    server = job.server
    if setup.centre or job.topology.masters > 1 or job.replay.replay is not None:
        return False
    if server.synchronous or server.lockstep or server.answers_before or server.answers_merged:
        return False
    return server.catches_up and (server.reply_is_move or server.reply_wire(setup.layout) is None)


class Express:
    """Serves the routine updates of a job that `suits`."""

    def __init__(self, master: Master) -> None:
        self._master = master

    def serves(self, link: WorkerLink, header: Header) -> bool:
        """Apply and answer the message that has arrived, if it is a routine update; otherwise, change nothing."""
        master, peer = self._master, link.channel.peer
        if header.kind is not Kind.UPDATE or header.flags or not header.samples:
            return False
        left, lineage = master.dealer.outstanding(peer) - header.count, master.stepper.lineage(peer, header)
        if left <= 0 or self._eventful(header) or not master.stepper.accepts(lineage):
            return False
        one = ReceivedUpdate(lineage, header, link.arena(peer), link.sums(peer))
        self._step(one)
        self._reply(link, master.answers.deal(peer, left) or NOTHING)
        self._book(one)
        return True

    def _eventful(self, header: Header) -> bool:
        """Whether the step with this update would reach a point of the run, a checkpoint or the end."""
        master, marks = self._master, self._master.milestones.marks
        return (
            master.stopping
            or master.owner.stop_at_once
            or master.answers.saving
            or master.job.ends(master.stepper.version + 1)
            or marks.due(master.clock + header.samples, master.batches + header.count, False)
            or marks.endless(master.clock)
            or master.checkpoints.due(False, master.saving.told_to_leave())
        )

    def _step(self, one: ReceivedUpdate) -> None:
        master = self._master
        began = master.transport.trace.now()
        master.schedule(master.scheduled)
        master.stepper.step_alone(one, len(master.links))
        master.clock += one.header.samples
        master.batches += one.header.count
        master.trace((one,), began)

    def _reply(self, link: WorkerLink, dealt: BatchSpan) -> None:
        master = self._master
        header = master.answers.header(master.answers.move, master.scheduled, dealt)
        link.channel.post()
        master.stepper.send_centre(link.channel, header, link.workers, False)

    def _book(self, one: ReceivedUpdate) -> None:
        master, peer, header = self._master, one.peer, one.header
        master.losses.heard(peer)
        master.dealer.done(peer, BatchSpan(header.epoch, header.first, header.count))
        master.judge.good()
        master.recorder.received(peer, header.nbytes)
        master.recorder.replied(peer, master.answers.move.nbytes)
        master.account.add((one,), master.stepper.version - 1, master.clock)
