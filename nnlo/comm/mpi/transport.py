"""Communication over MPI, and through shared memory with the ranks of the same host."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, NoReturn, TypeVar

from torch import Tensor

from nnlo.comm.background import BackgroundExecutor, ThreadTask
from nnlo.comm.base import (
    Channel,
    CollectiveTransport,
    Segmenting,
    SharedCollectives,
    SplitChannel,
    Task,
    Transport,
    Waitable,
)
from nnlo.comm.mpi.blocking import all_gather_variable, wait_for_request
from nnlo.comm.mpi.channel import MpiChannel, MpiSplitChannel
from nnlo.comm.mpi.collectives import MpiGroup
from nnlo.comm.mpi.ft_allgather import FaultTolerantAllGather
from nnlo.comm.mpi.lifecycle import MPI, abort_with_code
from nnlo.comm.mpi.progress import ProgressEngine
from nnlo.comm.mpi.segments import SegmentOutbox, SegmentSender, plan_segments
from nnlo.comm.shm.channel import SharedChannel
from nnlo.comm.shm.group import SharedGroup
from nnlo.comm.shm.host import MAX_INLINE_BYTES, SharedDoorbell, inbox_name
from nnlo.comm.shm.mutex import Mutex
from nnlo.comm.shutdown import exit_without_finalize
from nnlo.comm.sum_sizes import MOST_GATHERED_BYTES
from nnlo.errors import PeerLost
from nnlo.logs import log_fatal_error
from nnlo.runtime.memory import zeros

T = TypeVar("T")
C = TypeVar("C", bound=MpiChannel)


class MpiTransport(CollectiveTransport):
    """Communicates through shared memory with ranks of this host, if possible, and through MPI with all others.

    name: identifies the group, and is the same on all its ranks.
    """

    def __init__(
        self,
        comm: MPI.Intracomm,
        peers: tuple[int, ...],
        spin: bool,
        engine: ProgressEngine,
        name: tuple[object, ...] = (),
    ) -> None:
        self.comm = comm
        self.peers = peers
        self.spin = spin
        self.id = peers[comm.rank]
        self.engine = engine
        self.name = name
        self.prefers_shared_store = engine.prefers_shared_store
        self.is_fault_tolerant = engine.liveness.failures is not None
        self.background = engine.thread
        self._executor = BackgroundExecutor()
        self._tolerant_gather = FaultTolerantAllGather(comm, peers, engine, spin)
        self._channels: list[MpiChannel] = []
        self._groups: list[MpiTransport] = []
        self._splits = 0
        self._segments: SegmentSender | None = None

    def rank_in_job(self, peer: int) -> int:
        return self.engine.rank_in_job(peer)

    def clock(self) -> float:
        return self.engine.clock()

    def alloc(self, nbytes: int) -> Tensor:
        host = self.engine.host
        return zeros(nbytes) if host is None or nbytes <= MAX_INLINE_BYTES else host.alloc(nbytes)

    @property
    def has_shared_memory(self) -> bool:
        return isinstance(self._collectives, SharedGroup)

    async def alloc_shared(self, nbytes: int) -> Tensor:
        assert isinstance(self._collectives, SharedGroup)
        common = self._collectives.alloc_shared(nbytes)
        await self.wait([common])
        return common.memory

    def mutex(self, memory: Tensor) -> Mutex:
        return Mutex(memory, creates=self.rank == 0)

    def doorbell(self, condition: Callable[[], bool]) -> SharedDoorbell:
        assert self.engine.host is not None
        return SharedDoorbell(self.engine.host, self.peers, condition)

    def channel(self, peer: int, tag: int, nbytes: int) -> Channel:
        host = self.engine.host
        if host is not None and peer in host.peers:
            name = inbox_name(self.name, min(self.id, peer), max(self.id, peer), tag)
            return SharedChannel(host, self, peer, name, nbytes)
        return self._register(MpiChannel(self, self.comm, self.engine, peer, tag, nbytes, self._open_outbox(peer, tag)))

    def split_channel(self, peer: int, tag: int, body: slice, target: Tensor | None = None) -> SplitChannel | None:
        if self.engine.host is not None and peer in self.engine.host.peers:
            return None
        outbox = self._open_outbox(peer, tag)
        return self._register(MpiSplitChannel(self, self.comm, self.engine, peer, tag, body, target, outbox))

    async def segment_messages(self, segmenting: Segmenting) -> None:
        if agreed := await plan_segments(self, segmenting):
            self._segments = SegmentSender(self.comm, self.peers, self.engine, agreed)

    def _open_outbox(self, peer: int, tag: int) -> SegmentOutbox | None:
        return self._segments.open_outbox(peer, tag) if self._segments else None

    def drop_segments(self) -> None:
        """Send no further segment of any message, in this group and all derived from it."""
        if self._segments:
            self._segments.clear()
        for group in self._groups:
            group.drop_segments()

    def _register(self, channel: C) -> C:
        self._channels.append(channel)
        self.engine.channels.append(channel)
        return channel

    async def compute(self, work: Callable[[], T], samples: int) -> T:
        segments = self._segments
        if segments is None or not segments.segmenting.while_computing:
            return work()
        self.engine.progress()
        with self.background.running(lambda: segments.is_idle and not self._awaits_segments):
            return work()

    @property
    def _awaits_segments(self) -> bool:
        return any(channel.is_segmented and channel.is_posted for channel in self._channels)

    def offload(self, work: Callable[[], T], name: str, samples: int = 0) -> Task[T]:
        future = self._executor.submit(self.trace.wrap(work, name, samples), name)
        self.engine.expect(future)
        return ThreadTask(future, wakes=self.engine.host is not None)

    async def wait(self, sources: Sequence[Waitable], deadline: float | None = None) -> list[Waitable]:
        while listener := self.listener:
            ready = self.engine.wait([*sources, listener.requests], deadline, self.spin)
            if listener.requests not in ready:
                return ready
            listener.answer()
        return self.engine.wait(sources, deadline, self.spin)

    def progress(self) -> None:
        self.engine.progress()

    def enable_busy_poll(self) -> None:
        self.engine.has_own_core = self.size == MPI.COMM_WORLD.size  # nothing is known of ranks outside this group

    def use_native_collectives(self) -> None:
        self.engine.uses_native_collectives = True

    def check_liveness(self) -> None:
        self.engine.liveness.check()

    @property
    def _is_on_one_host(self) -> bool:
        return self.engine.host is not None and self.engine.host.peers.issuperset(self.peers)

    @cached_property
    def _collectives(self) -> SharedGroup | MpiGroup:
        """Collectives through shared memory if the whole group is on this host, otherwise through MPI."""
        if self.engine.host is not None and self._is_on_one_host:
            return SharedGroup(self.engine.host, self.peers, self.name)
        return MpiGroup(self.comm, self.peers, self.engine, self.name)

    @property
    def hosts(self) -> int:
        return len({self.engine.host_of.get(peer, peer) for peer in self.peers})

    def all_reduce(self, memory: Tensor) -> Waitable:
        return self._collectives.all_reduce(memory)

    @property
    def shared(self) -> SharedCollectives | None:
        return self._collectives if isinstance(self._collectives, SharedGroup) else None

    def is_short(self, nbytes: int) -> bool:
        if isinstance(self._collectives, SharedGroup):
            return not self._collectives.uses_slices(nbytes)
        return nbytes * self.size <= MOST_GATHERED_BYTES

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        return self._collectives.all_gather(local, table)

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        return self._collectives.all_gather_in_place(table)

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        return self._collectives.all_to_all(outgoing, incoming)

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        return self._collectives.broadcast(memory, root)

    async def all_gather_bytes(self, data: bytes) -> list[bytes]:
        if self.engine.liveness.failures:
            return self._tolerant_gather.gather(data)
        return all_gather_variable(self.comm, data, self._keep_going)

    def _keep_going(self) -> None:
        """Another rank may need this one's earlier messages before it can join a blocking call."""
        self.engine.progress()
        self.engine.liveness.check()

    async def split(self, color: int | None) -> Transport | None:
        self._splits += 1
        colors = await self.all_gather_bytes_strict(str(color).encode())
        group: Any = self.comm.Split(MPI.UNDEFINED if color is None else color, self.comm.rank)
        if color is None:
            return None
        local = str(color).encode()
        peers = tuple(peer for peer, other in zip(self.peers, colors, strict=True) if other == local)
        name = (*self.name, self._splits, color)
        self._groups.append(self._make_group(group, peers, name))
        return self._groups[-1]

    def add_duplicate(self) -> None:
        name = (*self.name, "duplicate", len(self.duplicates))
        self._groups.append(self._make_group(self.comm.Dup(), self.peers, name))
        self.duplicates += (self._groups[-1],)

    def _make_group(self, comm: MPI.Intracomm, peers: tuple[int, ...], name: tuple[object, ...]) -> MpiTransport:
        return MpiTransport(comm, peers, self.spin, self.engine, name)

    def evict(self, peer: int) -> bool:
        engine = self.engine
        if not engine.liveness.failures:
            return False
        if peer not in engine.liveness.lost:
            engine.has_stray_rank |= engine.host is None or not engine.host.kill(peer)
            engine.liveness.lose(peer)
        return True

    async def kill_self(self, reason: str) -> NoReturn:
        text = f"nnlo: rank {MPI.COMM_WORLD.rank} on {MPI.Get_processor_name()} ends: {reason}"
        log_fatal_error(text)
        print(text, file=sys.stderr, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError("SIGKILL did not end this process")

    async def shrink(self, peers: tuple[int, ...]) -> CollectiveTransport:
        self._collectives.abandon()
        comm: Any = self.comm.Shrink()
        ranks = comm.Get_group().Translate_ranks(None, self.comm.Get_group())
        remaining = tuple(self.peers[rank] for rank in ranks)
        if missing := set(peers).difference(remaining):
            raise PeerLost(min(missing))
        self._groups.append(self._make_group(comm, remaining, (*self.name, "left", *remaining)))
        self._groups[-1].duplicates = tuple([await duplicate.shrink(peers) for duplicate in self.duplicates])
        return self._groups[-1]

    def comms(self) -> list[MPI.Intracomm]:
        """The communicators of this group and of all groups derived from it."""
        return [self.comm, *(comm for group in self._groups for comm in group.comms())]

    def mpi_groups(self) -> dict[str, MpiGroup]:
        """The collectives over MPI of this group and all derived from it, by names that all ranks share."""
        collectives = None if self._is_on_one_host else self._collectives
        groups = {str(self.name): collectives} if isinstance(collectives, MpiGroup) else {}
        for group in self._groups:
            groups |= group.mpi_groups()
        return groups

    def discard(self) -> None:
        """Free all resources after a failed run, cancelling pending receives; every rank of the group calls this."""
        self._executor.close()
        for group in self._groups:
            group.discard()
        self.drop_segments()
        for channel in self._channels:
            channel.cancel()
            channel.free()
        if not self.engine.liveness.lost:
            self.comm.Free()

    def close(self) -> None:
        """Complete pending sends and collectives, then free all resources; every rank of the group calls this."""
        self._executor.close()
        for group in self._groups:
            group.close()
        self.engine.flush(self.spin)
        if self.engine.liveness.failures:
            if not self.name:
                self._tolerant_gather.leave()
                is_whole_job = self.size == MPI.COMM_WORLD.size
                exit_without_finalize(abort_with_code if self.engine.has_stray_rank and is_whole_job else None)
            return
        wait_for_request(self.comm.Ibarrier())
        for channel in self._channels:
            channel.free()
        self.comm.Free()
