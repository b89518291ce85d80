"""The interface of algorithms: pure steps on flat tensors with explicit state.

An algorithm knows nothing of MPI, files or clocks. Its class attributes declare how it exchanges updates (`pattern`,
`synchronous`, `sync_every`, ...) and which memory its vectors may share. `nnlo.roles.plan.ExchangePlan` checks these
before training. State is a dictionary of tensors, numbers and optimizers, so that it can be saved.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from nnlo.compress import Codec, CodecSpec
from nnlo.compress.levels import IntegerLevels
from nnlo.optim import FlatOptimizer, OptimizerSpec, ParameterGroup
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.instances import OptimizerInstances
from nnlo.options import Options, option, to_plain_value
from nnlo.tensors.flat import Layout
from nnlo.tensors.missing import mark_missing
from nnlo.tensors.ops import divide_by_samples, samples_per_unit

State: TypeAlias = "dict[str, Any]"


class Pattern(Enum):
    """Who exchanges with whom."""

    SERVER = "server"  # workers with a parameter server, the master, which holds the centre weights
    COLLECTIVE = "collective"  # workers among themselves, each with the same weights
    GOSSIP = "gossip"  # workers with their neighbours on a graph, each with weights of its own


class UpdateInfo(NamedTuple):
    """Where an update comes from: its sender, the centre version and the number of samples that it was computed from.

    `delay` is its staleness: the number of centre steps since that version.
    """

    sender: int
    version: int
    delay: int
    samples: int


#: An alias of `UpdateInfo`.
Lineage = UpdateInfo


class Update(NamedTuple):
    """An update of shape (n,), where it comes from, and how many workers' updates `combine` has merged into it."""

    vector: Tensor
    lineage: UpdateInfo
    workers: int = 1


@dataclass(frozen=True)
class InitContext:
    """The rank whose state is initialised, and what the state can be built from.

    `index` is the number of the worker, from 1 to `workers`; 0 is the master. `seed` is the same on all ranks.
    `optimizer` describes the optimizer of `--optimizer`, None if the mode has none. `neighbours`: from how many others
    a node of a graph receives in the first round.
    """

    index: int
    workers: int
    layout: Layout
    seed: int = 0
    optimizer: OptimizerSpec | None = None
    groups: OptimizedModel | tuple[ParameterGroup, ...] = ()
    neighbours: int = 0

    @property
    def stream(self) -> int:
        """A 63-bit seed for this rank's own random stream."""
        return int(np.random.SeedSequence([self.seed, self.index]).generate_state(1, np.uint64)[0]) >> 1

    def build_optimizer(self, vector: Tensor) -> FlatOptimizer | None:
        """An optimizer for `vector`, shape (n,); None if the mode has none."""
        return self.build_stepper(self.optimizer, vector) if self.optimizer else None

    def build_stepper(self, spec: OptimizerSpec, vector: Tensor) -> FlatOptimizer:
        """The optimizer that takes this rank's steps on `vector`."""
        stepper = spec.build(vector, self.groups)
        if isinstance(spec.source, OptimizerInstances) and isinstance(self.groups, OptimizedModel):
            self.groups.stepper = stepper
        return stepper


#: An alias of `InitContext`.
Place = InitContext


@dataclass(frozen=True, kw_only=True)
class SyncEveryOptions(Options):
    """Exchanges (every mode except dinno, dsgt, next and prox-pda)."""

    sync_every: int = option(
        1,
        help="batches per exchange; in modes that send gradients, such as downpour and allreduce, this is gradient "
        "accumulation over TAU batches",
        metavar="TAU",
        at_least=1,
    )


@dataclass(frozen=True, kw_only=True)
class ServerOptions(SyncEveryOptions):
    """Synchronous training (--mode downpour, easgd)."""

    synchronous: bool = option(
        False,
        help="combine one update from every worker in each step, instead of applying each update on arrival",
    )


class AgreedOption(NamedTuple):
    """An option of a mode that a resumed run must share with its checkpoint; see `Algorithm.must_agree`."""

    name: str
    key: str  # under which checkpoints store the value
    label: str  # what messages call the option; "{}" stands for the value
    describe: Callable[[Any], Any] = to_plain_value  # gives the value to store
    stores_false: bool = True


class Algorithm(ABC):
    """The base of all training algorithms: what a worker does with its gradients, and what it sends.

    To write your own, subclass `ServerAlgorithm`, `CollectiveAlgorithm` or `GossipAlgorithm`, and register it in
    `MODES`. A worker calls `init` once, `local` with the gradient of each batch, and `send` after `sync_every`
    batches. The subclass defines how the updates change the weights, as `apply` does in the example.

    In all methods, `x` is the worker's weights as one flat tensor of shape (n,), which is changed in place. Keep all
    else that changes in the `state` dict that `init` returns, since that is what checkpoints save.

    Example:
        >>> from nnlo.algos import MODES, CollectiveAlgorithm, Mode
        >>> from nnlo.options import Options
        >>> class MeanSign(CollectiveAlgorithm):
        ...     def init(self, x, update, place):
        ...         return {"update": update, "optimizer": place.build_optimizer(x)}
        ...
        ...     def local(self, x, gradient, samples, state):
        ...         state["update"].copy_(gradient.sign())
        ...
        ...     def send(self, x, state):
        ...         return state["update"]
        ...
        ...     def apply(self, x, merged, state):
        ...         state["optimizer"].step(x, merged)
        >>> MODES.register("mean-sign", Mode(Options, lambda options: MeanSign(), needs_optimizer=True))
        >>> data = torch.randn(200, 8), torch.randint(2, (200,))
        >>> history = nnlo.fit(torch.nn.Linear(8, 2), data, mode="mean-sign", epochs=1)
        >>> history["arguments"]["mode"]
        'mean-sign'
    """

    pattern: Pattern
    synchronous = False
    sync_every = 1
    #: Running statistics, such as BatchNorm's, follow each batch of each worker, as in one process. Otherwise they are
    #: averaged like other buffers, so that the workers' batches count as one, as in DDP.
    follows_batches = True
    #: The backward pass may write the gradient straight into the memory that is sent.
    gradient_is_update = False
    #: The learning rate of the workers' own steps, for the history; NaN if they take none.
    rate = math.nan
    #: The option that sets the learning rate, for error messages.
    rate_flag = "--lr"
    #: The optimizer of the workers' own steps, if it is one of torch's; it heeds the model's parameter groups.
    worker_optimizer: OptimizerSpec | None = None
    #: How updates are compressed, and whether with error feedback.
    codec: CodecSpec | None = None
    feedback = False
    #: `sent` is to be called with each compressed update as its receivers decode it.
    hears_sent = False
    #: Updates are gradients: the learning rate is applied after the exchange.
    sends_gradient = False
    #: An update changes nothing but through one step of `state["optimizer"]`, and workers keep nothing of it. A device
    #: can then leave out one that is not finite, without telling the host first.
    steps_by_optimizer = False
    #: The optimizer gets gradients, or sums of them, with the marks of `nnlo.tensors.missing` intact.
    keeps_missing = False
    #: State entries that are rebuilt at the start, so checkpoints omit them, like all that lies in the update's memory.
    fixed: frozenset[str] = frozenset()
    #: State entries that are the same on all ranks that hold the same weights.
    alike: frozenset[str] = frozenset()
    #: The fields of `self.options` that a checkpoint must agree with, such as those that decide what the state holds.
    must_agree: tuple[AgreedOption, ...] = ()

    def check(self, workers: int, epochs: int) -> None:  # noqa: B027
        """Raises OptionsError for settings that do not work with this number of workers or epochs."""

    def check_optimizer(self, optimizer: Optimizer) -> None:  # noqa: B027
        """Raises OptionsError if the algorithm cannot step with this torch optimizer; called before training."""

    def batches(self, epoch: int) -> int:
        """The number of batches behind an update in this epoch (from 0): at most `sync_every`."""
        return self.sync_every

    def wire(self, layout: Layout) -> Codec[Any] | None:
        """The codec of updates; None if they are not compressed. Raises OptionsError if it does not suit the layout."""
        return self.codec.build(layout) if self.codec else None

    @abstractmethod
    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        """The initial state of a worker; `update`, shape (n,), is the memory that `send` fills."""

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        """Continue from the centre weights, shape (n,): when training starts and after the worker's update was refused.

        Gradients accumulated for an update that has not been sent yet are discarded.
        """
        if x.data_ptr() != weights.data_ptr():
            x.copy_(weights)

    def probe(self, x: Tensor, state: State) -> None:  # noqa: B027
        """Called before each gradient is computed at x; may move x first, and `local` then undoes the move."""

    @abstractmethod
    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        """Process the mean gradient of one batch."""

    @abstractmethod
    def send(self, x: Tensor, state: State) -> Tensor:
        """The update, shape (n,), after `sync_every` batches or fewer."""

    def dropped(self, x: Tensor, state: State) -> None:  # noqa: B027
        """The result of `send` was not finite and is not sent: repair what it has left in the state."""

    def sent(self, x: Tensor, left: Tensor, state: State) -> None:  # noqa: B027
        """Called with `left`, shape (n,): the update as its receivers decode it after compression."""

    def scale(self, factor: float, state: State) -> None:
        """Set the schedule's factor of the learning rate, on a worker or on the master.

        It is passed on to `state["optimizer"]`; an algorithm that applies the factor itself finds it in
        `state["factor"]`, if its state has that entry.
        """
        if "factor" in state:
            state["factor"] = factor
        if state.get("optimizer") is not None:
            state["optimizer"].scale(factor)

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        """Merge the updates of one step, which may be overwritten, into one vector: their mean weighted by samples.

        w: the weights that it will be applied to.
        """
        return mean(updates)

    def report(self, state: State) -> dict[str, Any]:
        """Values by name for the history's entry of the epoch that has just ended; resets them."""
        return {}


class MeanGradient(Algorithm):
    """The worker's side of modes that send gradients: a = sum b_j g_j / sum b_j over `sync_every` batches.

    With one batch per update, the backward pass writes the gradient straight into the memory that is sent.
    """

    def __init__(self, sync_every: int) -> None:
        self.sync_every = sync_every
        self.gradient_is_update = sync_every == 1

    def summing(self, update: Tensor) -> State:
        """The state entries that this class needs."""
        return {"sum": update, "samples": 0}

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        state["samples"] = 0

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        if self.gradient_is_update:
            return
        if state["samples"] == 0:
            mark_missing(state["sum"])
        state["sum"].add_(gradient, alpha=samples / samples_per_unit(gradient))
        state["samples"] += samples

    def send(self, x: Tensor, state: State) -> Tensor:
        update: Tensor = state["sum"]
        if not self.gradient_is_update:
            divide_by_samples(update, state["samples"])
            state["samples"] = 0
        return update


class ServerAlgorithm(Algorithm):
    """Workers push updates to a parameter server, the master, which holds the centre weights `w` and replies."""

    pattern = Pattern.SERVER
    #: Replies are the centre weights, and may arrive in the memory that the model computes with.
    reply_is_weights = False
    #: Replies are compressed differences (see `reply_wire`) that keep a worker's weights close to the centre's.
    reply_is_move = False
    #: Workers leave x as the last reply has set it.
    keeps_x = False
    #: Senders get the centre weights as they were before the step that applied their update.
    answers_before = False
    #: The reply to the senders is what `merge` returns, so that it can be sent before `step`. It must not lie in the
    #: memory of the updates, which then receives the next ones.
    answers_merged = False
    #: A worker requests the centre weights, passes them to `receive`, and then sends its update, which gets no
    #: reply.
    pull_first = False
    #: `receive` still needs the update that was sent, so its memory must stay unchanged until the reply.
    recalls = False
    #: A worker computes its next update while the last one is in flight, so each is one step staler.
    pipelined = False
    #: Workers update the centre weights directly in shared memory (x is w): messages carry no vector, and each worker
    #: keeps buffers of its own.
    in_place = False
    #: Every worker takes part in every step, even without a batch, since each keeps a copy of the centre's state.
    lockstep = False
    #: Workers may take the centre's steps themselves, in memory that all ranks share. Each of them then calls
    #: `init_master`, whose state must hold nothing that changes except for the optimizer and the `accumulators`.
    workers_may_step = False
    #: Workers that step themselves call `meet` instead of `send`, `receive`, `merge` and `step`.
    meets = False
    #: The number of updates that a synchronous step does not wait for.
    backup_workers = 0
    #: The number of updates that `step` adds up before it changes the centre weights. Versions count each of them.
    aggregate = 1
    #: Entries of the master's state that count elements until `report`; those of several servers are added up.
    tallies: frozenset[str] = frozenset()

    @property
    def follows(self) -> bool:
        """Whether a worker's weights are the weights of the last reply, whatever it had before."""
        return self.reply_is_weights and not self.pull_first

    @property
    def optimizes_on_master(self) -> bool:
        """Whether the optimizer's state belongs to the centre weights; otherwise each worker has a state of its own."""
        return not (self.in_place or self.worker_optimizer)

    def reply_wire(self, layout: Layout) -> Codec[Any] | None:
        """The codec of replies, which are the result of `step` or, with `reply_is_move`, differences.

        None if replies are the centre weights, uncompressed.
        """
        return None

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        """The flag that keeps several servers from each stepping a slice of the weights; None if they can.

        They can if `merge` and `step` treat each element by itself. `clips_norm`: whether --clip-norm is given.
        """
        return "this --mode, which needs all weights on one server"

    def shared_wire(self, layout: Layout) -> IntegerLevels | None:
        """How updates lie in memory that all ranks share; None if they are vectors of the weights' type."""
        return None

    @abstractmethod
    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        """Process the master's reply, shape (n,); with `pull_first`, this comes before `send`."""

    # On an aggregator, between the workers and the master.

    def combine(self, updates: Sequence[Update]) -> Tensor:
        """Combine updates, which may be overwritten, into one of shape (n,) that has the same effect in `merge`."""
        return mean(updates)

    # On the master.

    @abstractmethod
    def init_master(self, w: Tensor, place: InitContext) -> State:
        """The initial state of the master."""

    def accumulators(self, w: Tensor) -> dict[str, Tensor]:
        """New entries of the master's state, by name, in which `step` adds up updates."""
        return {}

    def flush(self, w: Tensor, state: State) -> None:
        """Apply to `w`, in place, the updates that `step` has added up and not applied yet."""

    def accepts(self, lineage: UpdateInfo, state: State) -> bool:
        """Whether an update may be applied; if not, its sender starts again from the centre weights."""
        return True

    @abstractmethod
    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        """Apply `merged` to `w` in place; returns the reply to the senders, shape (n,), for `reply_wire` to encode.

        The result is not used if `reply_wire` gives no codec or `reply_is_move` is set.
        """

    def brings(self, x: Tensor, state: State) -> Tensor:
        """What `meet` uses of a worker's vectors, shape (n,): it must be finite."""
        return x

    def meet(self, x: Tensor, w: Tensor, state: State) -> None:
        """Change a worker's weights and the centre weights as an exchange does; `state` is the worker's state."""
        raise NotImplementedError

    def answered(self, worker: int, w: Tensor, state: State) -> None:
        """`worker` holds weights `w` from now on: the centre's, or with `reply_is_move` its approximation of them."""


class AdditiveAlgorithm(ServerAlgorithm):
    """The master's side of modes whose updates are finished steps: w += sum q_i."""

    def combine(self, updates: Sequence[Update]) -> Tensor:
        return total(updates)

    def merge(self, updates: Sequence[Update], w: Tensor, state: State) -> Tensor:
        return total(updates)

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        return w.add_(merged)


class CollectiveAlgorithm(Algorithm):
    """Workers hold the same weights, reduce their updates among themselves, and all apply the same step."""

    pattern = Pattern.COLLECTIVE
    synchronous = True
    #: Every worker receives all updates and applies `merge`, instead of getting their mean (weighted by samples) from
    #: an allreduce. So does an algorithm with a `merge` of its own and a codec whose output cannot be summed.
    gathers = False
    #: If not 0, `send` returns the gradient unchanged, so that buckets of about this many bytes can be reduced during
    #: the backward pass. Unless the user `asks_for_buckets`, they grow with the hosts, and one host has none.
    bucket_bytes = 0
    asks_for_buckets = False
    #: `merge` draws random numbers that all workers must share; CPUs draw others than accelerators.
    draws_in_merge = False

    def begin(self, epoch: int, state: State) -> None:
        """Called before each round with its epoch, which counts from 0 and is the same on all workers."""

    @abstractmethod
    def apply(self, x: Tensor, merged: Tensor, state: State) -> None:
        """Apply the merged updates of all workers, shape (n,); afterwards x is the same on each of them."""

    def refused(self, x: Tensor, state: State) -> None:
        """Return to the weights after the last `apply`: this round's updates are dropped, for example as not finite."""


def mean(updates: Sequence[Update]) -> Tensor:
    """The mean of the updates, weighted by samples, in the memory of the first."""
    merged = updates[0].vector
    first = updates[0].lineage.samples
    if len(updates) > 1:
        for update in updates[1:]:
            merged.add_(update.vector, alpha=update.lineage.samples / first)
        merged.mul_(first / sum(update.lineage.samples for update in updates))
    return merged


def total(updates: Sequence[Update]) -> Tensor:
    """The sum of the updates, in the memory of the first."""
    merged = updates[0].vector
    for update in updates[1:]:
        merged.add_(update.vector)
    return merged


@dataclass(frozen=True)
class Mode:
    """An entry in the registry of modes.

    `defaults`: values of options that suit the mode and override the model's defaults; its optimizer settings apply
    only if no other optimizer is chosen. `instead`: for a mode without `--optimizer`, what to use in place of each of
    its options. `clips`: whether the optimizer is given gradients, which can be clipped. `votes`: whether it is given
    votes, for which the learning rate of other modes is too high. `scale`: its rule in `nnlo.algos.scaling`; None if
    nothing changes with the number of workers. `warnings`: for options that are easily mistaken in this mode, the
    warning that each option causes. `refit`: adapts the options that `scale` chose for an earlier run to the workers
    of the run that resumes it; None if these options suit any number of workers.
    """

    options: type[Options]
    build: Callable[[Any], Algorithm]
    needs_optimizer: bool
    defaults: Mapping[str, Any] = field(default_factory=dict)
    instead: Mapping[str, str] = field(default_factory=dict)
    clips: bool = True
    votes: bool = False
    scale: Callable[[Any, Any], Any] | None = None
    warnings: Mapping[str, str] = field(default_factory=dict)
    refit: Callable[[Any, Any, dict[str, Any]], dict[str, Any]] | None = None
