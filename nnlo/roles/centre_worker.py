"""What workers have in common that take the centre's steps themselves, in memory that all ranks share."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from torch import Tensor

from nnlo.algos import Lineage, Update
from nnlo.comm.base import Transport
from nnlo.comm.messages import Header, Kind
from nnlo.optim.schedules import Constant
from nnlo.roles.context import RankContext
from nnlo.roles.shared_centre import CLOCK, SharedParameterStore
from nnlo.roles.worker import Worker
from nnlo.training.job import Job


class SharedMemoryWorker(Worker):
    """Has the state of the master's algorithm, whose optimizer all ranks share."""

    def __init__(self, transport: Transport, job: Job, setup: RankContext) -> None:
        super().__init__(transport, job, setup)
        assert setup.centre is not None
        self.shared: SharedParameterStore = setup.centre
        tree = job.topology.crew
        place = job.place(tree.nodes[transport.rank].worker, tree.workers, setup.layout, setup.groups)
        self.master_state, self.master_factor = self.algorithm.init_master(self.weights.vector, place), 1.0
        self.shared.take_over(self.master_state, keeps=False)
        self._scheduled = partial(job.scheduled, samples=setup.intake.samples)
        # A checkpoint may bring the factor of another schedule.
        self._varies = setup.restores or job.schedule != Constant()

    def take_in(self, reply: Header) -> None:
        if reply.kind is Kind.WEIGHTS:
            with self.shared:
                self.start_again()
                self.catch_up()
        self.take_range(reply)

    def wake(self, told: Header) -> None:
        """After a pause, continue from the centre weights as they are now, if that is what the algorithm does."""
        if told.kind is not Kind.STOP and not self.algorithm.pull_first:
            with self.shared:
                if self.algorithm.catches_up:
                    self.receive(self.weights.vector)
                self.catch_up()

    # What needs the lock of the shared centre, unless this worker's update is still missing for the next step.

    def move_centre(self, updates: Sequence[Update], lineages: Sequence[Lineage]) -> None:
        """Take the centre's step with these updates, which have these lineages."""
        algorithm, state, w = self.algorithm, self.master_state, self.weights.vector
        if self._varies and (factor := self._factor_now()) != self.master_factor:
            algorithm.scale(factor, state)
            self.master_factor = factor
        algorithm.step(w, algorithm.merge(updates, w, state), lineages, state)

    def receive(self, w: Tensor) -> None:
        """Take in the centre's weights, as a reply to an update."""
        self.algorithm.receive(self.x, w, self.state)
        self.take_buffers(Kind.REPLY)

    def start_again(self) -> None:
        self.algorithm.start(self.x, self.weights.vector, self.state)
        self.take_buffers(Kind.WEIGHTS)

    def catch_up(self) -> None:
        """Take over the centre's version, and the learning rate at its clock."""
        self.version = self.shared.version
        if self._varies:
            self.scale(self._factor_now())

    def _factor_now(self) -> float:
        """The schedule's factor after the centre's last step."""
        return self._factor(self._scheduled(self.shared.word(CLOCK), self.shared.version))
