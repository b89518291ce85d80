"""The exchange protocol of a job, derived once from the attributes that its algorithm declares."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property

from nnlo.algos import Algorithm, CollectiveAlgorithm, GossipAlgorithm, Pattern, ServerAlgorithm
from nnlo.errors import OptionsError


class Backend(Enum):
    """How an update reaches the centre weights."""

    MESSAGES = "messages"
    #: Workers apply their updates themselves, under a lock.
    SHARED_MEMORY = "shared memory"
    #: Workers compute with the centre weights and change them without a lock, as in Hogwild!.
    IN_PLACE = "shared memory without a lock"


class StepKind(Enum):
    """How batches lead to new weights."""

    #: The algorithm gets the gradient of each batch.
    GRADIENT = "gradient"
    #: The user's step calls its optimizers itself.
    MANUAL = "manual"
    #: The optimizer has the batches of an update evaluated as often as it likes.
    CLOSURE = "closure"


@dataclass(frozen=True, kw_only=True)
class ExchangePlan:
    """The protocol of an algorithm, as the roles follow it. `ExchangePlan.of` builds and checks it."""

    pattern: Pattern
    sync_every: int  # the most batches behind one update
    gradient_is_update: bool  # the backward pass writes straight into the memory that is sent
    sends_gradient: bool  # the learning rate is applied after the exchange
    error_feedback: bool  # what a codec drops is added to the next update
    reports_decoded: bool  # `Algorithm.sent` is called with each compressed update as its receiver decodes it
    is_synchronous: bool = True  # a step waits for all workers that have batches; else each update is a step
    is_lockstep: bool = True  # a step waits even for workers without a batch

    # For the parameter server.
    pulls_first: bool = False  # the update depends on the centre weights, and gets no reply
    is_pipelined: bool = False  # the next update is computed while the last one is in flight
    replies_before_step: bool = False  # a reply holds the weights from before the step, not from after it
    replies_delta: bool = False  # a reply holds the compressed difference between the centre weights and the worker's
    replies_merged: bool = False  # a reply holds the result of `merge`, and is sent before the step is taken
    backend: Backend = Backend.MESSAGES
    backup_workers: int = 0  # the number of updates that a synchronous step does not wait for
    idles_at_sync_points: bool = False  # `Flag.EXHAUSTED` says that a worker waits for a sync point, as a loop's does
    reply_into_weights: bool = False  # a reply may arrive in the memory that the model computes with
    weights_stay_fixed: bool = False  # a worker leaves its weights as the last reply has set them
    keeps_update: bool = False  # `receive` needs the update that was sent, which must stay unchanged until the reply
    allows_shared_store: bool = False  # the backend may be `Backend.SHARED_MEMORY`
    has_fused_exchange: bool = False  # `meet` changes a worker's weights and the centre's at once, in shared memory

    # For peers.
    gathers: bool = False  # every peer receives all updates and merges them
    bucket_bytes: int = 0  # the size of the buckets that are reduced during the backward pass; 0 for none
    forces_buckets: bool = False  # buckets are used even between ranks that share memory
    vectors: int = 1  # the number of vectors of the model's size in an update
    route: str = ""  # the way of the collectives, in words; empty for MPI between CPUs

    # What the model and its step need.
    weight_index: int | None = None  # which of an update's sums is its weight in means; None if its samples are
    step: StepKind = StepKind.GRADIENT
    syncs_norms: bool = False  # BatchNorm layers normalise with the samples of all workers
    calls_gather: bool = False  # the step calls `nnlo.gather` on a part of a batch
    shares_weights: bool = False  # the workers add up the weights of their labels before each backward pass

    @classmethod
    def of(cls, algorithm: Algorithm, workers: int, step: StepKind = StepKind.GRADIENT) -> ExchangePlan:
        """Derive the plan of an algorithm. It uses shared memory only if the algorithm cannot do without.

        Raises:
            OptionsError: If the attributes contradict each other.
        """
        if conflict := _find_conflict(algorithm, workers):
            raise OptionsError(f"algorithm {type(algorithm).__name__} {conflict}")
        plan = cls(
            pattern=algorithm.pattern,
            step=step,
            sync_every=algorithm.sync_every,
            gradient_is_update=algorithm.gradient_is_update,
            sends_gradient=algorithm.sends_gradient,
            error_feedback=algorithm.feedback,
            reports_decoded=algorithm.hears_sent,
        )
        if isinstance(algorithm, ServerAlgorithm):
            return _with_server_protocol(plan, algorithm)
        if isinstance(algorithm, GossipAlgorithm):
            return replace(plan, vectors=algorithm.vectors)
        assert isinstance(algorithm, CollectiveAlgorithm)
        return replace(
            plan,
            gathers=algorithm.gathers,
            bucket_bytes=algorithm.bucket_bytes,
            forces_buckets=algorithm.asks_for_buckets,
        )

    def has_slow_sums(self, shares_memory: bool) -> bool:
        """Whether sums should overlap with the backward pass. CPUs that share memory do the adding themselves."""
        return self.forces_buckets or bool(self.route) or not shares_memory

    # The predicates are cached, since roles ask them for every update.

    @cached_property
    def is_in_place(self) -> bool:
        return self.backend is Backend.IN_PLACE

    @cached_property
    def mirrors_centre(self) -> bool:
        """Whether a worker's weights are those of the last reply, whatever it had before."""
        return self.reply_into_weights and not self.pulls_first

    @cached_property
    def refreshes_idle_workers(self) -> bool:
        """Whether a worker that had to wait for batches gets the centre weights as they are by then."""
        return not self.pulls_first and (self.reply_into_weights or self.replies_delta or self.is_pipelined)

    @cached_property
    def keeps_own_buffers(self) -> bool:
        """Whether a worker ignores the buffers (BatchNorm statistics) that come with a reply."""
        return self.pulls_first or self.replies_before_step or self.is_in_place

    @property
    def averages_in_step(self) -> bool:
        """Whether gradients are averaged within a step, as often as it needs them."""
        return self.step is not StepKind.GRADIENT and self.sends_gradient

    def __str__(self) -> str:
        if self.pattern is Pattern.GOSSIP:
            return "gossip, in step with neighbours on a graph"
        if self.pattern is Pattern.COLLECTIVE:
            return f"collective, lockstep, among all workers {self.route}".strip()
        reply = "weights"
        if self.replies_delta:
            reply = "change of the weights"
        elif self.replies_before_step:
            reply = "weights before the step"
        elif self.replies_merged:
            reply = "merged update"
        protocol = f"workers send updates and get the {reply}"
        if self.pulls_first:
            protocol = f"workers get the {reply} and then send updates"
        elif self.is_pipelined:
            protocol += " while they compute"
        timing = "synchronous" if self.is_synchronous else "asynchronous"
        if self.is_lockstep:
            timing = "lockstep"
        return f"parameter server, {timing}, {protocol}, through {self.backend.value}"


def _with_server_protocol(plan: ExchangePlan, algorithm: ServerAlgorithm) -> ExchangePlan:
    # After a synchronous step in shared memory, all workers continue from the centre weights.
    fits_shared_store = algorithm.follows or algorithm.lockstep or not algorithm.synchronous
    return replace(
        plan,
        is_synchronous=algorithm.synchronous or algorithm.lockstep,
        is_lockstep=algorithm.lockstep,
        pulls_first=algorithm.pull_first,
        is_pipelined=algorithm.pipelined,
        replies_before_step=algorithm.answers_before,
        replies_delta=algorithm.reply_is_move,
        replies_merged=algorithm.answers_merged and not (algorithm.reply_is_move or algorithm.answers_before),
        backend=Backend.IN_PLACE if algorithm.in_place else Backend.MESSAGES,
        backup_workers=algorithm.backup_workers,
        reply_into_weights=algorithm.reply_is_weights,
        weights_stay_fixed=algorithm.keeps_x,
        keeps_update=algorithm.recalls,
        allows_shared_store=algorithm.workers_may_step and fits_shared_store,
        has_fused_exchange=algorithm.meets,
    )


def _find_conflict(algorithm: Algorithm, workers: int) -> str | None:
    """What is wrong with the attributes of an algorithm, and the fix; None if they fit together."""
    if algorithm.sync_every < 1:
        return f"has sync_every = {algorithm.sync_every}: set it to 1 or more"
    if not isinstance(algorithm, ServerAlgorithm):
        return None
    exclusive = (
        ("pull_first", "pipelined"),
        ("reply_is_move", "reply_is_weights"),
        ("reply_is_move", "answers_before"),
    )
    for first, second in exclusive:
        if getattr(algorithm, first) and getattr(algorithm, second):
            return f"sets both {first} and {second}, which exclude each other: unset one"
    if algorithm.in_place and not algorithm.reply_is_weights:
        return "sets in_place without reply_is_weights, so its steps would not reach the centre weights: set both"
    if algorithm.lockstep and not algorithm.synchronous and workers > 1:
        return "sets lockstep without synchronous, so its workers would miss steps: set both"
    calls_meet = algorithm.meets and algorithm.workers_may_step and not algorithm.synchronous
    if calls_meet and getattr(algorithm.meet, "__func__", None) is ServerAlgorithm.meet:
        return "sets meets, but has no method meet: define it, or unset meets"
    return None
