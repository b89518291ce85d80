"""Rank 0 when workers exchange among themselves: it validates, keeps the history and decides when to stop.

Rank 0's part in saving and restoring checkpoints when workers exchange among themselves.
"""

from __future__ import annotations

import json
from typing import Any

from torch import Tensor

from nnlo.algos import Lineage, Pattern
from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag, Header, Kind
from nnlo.errors import NnloError, PeerLost, ProtocolError, TrainingError
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import StepRecorder, UpdateFilter
from nnlo.roles.coordinator.checkpointer import Checkpointer, preempted
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.roles.coordinator.validation import StopRequest, ValidationScheduler
from nnlo.roles.peers.membership import Membership
from nnlo.roles.peers.recovery import dealt_again
from nnlo.roles.peers.reporting import REPORT_BYTES, REPORTS, SnapshotRequester, snapshot_bytes
from nnlo.roles.peers.stats import NOTHING, SIGNALLED, RoundStats, record_size
from nnlo.roles.server.store import ReceivedUpdate
from nnlo.roles.sync_points import ENDLESS
from nnlo.tensors.flat import Arena
from nnlo.training.callbacks import Callbacks
from nnlo.training.checkpoint.contents import Restored, understood, worker_file
from nnlo.training.checkpoint.serialize import Tree, deserialize, serialize
from nnlo.training.history import History
from nnlo.training.job import Job
from nnlo.training.recorder import Recorder
from nnlo.training.seeds import random_state, set_random_state


class ChairState:
    """Rank 0 already has the weights (the mean, if each worker has its own); workers send the rest of their state."""

    def __init__(self, chair: PeerCoordinator, setup: RankContext) -> None:
        self._chair = chair
        self._pools = setup.intake.pools

    @property
    def _parcels(self) -> dict[int, BlobChannel]:
        """By worker number, from 1."""
        return {n: self._chair.leaving.parcels[peer] for n, peer in enumerate(self._chair.workers, 1)}

    async def save(self, signal: str | None) -> None:
        """Save a checkpoint unless a worker is lost; `signal`: what has told the job to end afterwards, if anything."""
        chair = self._chair
        showing = [peer for peer in chair.workers if await chair.leaving.shows(peer)]
        if showing == chair.workers:
            await self._save(leaves=signal is not None)
        else:
            for peer in showing:
                await chair.leaving.pass_over(peer)
        if signal:
            await chair.checkpoints.written()
            chair.failure = preempted(signal, chair.checkpoints.last)

    async def _save(self, leaves: bool) -> None:
        chair = self._chair
        await chair.checkpoints.begin(chair.clock, chair.steps, chair.over and not leaves, leaves)
        if await chair.checkpoints.collect(list(self._parcels.items()), all_of_them=True):
            chair.checkpoints.close(state_dict(chair), leaves)

    async def hand_out(self, restored: Restored) -> None:
        """Send the workers their saved states; those without one get only what is the same on all."""
        files = {number: restored.worker(number) for number in range(1, restored.master["workers"] + 1)}
        states = {n: deserialize(data, f"worker {n} of {restored.saved.folder}") for n, data in files.items() if data}
        epoch, dealt = dealt_again(states, len(self._parcels), self._pools)
        alike = {**states[1]["alike"], "clock": self._chair.clock}
        if states[1]["weights"] and len(files) != len(self._parcels):  # their own weights: start from the mean
            files, dealt = {}, None
        for number, parcels in self._parcels.items():
            own = files.get(number)
            await parcels.send(serialize({"own": own is not None, "alike": alike, "epoch": epoch, "dealt": dealt}))
            if own is not None:
                await parcels.send(own)


def state_dict(chair: PeerCoordinator) -> Tree:
    arena = chair.arena
    return {
        "vector": arena.vector,
        "buffers": arena.buffers,
        "counters": arena.counters,
        "workers": len(chair.workers),
        "clock": chair.clock,
        "batches": chair.batches,
        "steps": chair.steps,
        "marks": chair.milestones.marks.state_dict(),
        "recorder": chair.recorder.state_dict(),
        "judge": chair.judge.state_dict(),
        "seconds": chair.seconds(),
        "random": random_state(),
    }


def load(chair: PeerCoordinator, restored: Restored) -> None:
    """Restore rank 0's state, before it sends out the weights. Raises KeyError if a worker's file is missing.

    The epoch starts over if each worker has a pool of its own and the number of workers has changed.
    """
    tree, arena = restored.master, chair.arena
    missing = [n for n in range(1, tree["workers"] + 1) if worker_file(n) not in restored.saved.about["files"]]
    if missing:
        raise KeyError(worker_file(missing[0]))
    for name in ("vector", "buffers", "counters"):
        getattr(arena, name).copy_(tree[name])
    chair.clock, chair.batches, chair.steps = tree["clock"], tree["batches"], tree["steps"]
    chair.milestones.marks.load_state_dict(tree["marks"])
    if chair.apart and tree["workers"] != len(chair.workers) and chair.job.algorithm.pattern is not Pattern.GOSSIP:
        chair.clock -= chair.clock % chair.milestones.samples
    else:
        chair.recorder.load_state_dict(tree["recorder"])
    chair.judge.load_state_dict(tree["judge"])
    chair.milestones.snapshot.take(arena)
    set_random_state(tree["random"])


class PeerCoordinator:
    """Takes no part in the maths: the first worker reports every round, and sends the weights at the run's points.

    A round is counted once all workers are known to have completed it: with the next report, or at a point of the run.
    `workers`: those that take part in the current rounds, some of them perhaps lost; `rounds`: how many were counted.
    """

    def __init__(
        self,
        transport: Transport,
        job: Job,
        setup: RankContext,
        callbacks: Callbacks,
        owner: StopRequest,
        history: History,
    ) -> None:
        self.transport, self.job = transport, job
        self.workers, self._samples = list(transport.peers[1:]), setup.intake.samples
        self.apart = len(setup.intake.pools) > 1
        self._layout, self._nbytes = setup.layout, snapshot_bytes(setup, job, len(self.workers))
        self._record_size = record_size(len(job.metric_names))
        self._records = len(self.workers) * self._record_size
        self.arena = self._listen()
        self._base = job.base_rate(setup.layout, setup.groups)
        self._began = transport.clock()
        self.recorder = Recorder(job.metric_names, self.seconds)
        self.account = StepRecorder(self.recorder, callbacks, self._samples)
        self.losses = FailureDetector(transport, job, history, self.seconds)
        self.judge = UpdateFilter(self.recorder, job.max_bad_updates, job.algorithm.rate_flag)
        self.milestones = ValidationScheduler(
            transport, job, setup, self, self.recorder, callbacks, owner, history, self
        )
        self.milestones.snapshot.put(self.arena)
        self.clock = self.batches = self.steps = self.rounds = 0
        self._held: tuple[list[RoundStats], int] | None = None
        self.leaving = Membership(self)
        self.rate = self._base
        self._figures: dict[str, Any] = {}
        self.finished = self.over = False
        self.failure: NnloError | None = None
        self.checkpoints = Checkpointer(transport, job, setup, self.milestones, owner, history, self.seconds)
        self.keeping = ChairState(self, setup) if setup.keeps else None
        self._owner, self._notices = owner, SnapshotRequester(transport)
        self._notices.open(self.workers[0])
        self.turns = setup.turns
        self._signals, self.restored, self._asked = setup.signals, setup.restored, NOTHING
        if self.restored:
            with understood(self.restored.saved.folder):
                self._began -= self.restored.master["seconds"]
                load(self, self.restored)

    def seconds(self) -> float:
        """The training clock, in seconds; it continues that of a restored checkpoint."""
        return self.transport.clock() - self._began

    def report(self) -> dict[str, Any]:
        """The algorithm's figures for the epoch that has just ended."""
        return self._figures

    async def run(self) -> None:
        """Send out the initial weights, then process messages until every worker has left."""
        self.checkpoints.tell("running")
        await self.transport.split(None)
        await self.leaving.begin()
        if self.keeping and self.restored:
            await self.keeping.hand_out(self.restored)
            self.milestones.take_up(self.restored.master.get("validation"))
        self.channel.post()
        while self.leaving.present:
            await self.arrival()
            await self.hear()
            await self.leaving.hear()
        await self.checkpoints.written()
        self.milestones.snapshot.take(self.arena)
        if self.failure is None:
            self.turns.end(self.arena)

    def _listen(self) -> Arena:
        """Open the channel for the first worker's reports; returns the arena in which they arrive."""
        self.channel, self._hears = self.transport.channel(self.workers[0], REPORTS, self._nbytes + REPORT_BYTES), True
        return Arena(self._layout, self._records, self.channel.incoming)

    async def arrival(self) -> None:
        """Wait for a message or the end of a validation. Raises TrainingError if workers are silent for too long."""
        began = self.transport.trace.now()
        reports = [self.channel] if self._hears else []
        sources = [*reports, *self.leaving.sources(), *self.milestones.sources()]
        ready = await self.transport.wait(sources, self.losses.deadline())
        self.transport.trace.add("idle", began)
        if not ready:
            self.losses.end([peer for peer in self.leaving.present if peer not in self.leaving.stopped])
        self.milestones.collect()

    async def hear(self) -> None:
        """Process the first worker's report, if one has arrived."""
        if not (self._hears and self.channel.ready):
            return
        try:
            header = self.channel.take()
        except PeerLost:  # `leaving` deals with that
            self._hears = False
            return
        told = self.told(header)
        self._asked = max(one.asks for one in told)
        self.release()
        if header.kind is Kind.SNAPSHOT:
            self.account_for(told, header.flags)
            await self.point(header)
        else:
            self._held = told, header.flags
            if self._owner.stop_at_once or self.checkpoints.due(False, self._signals.caught is not None):
                self._notices.send()
        self._hears = not self.over
        if self._hears:
            self.channel.post()

    def told(self, header: Header) -> list[RoundStats]:
        """The records in a report: what each worker did in the round."""
        if header.kind not in (Kind.REPORT, Kind.SNAPSHOT):
            raise ProtocolError(f"rank 0 got {header.kind.name} from rank {self.channel.peer}")
        return [
            RoundStats.read(record)
            for record in self.arena.sums.view(-1, self._record_size)[: len(self.workers)].tolist()
        ]

    def release(self) -> None:
        """Count the round that was held back, if there is one."""
        held, self._held = self._held, None
        if held is not None:
            self.account_for(*held)

    def account_for(self, records: list[RoundStats], flags: int) -> None:
        """Count a round: update the clock and the statistics from the workers' records."""
        told = dict(zip(self.workers, records, strict=True))
        self.rounds += 1
        clock = self.job.scheduled(self.clock, self.steps, self._samples)
        self.rate = self._base * self.job.factor(clock, self._samples)
        self.clock += sum(one.samples + one.refused + one.unread for one in told.values())
        self.batches += sum(one.count for one in told.values())
        dropped = bool(flags & Flag.NON_FINITE)
        good = [self.arrived(peer, one) for peer, one in told.items() if one.samples]
        bad = {peer: one.refused for peer, one in told.items() if one.refused}
        for peer, samples in bad.items():
            self.judge.refuse(peer, samples)
        for peer, one in told.items():
            if one.unread:
                self.recorder.skipped(peer, one.unread)
        if dropped:
            self.judge.drop({one.peer: one.header.samples for one in good}, counts=not bad)
        for peer, one in told.items() if good else ():
            self.recorder.received(peer, one.bytes_up)
            self.recorder.replied(peer, one.bytes_down)
        if good and not dropped:
            self.judge.good()
            self.account.add(good, self.steps, self.clock)
            self.steps += 1
            self.transport.trace.add(
                "step", self.transport.trace.now(), self.steps, len(good), sum(one.lineage.samples for one in good), 0
            )
        why = ENDLESS if self.milestones.marks.endless(self.clock) else self.judge.failure
        self.failure = TrainingError(why) if why else self.failure

    def arrived(self, peer: int, told: RoundStats) -> ReceivedUpdate:
        """A worker's part of a round in the form of an update, for the statistics."""
        busy = round(1e6 * told.busy)
        header = Header(Kind.UPDATE, samples=told.samples, count=told.count, busy_us=busy)
        return ReceivedUpdate(Lineage(peer, self.steps, 0, told.samples), header, self.arena, told.sums)

    async def point(self, header: Header) -> None:
        """Process a report with weights: pass a point of the run if one is due, then tell the workers how to go on."""
        self._notices.heard()
        self._figures = json.loads(self.arena.storage[self._nbytes : header.nbytes].numpy().tobytes())
        stop = await self.stops(bool(header.count))
        over = stop or self.finished
        told = self._asked == SIGNALLED or self._signals.caught is not None
        saves = self.failure is None and self.checkpoints.due(over, told)
        leaves = saves and told and not over
        self.over = over or leaves
        kind, flags = Kind.STOP if stop or leaves else Kind.REPLY, Flag.SAVE if saves else Flag.NONE
        self.channel.tell(Header(kind, flags))
        if self.keeping and saves:
            await self.keeping.save(self._signals.caught or "a signal" if leaves else None)

    async def stops(self, finished: bool) -> bool:
        """Pass a point of the run if one is due, with the weights in the arena; returns whether training stops here."""
        self.finished = finished
        due = self.milestones.due(self.clock, self.batches, finished)
        stopped = bool(self.failure) or (due and await self.milestones.pass_all(self.clock, self.batches, finished))
        return stopped or self._owner.stop_at_once

    @property
    def weights(self) -> dict[str, Tensor]:
        """The latest weights and buffers that rank 0 has."""
        return {name: getattr(self.arena, name) for name in ("vector", "buffers", "counters")}

    # After a loss.

    def knows(self, rounds: int) -> bool:
        """Whether at least this many rounds have been reported."""
        return self.rounds + (self._held is not None) >= rounds

    async def catch_up(self, rounds: int) -> None:
        """Process reports until this many rounds have been reported, or the first worker turns out to be lost."""
        while self._hears and not self.knows(rounds):
            if not await self.transport.wait([self.channel], self.losses.deadline()):
                self.losses.give_up([self.channel.peer])
            await self.hear()

    async def be_at(self, position: dict[str, Any], state: dict[str, Any] | None) -> None:
        """Catch up with the worker that has completed the most rounds; `position`: how far it has come.

        If the first worker was lost before it could report the last of them, that is taken from `state`. A report that
        is held back is dropped if no remaining worker has completed its round.
        """
        if self.rounds < position["rounds"]:
            self.release()
        self._held = None
        if self.rounds < position["rounds"] and state is not None:
            for name, memory in self.weights.items():
                memory.copy_(state[name])
            self.account_for([RoundStats.read(record) for record in state["told"]], state["flags"])
            self.rounds, self.clock, self.batches = (
                position["rounds"],
                state["alike"]["clock"],
                state["alike"]["batches"],
            )
            self._figures = state["figures"]
            finished = position["epoch"] == self.job.epochs or self.job.ends(state["alike"]["version"])
            self.over = await self.stops(finished) or self.finished

    def gather(self, workers: list[int]) -> None:
        """Continue with the workers that are left, and listen to the new first one if the old one is lost."""
        first, self.workers = self.workers[0], workers
        if workers[0] != first:
            before, self.arena = self.arena, self._listen()
            self.arena.copy_body(before)
            self.channel.post()
        self._notices.open(workers[0])
