"""The interface through which roles communicate, wait, read the clock and run background work.

Roles are coroutines, and await whatever takes time. A real rank waits in place (`nnlo.comm.mpi`). On the virtual clock
(`nnlo.comm.virtual`), it hands an `Effect` to the `World`, which runs other ranks meanwhile. A rank is identified by
its peer id, the rank that it had in the first communicator, which never changes.

Roles address each other by these ids, which stay the same when a rank is lost. Files store the ids, and messages to the
user name `Transport.rank_in_job(peer)`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from typing import Any, Generic, NamedTuple, NoReturn, TypeVar

from torch import Tensor

from nnlo.comm import inside_job
from nnlo.comm.messages import Header, Opening
from nnlo.comm.trace import Trace
from nnlo.errors import RanksLost
from nnlo.tensors.rows import Bytes

T = TypeVar("T")

#: The ways in which an idle rank can wait, and in which ranks on the same host can communicate.
WAITS = ("sleep", "spin")
TRANSPORTS = ("auto", "mpi", "shm")


class Effect(Generic[T]):
    """An operation that the world carries out; `await effect` returns its result."""

    def __await__(self) -> Generator[Effect[T], T, T]:
        result = yield self
        return result


class Pause(Effect[Any]):
    """Hands control to the caller of `World.start`; its result is what that caller sends back."""


def run_coroutine(coroutine: Any) -> Any:
    """Run a role to its end and return its result. A rank has only one, so it waits in place and is never suspended."""
    try:
        awaited = coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise TypeError(f"a role may await only its transport, not {awaited!r}")


class Waitable(ABC):
    """Something that `Transport.wait` can wait for. `wakes`: whether it wakes the waiting rank, which saves polling."""

    wakes = False

    @property
    @abstractmethod
    def ready(self) -> bool:
        """Whether a wait for this ends."""


class Condition(Waitable):
    """Ready while `holds()` is true, which only this thread changes."""

    wakes = True

    def __init__(self, holds: Callable[[], object]) -> None:
        self._holds = holds

    @property
    def ready(self) -> bool:
        return bool(self._holds())


class Listener(NamedTuple):
    """Requests that a rank answers whatever it is waiting for. `answer` is called while `requests` is ready."""

    requests: Waitable
    answer: Callable[[], None]


#: Waits until one of the sources is ready, and returns the ready ones.
WaitFunction = Callable[[Sequence[Waitable]], Awaitable[list[Waitable]]]


class SendRequest(Waitable):
    """A message that is being sent; once ready, its memory may be written again."""


class _CompletedSend(SendRequest):
    """A send that is complete from the start."""

    ready = True


SENT = _CompletedSend()


class Channel(Waitable):
    """Messages to and from one peer; ready when one has arrived (or the peer is lost).

    `incoming` and `outgoing` are uint8 tensors of shape (nbytes,) in memory of the transport.
    """

    #: Whether messages lie in memory that the peer reads. A send from `send_buffer` then lasts until it has done so.
    shares_memory = False
    #: Whether the transport limits how much is in flight on such channels. See `Transport.segment_messages`.
    is_segmented = False
    #: Whether the end of a message can leave before the rest is known. See `send_ahead`.
    sends_ahead = False

    def __init__(self, transport: Transport, peer: int, nbytes: int, incoming: Tensor | None = None) -> None:
        self.peer = peer
        self._storage = transport.alloc
        self._nbytes = nbytes
        self.incoming = transport.alloc(nbytes) if incoming is None else incoming

    @cached_property
    def outgoing(self) -> Tensor:
        return self._storage(self._nbytes)

    def send_buffer(self, nbytes: int) -> Tensor:
        """Memory to write messages into, uint8 of shape (nbytes,); if possible, the peer's own, which saves a copy.

        It may be written again once the last send is ready. The peer's end must have room for `nbytes` bytes. From now
        on, all messages longer than a header must be sent from this memory.
        """
        return self._storage(nbytes)

    @abstractmethod
    def post_recv(self) -> None:
        """Allow the next message to arrive in `incoming`, which must not be touched until the channel is ready.

        That message has to be taken before the next call.
        """

    @abstractmethod
    def recv_header(self) -> Header:
        """The header of the message that has arrived; raises PeerLost if none has and the peer is lost.

        `post_recv` makes room for the next message.
        """

    def send(self, header: Header, memory: Tensor | None = None) -> SendRequest:
        """Write `header` to the start of `memory` (default `outgoing`), and start sending `header.nbytes` of it."""
        memory = self.outgoing if memory is None else memory
        header.write(memory.numpy().data)
        return self.isend(memory, header.nbytes)

    def send_header(self, opening: Opening) -> SendRequest:
        """Send a message that has a header and no payload."""
        memory = self._storage(opening.nbytes)
        opening.write(memory.numpy().data)
        return self.isend(memory, opening.nbytes)

    @abstractmethod
    def isend(self, memory: Tensor, nbytes: int, until_taken: bool = False) -> SendRequest:
        """Start sending `nbytes` bytes of `memory`, which begins with a header; other channels may be sending it too.

        `memory` is uint8, in memory of the transport. With `until_taken`, the send is ready only once the peer has
        called `post_recv` for this message, even if the message could be buffered before (MPI's synchronous mode).
        """

    def send_ahead(self, memory: Tensor, start: int) -> SendRequest:
        """Start sending the bytes of the next message from `start` on. Only for a channel that `sends_ahead`.

        The peer gets the message as it is when it is sent, even if these bytes have changed by then.

        Args:
            memory: The message, uint8; on a `SplitChannel`, its body.
            start: The first byte that is probably final. It lies behind the header.
        """
        raise NotImplementedError

    def withdraw(self) -> None:
        """Have the peer drop what `send_ahead` has sent, since that message will not follow."""

    async def complete_send(self, send: SendRequest, wait: WaitFunction) -> None:
        """Wait until the memory of a message that gets no reply may be written again."""
        if not send.ready:
            await wait([send])

    async def complete_reply(self, wait: WaitFunction) -> None:
        """After `post_recv`, wait until the channel is ready."""
        await wait([self])

    async def complete_farewell(self) -> None:
        """After BYE has been sent, wait for any answers to it."""


class SplitChannel(Channel):
    """A channel on which the body of a message travels apart from its head, so that it needs no room in front of it."""

    @abstractmethod
    def isend_parts(self, head: bytes, body: Tensor) -> SendRequest:
        """Start sending a message whose `head` begins with a header; `body` is uint8, in memory of the transport."""


class Segmenting(NamedTuple):
    """The channels on which a rank exchanges long messages with its peers, and what these messages need.

    Attributes:
        tag: The tag of the channels.
        message_bytes: For each of these peers, the usual length of a message. Both ends give the same.
        ends_together: Whether the messages are of use only once all have arrived, as in a synchronous step. Otherwise
            the oldest should arrive first, so that their replies come while the rest leave.
        serves_all: Whether every peer gets its message at once, so that a slow peer holds up no other.
        while_computing: Whether messages have to move during `Transport.compute`; alike on all ranks.
        sends_ahead: Whether the channels should support `Channel.send_ahead`; alike on all ranks.
        is_crowded: Whether many ranks send to many at once. If not, segments serve only `sends_ahead`.
    """

    tag: int
    message_bytes: Mapping[int, int]
    ends_together: bool
    serves_all: bool
    while_computing: bool
    sends_ahead: bool = False
    is_crowded: bool = True


class Task(Waitable, Generic[T]):
    """Background work, for example validation or reading a batch."""

    @abstractmethod
    def result(self) -> T:
        """What the work returned; raises what it raised. To be called only once ready."""


def run_steps(steps: Generator[int, None, T]) -> T:
    """Take all steps; returns what the generator returns."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result


class Doorbell(Condition):
    """A condition that other ranks change, and which a waiting rank checks whenever one of them rings for it."""

    wakes = False

    @abstractmethod
    def ring(self, peers: Iterable[int]) -> None:
        """Have these ranks check whether their own bells are ready."""


class SharedParts(Waitable):
    """Once ready, `parts` has the memory that each rank has shared, which may go on beyond its end."""

    parts: list[Bytes]


class SharedCollectives(ABC):
    """The further collectives of a group whose ranks can read each other's memory."""

    @abstractmethod
    def average(self, memory: Tensor, samples: Sequence[int]) -> Waitable:
        """Replace `memory` with its mean over the group, weighted by each rank's `samples`, which all of them know."""

    @abstractmethod
    def share(self, nbytes: int, write: Callable[[Bytes], None]) -> SharedParts:
        """Have `write` fill `nbytes` bytes for all ranks to read, until they start their next collective.

        The ranks need not agree on `nbytes`.
        """


class BackgroundProgress:
    """Keeps collectives moving while their rank computes. This base class serves where they move by themselves."""

    @property
    def can_run(self) -> bool:
        """Whether collectives move within `running`. If not, they move only while their rank waits for them."""
        return True

    def running(self, is_done: Callable[[], bool]) -> AbstractContextManager[None]:
        """A context for a long computation, which may use the transport only within `paused`.

        Args:
            is_done: Tells whether all that has been started so far is complete. Another thread calls it between its
                polls, and so it may start further collectives.
        """
        return nullcontext()

    def paused(self) -> AbstractContextManager[None]:
        """A context in which the computation may use the transport, as to start a collective."""
        return nullcontext()


class Transport(ABC):
    """One rank's connection to a group of ranks.

    Attributes:
        id: This rank's peer id.
        peers: The peer ids of the whole group, in its order.
        trace: Records the rank's timeline.
        background: Keeps the rank's collectives moving during a backward pass.
        is_starting: Whether training is still being set up, which needs all ranks.
        prefers_shared_store: Whether ranks that share memory change each other's data there, if they can, and
            send no messages.
        is_fault_tolerant: Whether the others can go on after a rank is lost.
        spin: Whether this rank keeps its core while it waits.
        is_one_process: Whether all ranks take turns in one process, on wall time.
        shares_process: Whether this is rank 0 or the first worker, and the two take turns in one process and one model.
        listener: Is served within each `wait` of this group; only by a rank that has a process to itself.
    """

    id: int
    peers: tuple[int, ...]
    trace = Trace()
    background = BackgroundProgress()
    is_starting = False
    prefers_shared_store = False
    is_fault_tolerant = True
    spin = False
    is_one_process = False
    shares_process = False
    listener: Listener | None = None

    @property
    def rank(self) -> int:
        """This rank's position in the group."""
        return self.peers.index(self.id)

    @property
    def size(self) -> int:
        return len(self.peers)

    @property
    def hosts(self) -> int:
        """The number of the group's hosts. A rank that shares no memory with others counts as one."""
        return self.size

    @property
    def job_ranks(self) -> list[int]:
        """The launcher's ranks of the whole group, in its order."""
        return [self.rank_in_job(peer) for peer in self.peers]

    def rank_in_job(self, peer: int) -> int:
        """The launcher's rank of a peer of any group, for messages; see `World.rank_in_job`."""
        return peer

    @abstractmethod
    def clock(self) -> float:
        """Seconds since the start of the run, real or virtual."""

    @abstractmethod
    def alloc(self, nbytes: int) -> Tensor:
        """Allocate memory that this transport can send from without a copy: zeroed uint8, shape (nbytes,)."""

    @property
    @abstractmethod
    def has_shared_memory(self) -> bool:
        """Whether the ranks of the group can share memory; only those of a `CollectiveTransport` ever can."""

    @abstractmethod
    def channel(self, peer: int, tag: int, nbytes: int) -> Channel:
        """A channel for messages of up to `nbytes` bytes; the peer opens its end with the same tag."""

    def split_channel(self, peer: int, tag: int, body: slice, target: Tensor | None = None) -> SplitChannel | None:
        """A split channel, which the peer opens too; None on both ends if it would save no copy.

        Args:
            body: The bytes of a message that are its body. What follows them is not sent.
            target: Where bodies arrive, uint8 in memory of the transport; `incoming` then has only the heads.
        """
        return None

    async def segment_messages(self, segmenting: Segmenting) -> None:  # noqa: B027
        """Let these channels send their messages in segments, where that keeps the links busier.

        Every rank of the group calls this, before it opens the channels. They then do not support `until_taken`.
        """

    async def create_in_process(self, create: Callable[[], T]) -> T | None:
        """One result of `create` for both rank 0 and the first worker, if they share a process; else None."""
        return None

    def progress(self) -> None:  # noqa: B027
        """Advance pending communication without waiting; to be called now and then during long computations."""

    def enable_busy_poll(self) -> None:  # noqa: B027
        """From now on, poll more often while waiting: no other rank needs this one's core."""

    def use_native_collectives(self) -> None:  # noqa: B027
        """From now on, leave all collectives between hosts to MPI, in every group. All ranks call this together."""

    def check_liveness(self) -> None:  # noqa: B027
        """Raise an error if this rank cannot continue, as others or the launcher are gone; for loops without `wait`."""

    @abstractmethod
    async def compute(self, work: Callable[[], T], samples: int) -> T:
        """Run `work` in this rank's own thread; on a virtual clock, its duration depends on the number of `samples`."""

    @abstractmethod
    def offload(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        """Run `work` in the background, one task at a time per `name`. Gradients need the caller's own thread."""

    def offload_steps(self, steps: Generator[int, None, T], name: str, samples: int = 0) -> Task[T]:
        """Like `offload`, for work that its rank may change meanwhile; it yields the samples of each step."""
        return self.offload(partial(run_steps, steps), name, samples)

    def run_exclusive(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        """Like `offload`, but no other rank of this process runs meanwhile."""
        return self.offload(work, name, samples)

    @abstractmethod
    async def wait(self, sources: Sequence[Waitable], deadline: float | None = None) -> list[Waitable]:
        """Wait until a source is ready, and return all that are; none if `clock` reaches the `deadline` first.

        Raises PeerLost if a source is a collective that can no longer complete, since one of its ranks is lost.
        """

    @abstractmethod
    async def all_gather_bytes(self, data: bytes) -> list[bytes]:
        """The `data` of all ranks but the lost ones, in the order of the group. Not for use during training."""

    async def all_gather_bytes_strict(self, data: bytes) -> list[bytes]:
        """Like `all_gather_bytes`, but if a rank is missing, raises the same TrainingError on all remaining ones."""
        parts = await self.all_gather_bytes(data)
        if len(parts) < self.size:
            present = set(await self.all_gather_bytes(str(self.id).encode()))
            missing = ", ".join(str(self.rank_in_job(peer)) for peer in self.peers if str(peer).encode() not in present)
            error = RanksLost(f"rank {missing} died before the training began: start the job again")
            error.agreed = True
            raise error
        return parts

    @abstractmethod
    async def split(self, color: int | None) -> Transport | None:
        """The group of all ranks that pass the same `color`, in the order of this one; None for those that pass None.

        Every rank of the group calls this.
        """

    @abstractmethod
    def evict(self, peer: int) -> bool:
        """Evict rank `peer`, which hangs, and treat it as lost; False if no rank can survive the loss of another."""

    @abstractmethod
    async def kill_self(self, reason: str) -> NoReturn:
        """End this rank's process at once, so that the others treat it as lost."""


class CollectiveTransport(Transport):
    """A transport with collectives on tensors. All groups have them, unless a coordinator shares a worker's process.

    All ranks must start the same collectives in the same order, and must not touch the memory of a collective
    until the collective is ready.

    Attributes:
        duplicates: Further groups of the same ranks. Collectives of different groups may start in any order.
    """

    duplicates: tuple[CollectiveTransport, ...] = ()

    @abstractmethod
    def add_duplicate(self) -> None:
        """Add one of the `duplicates`, which `shrink` passes on. Every rank calls this, right after `split`."""

    @abstractmethod
    def all_reduce(self, memory: Tensor) -> Waitable:
        """Replace `memory`, which has the same type and shape on all ranks, with its sum over the group."""

    @property
    def shared(self) -> SharedCollectives | None:
        """The group's collectives in shared memory, if it has any."""
        return None

    def is_short(self, nbytes: int) -> bool:
        """Whether a vector of `nbytes` is best summed by sending it to all ranks as the message of a `Meeting`."""
        return False

    @abstractmethod
    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        """Fill `table`, shape (size, n), with each rank's `local`, shape (n,), in the order of the group."""

    @abstractmethod
    def all_gather_in_place(self, table: Tensor) -> Waitable:
        """Like `all_gather`, without a copy, for long rows: each rank has already written its own row of `table`."""

    @abstractmethod
    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        """Send row j of `outgoing` to rank j, and receive row i of `incoming` from rank i; shapes (size, n)."""

    @abstractmethod
    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        """Replace `memory` with that of rank `root` of the group."""

    @abstractmethod
    async def alloc_shared(self, nbytes: int) -> Tensor:
        """Allocate memory that the whole group shares: zeroed uint8, shape (nbytes,). Needs `has_shared_memory`.

        Every rank of the group calls this.
        """

    @abstractmethod
    def mutex(self, memory: Tensor) -> AbstractContextManager[None]:
        """A lock in `memory`, uint8 of at least MUTEX_BYTES that the group shares; nothing may be awaited inside it.

        The first rank has to call this before any other uses its own lock. If a rank dies inside, the others go on.
        """

    @abstractmethod
    def doorbell(self, condition: Callable[[], bool]) -> Doorbell:
        """A doorbell that is ready once `condition()` holds of the group's shared memory; each rank creates one."""

    @abstractmethod
    async def shrink(self, peers: tuple[int, ...]) -> CollectiveTransport:
        """A new group of `peers`, which are the remaining ranks of this one; each of them calls this.

        Pending collectives of the old group are abandoned and touch no memory afterwards; no more may be started in it.
        Raises PeerLost on all remaining ranks if one of `peers` has been lost meanwhile and the transport can tell.
        """


Main = Callable[[Transport], Coroutine[Any, Any, T]]


class World(ABC):
    """Runs one coroutine per rank. Only rank 0 gets the result of its own; the others get None."""

    size: int
    #: Whether the ranks go on with another `run` after one of them has failed.
    outlives_errors = False
    #: Whether the coordinator runs in the first worker's process.
    hosts_coordinator = False

    def rank_in_job(self, peer: int) -> int:
        """The rank that the launcher has given a peer's process. Messages to the user name this number.

        It differs from the peer id if the coordinator shares a worker's process, or if the world is a part of the job.
        """
        return peer

    def announce_loop(self) -> None:  # noqa: B027, since only a world of several processes has others to tell
        """Tell rank 0 that this process is about to end its custom loops and begin another."""

    def leave_script(self) -> None:  # noqa: B027
        """Tell rank 0 that the script of this process has ended."""

    def run(self, main: Main[T]) -> T | None:
        """Run `main` on every rank, with that rank's transport to all others."""
        try:
            with inside_job():
                next(self.start(main))
        except StopIteration as end:
            result: T | None = end.value
            return result
        raise TypeError("a role that pauses needs World.start")

    @abstractmethod
    def start(self, main: Main[T]) -> Generator[None, Any, T | None]:
        """Like `run`, as a generator that yields whenever a role of this process awaits a `Pause`.

        An error that is thrown into the generator counts as one of that role.
        """

    @abstractmethod
    def abandon(self, reason: str) -> None:
        """End the job, since this process exits without calling `run`, and the other ranks would wait for it."""
