"""Gives the workers new settings for each step, such as a scheduler's rate, without a wait for any step's result.

There is one scheduler, on rank 0, where callbacks and checkpoints find it. After each round, the first worker has it
take a step, and all workers need the outcome only for their next optimizer step. If the first worker lives in rank 0's
process, it steps the scheduler itself. Otherwise it sends a request, which rank 0 answers during the next batch.
"""

from __future__ import annotations

from functools import cached_property

from nnlo.comm import tags
from nnlo.comm.base import Channel, CollectiveTransport, Transport
from nnlo.comm.messages import Header, Kind
from nnlo.roles.context import RankContext
from nnlo.roles.control import Control, ControlReceiver
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.training.plan.job_plan import JobPlan


def steps_by_optimizer(job: JobPlan, plan: ExchangePlan) -> bool:
    """Whether a round changes the weights only by one optimizer step at its end, with the mean gradient."""
    return job.algorithm.steps_by_optimizer and plan.step is StepKind.GRADIENT and not job.kind.is_loop


class StepSettings:
    """Fetches the optimizer's settings for the next step from rank 0. All workers make the same calls.

    Attributes:
        are_due: Whether a `request` has not been followed by `receive` yet.
    """

    def __init__(self, transport: Transport, context: RankContext, receiver: ControlReceiver) -> None:
        self._transport = transport
        self._common = context.common_stepper
        self._receiver = receiver
        self._own: Control | None = None
        self.are_due = False

    @cached_property
    def _requests(self) -> Channel:
        return self._transport.channel(self._transport.peers[tags.MASTER], tags.STEP_SETTINGS, HEADER_BYTES)

    def request(self, workers: CollectiveTransport, has_stepped: bool, lr_samples: int) -> None:
        """After a round, ask for the settings of the next round, without waiting for them.

        Args:
            has_stepped: Whether the round counts as a step for the scheduler.
            lr_samples: The position of the learning-rate schedule, in samples.
        """
        self.are_due = True
        if workers.rank:
            return
        if self._common and self._common.run_ahead:
            self._own = self._common.run_ahead(has_stepped, lr_samples)
        else:
            self._own = None
            self._requests.send_header(Header(Kind.REQUEST, samples=lr_samples, count=has_stepped))

    async def receive(self, workers: CollectiveTransport) -> Control:
        """Return the settings that were requested last."""
        self.are_due = False
        control = self._own or (Control() if workers.rank else await self._receiver.receive())
        return await self._receiver.broadcast(workers, control) if workers.size > 1 else control
