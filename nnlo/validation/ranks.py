"""On rank 0, chooses the ranks of each validation, and tells the user of that choice."""

from __future__ import annotations

from nnlo.comm.base import Transport
from nnlo.logs import LOG
from nnlo.roles.attributes import AttributeWatcher
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.failures import FailureDetector
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation import sharing
from nnlo.validation.collective import ValidationLead, open_channels
from nnlo.validation.dispatcher import PieceDispatcher
from nnlo.validation.model import ValidationModel
from nnlo.validation.validator import Validator
from nnlo.validation.worker_state import StateReceiver


class ValidationRanks:
    """Knows whether helpers or assistants can take part in the next validation.

    Args:
        transport: The group of rank 0 and the workers.
        attributes: Knows what callbacks have changed.
        worker_state: Knows what training has changed in the first worker's model alone.
        detector: Gives up a worker that is silent for too long.

    Attributes:
        dispatcher: Hands out pieces to the assistants, if there are any.
        obstacle: Why rank 0 makes the present validation alone; empty if nothing says so.
    """

    def __init__(
        self,
        transport: Transport,
        job: JobPlan,
        context: RankContext,
        validator: Validator,
        model: ValidationModel,
        attributes: AttributeWatcher,
        worker_state: StateReceiver,
        detector: FailureDetector,
    ) -> None:
        self._job = job
        self._validator = validator
        self._attributes = attributes
        self._worker_state = worker_state
        self._delivered: dict[str, str] = {}
        self._module = context.module
        self._local_state = context.local_state
        self._size = 1 if transport.is_one_process or not context.val_data else len(set(transport.job_ranks))
        batches = context.val_data.batches if context.val_data else 0
        assistants = sharing.list_assistants(transport, job, context)
        self.dispatcher = PieceDispatcher(transport, assistants, batches, context.layout)
        channels = open_channels(transport, sharing.list_helpers(transport, job, context), batches, detector)
        self._lead = ValidationLead(channels, validator, model, batches) if channels else None
        self._fixed_obstacle = sharing.find_fixed_obstacle(transport, job, context)
        self.obstacle = self._find_obstacle()
        self._warns = bool(job.config.ranks.share_validation) and self._size > 1
        self.warn_of_obstacle()

    def warn_of_obstacle(self) -> None:
        """Warn once if the user has asked for all ranks, and something leaves the validations to rank 0."""
        if self._warns and (obstacle := self._find_obstacle()):
            self._warns = False
            LOG.warning("rank 0 validates alone, since %s", obstacle)

    def choose_lead(self, absence: str) -> ValidationLead | None:
        """Begin a validation; returns its lead if helpers take part. `absence` says why they are not waiting for it."""
        self.obstacle = self._find_obstacle()
        if self._lead is None:
            return None
        self.obstacle = self.obstacle or absence
        return None if self.obstacle else self._lead

    def note_delivery(self) -> None:
        """Note that the workers are about to get all that callbacks have set so far."""
        self._delivered = dict(self._attributes.changes)

    def list_new_attributes(self) -> dict[str, str]:
        """What callbacks have set since then, as in `on_test_begin`."""
        return {path: text for path, text in self._attributes.changes.items() if self._delivered.get(path) != text}

    def _find_obstacle(self) -> str:
        if self._fixed_obstacle:
            return self._fixed_obstacle
        if self._lead is None:
            return self._find_obstacle_to_pieces()
        if self._lead.has_given_up:
            return self._lead.reason
        if self._job.shares_by_default and sharing.runs_users_hooks(self._module):  # which a callback has added
            return sharing.SHARING_IS_OFF
        if self._attributes.has_unsent_changes:
            return sharing.SET_BY_CALLBACK
        if resized := self._local_state.find_resized():
            return f"each worker has its own '{min(resized)}', which has been resized: give that buffer a fixed shape"
        return ""

    def _find_obstacle_to_pieces(self) -> str:
        cause = self._validator.find_unshared()
        if self._attributes.changes:  # which waiting workers may not have yet
            cause = cause or "a model whose attributes a callback sets"
        if self._worker_state.latest:  # each assistant would compute with its own
            cause = cause or "a model whose extra state or resized buffers differ between the workers"
        return cause and f"this mode cannot share {cause} among the ranks: {sharing.advise_collective(self._job)}"

    def describe(self, is_long: bool) -> str:
        """On how many ranks the last validation ran; "" without other ranks or validation data.

        `is_long` says whether validation took much of the job's time. Only then does the text say why not all ranks
        took part, and what would help. A lost worker is always named as the cause.
        """
        if self._size == 1:
            return ""
        if self.obstacle:
            ranks = 1
            reason = self.obstacle
        elif self._lead:
            ranks = self._lead.ranks
            reason = self._lead.reason
        else:
            ranks = 1 + len(self.dispatcher.assisting)
            advice = sharing.advise_collective(self._job)
            usual = f"workers help only if a long validation keeps them waiting: to validate on all ranks, {advice}"
            reason = self.dispatcher.fault or usual
        text = f"validation ran on {ranks} of {self._size} ranks"
        if ranks != self._size and (is_long or reason == sharing.LOST_WORKER):
            return f"{text}, since {reason}"
        return text
