"""MPI libraries with small counts, and systems that cannot share memory."""

import os
import select
from contextlib import contextmanager
from unittest.mock import patch

import psutil
import pytest
import torch
from mpi4py import MPI

from nnlo import logs
from nnlo.comm import liveness
from nnlo.comm.mpi import large_messages
from nnlo.comm.mpi.trial_world import TrialWorld
from nnlo.comm.mpi.world import MpiWorld
from nnlo.comm.torch_group import create_torch_group
from nnlo.errors import OptionsError, TrialFailed
from tests.mpi.bodies import bodies_test
from tests.support import transport_bodies as bodies
from tests.support.placed_ranks import finish

test = bodies_test(ranks=(3,), seconds=60)

LIMIT = 1000


class SmallCounts(MPI.Intracomm):
    """A communicator that refuses counts above LIMIT, as MPI 3.1 does above 2**31 - 1."""

    def __getattribute__(self, name):
        method = super().__getattribute__(name)
        names = "Isend Issend Irecv Recv Recv_init Iallreduce Ibcast Iallgather Iallgatherv"
        if name not in names.split():
            return method

        def checked(*arguments):
            for part in arguments:
                has_count = isinstance(part, list) and isinstance(part[1], int)
                buffer = part[0] if isinstance(part, list) else part
                assert (part[1] if has_count else getattr(buffer, "nbytes", 0)) <= LIMIT, name
            return method(*arguments)

        return checked


def run_with_small_counts(comm, *mains):
    with patch.object(large_messages, "MAX_BYTES", LIMIT):
        for main in mains:
            MpiWorld(SmallCounts(comm), transport="mpi").run(main)


def noise(rank, count):
    return torch.randint(256, (count,), dtype=torch.uint8, generator=torch.Generator().manual_seed(rank))


def body_large_messages_between_two_ranks(comm):
    run_with_small_counts(comm, bodies.large_messages_cross, bodies.messages_may_change_their_memory_and_size)


def body_large_collectives(comm):
    async def main(transport):
        assert isinstance(transport.comm, SmallCounts)
        ranks = range(transport.size)
        for count in (LIMIT // 8, LIMIT // 4, LIMIT, LIMIT + 1, 3 * LIMIT, 3 * LIMIT + 7):
            rows = torch.stack([noise(rank, count) for rank in ranks])
            mine = rows[transport.rank]

            total = mine.float()
            await finish(transport, transport.all_reduce(total))
            assert torch.equal(total, rows.float().sum(0))

            for dtype in (torch.bfloat16, torch.float16):
                half = (mine % 16).to(dtype) / 4
                await finish(transport, transport.all_reduce(half))
                assert torch.equal(half, (rows % 16).to(dtype).sum(0) / 4)

            copy = mine.bfloat16()
            await finish(transport, transport.broadcast(copy, 1))
            assert torch.equal(copy, rows[1].bfloat16())

            everyone = torch.zeros(rows.shape)
            await finish(transport, transport.all_gather(mine.float(), everyone))
            assert torch.equal(everyone, rows.float())

            table = torch.zeros_like(rows)
            await finish(transport, transport.all_to_all(rows + transport.rank, table))
            assert torch.equal(table, torch.stack([mine + rank for rank in ranks]))

            table[transport.rank] = mine
            await finish(transport, transport.all_gather_in_place(table))
            assert torch.equal(table, rows)

            texts = [rows[rank].numpy().tobytes() * rank for rank in ranks]
            assert await transport.all_gather_bytes(texts[transport.rank]) == texts
            assert transport._tolerant_gather.gather(texts[transport.rank]) == texts

    run_with_small_counts(comm, main)


def body_a_failed_trial_discards_large_messages(comm):
    async def main(transport):
        if transport.rank == 0:
            raise ArithmeticError("on purpose")
        transport.channel(0, 3, bodies.LARGE).send(bodies.header(bodies.LARGE))
        transport.all_reduce(torch.ones(LIMIT, dtype=torch.bfloat16))
        transport.all_to_all(*torch.ones(2, transport.size, LIMIT))
        transport.all_gather_in_place(torch.ones(transport.size, LIMIT))
        await finish(transport, transport.all_reduce(torch.ones(LIMIT)))

    world = TrialWorld(SmallCounts(comm))
    world.transport = "mpi"
    with patch.object(large_messages, "MAX_BYTES", LIMIT), patch.object(liveness, "INTERVAL", 0.05):
        with pytest.raises(TrialFailed, match="on purpose"):
            world.run(main)
        world.run(bodies.groups_sum_among_themselves)


@contextmanager
def without(module, name):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.delattr(module, name, raising=False)
        yield


def body_memory_is_shared_without_pythons_memfd_create(comm):
    with without(os, "memfd_create"):
        MpiWorld(comm, transport="shm").run(bodies.large_messages_cross)


def body_the_fall_back_to_messages_is_logged_once(comm):
    missing = "epoll" if comm.rank == comm.size - 1 else "nothing"
    logs.warn_once.cache_clear()
    logs.WARNED_ONCE.clear()
    with without(select, missing), patch.object(logs, "LOG") as log:
        for _ in range(2):
            MpiWorld(comm).run(bodies.large_messages_cross)
        with pytest.raises(OptionsError, match=r"--transport shm: .*has no epoll.*: give --transport auto"):
            MpiWorld(comm, transport="shm").run(bodies.large_messages_cross)
    assert ["has no epoll" in call.args[1] for call in log.warning.mock_calls] == [True] * (comm.rank == 0)


def body_a_gloo_group_on_one_host_listens_on_loopback(comm):
    def listening():
        own = [one for one in psutil.net_connections("tcp") if one.pid == os.getpid()]
        return {one.laddr for one in own if one.status == psutil.CONN_LISTEN}

    async def main(transport):
        before = listening()
        group = await create_torch_group(transport, transport, "gloo", torch.device("cpu"), 60)
        total = torch.ones(3)
        await finish(transport, group.all_reduce(total))
        addresses = {address.ip for address in listening() - before}
        await transport.all_gather_bytes(b"")
        group.close()
        assert addresses == {"127.0.0.1"}
        assert total.tolist() == [transport.size] * 3
        assert "GLOO_SOCKET_IFNAME" not in os.environ

    MpiWorld(comm).run(main)
