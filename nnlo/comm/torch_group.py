"""Collectives of a few ranks through torch.distributed: gloo, or NCCL if each rank has a GPU of its own.

The ranks meet at a store that the first of them opens on a free port, so that many groups can share a host. Neither
the store nor gloo authenticates its peers, so a group on one host listens on the loopback interface only. Vectors stay
in nnlo's own memory; NCCL works on a copy on the GPU.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport, Waitable
from nnlo.errors import OptionsError

BACKENDS = ("gloo", "nccl")
LOOPBACK = "127.0.0.1"
#: How long ranks wait for one another when they form a group.
RENDEZVOUS_TIMEOUT = timedelta(seconds=60)
#: How long a rank may wait for another in training: without limit, since MPI ends the job if a rank fails.
COLLECTIVE_TIMEOUT = timedelta(days=365)


class Collectives(Protocol):
    """The collectives that a group needs; a `Transport` has them too."""

    def all_reduce(self, memory: Tensor) -> Waitable: ...

    def broadcast(self, memory: Tensor, root: int) -> Waitable: ...


class _TorchRequest(Waitable):
    """A collective in progress on `staged`, which is `memory` itself or a copy of it on another device."""

    def __init__(self, work: dist.Work, memory: Tensor, staged: Tensor) -> None:
        self._work = work
        self._memory = memory
        self._staged = staged
        self._done = False

    @property
    def ready(self) -> bool:
        """Raises the error of torch.distributed if the collective has failed."""
        if not self._done and self._work.is_completed():
            self._work.wait()
            if self._staged is not self._memory:
                self._memory.copy_(self._staged)
            self._done = True
        return self._done


class TorchGroup:
    """This process's only group in torch.distributed; memory that is not on `device` is copied there and back."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def all_reduce(self, memory: Tensor) -> Waitable:
        staged = memory.to(self._device)
        return _TorchRequest(dist.all_reduce(staged, async_op=True), memory, staged)

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        staged = memory.to(self._device)
        return _TorchRequest(dist.broadcast(staged, root, async_op=True), memory, staged)

    def close(self) -> None:
        dist.destroy_process_group()


async def create_torch_group(world: Transport, group: Transport | None, backend: str) -> TorchGroup | None:
    """Form a torch.distributed group of the ranks of `group`; gives None on ranks whose `group` is None.

    Every rank of `world` calls this. Raises the same OptionsError on every rank if one of them cannot take part.
    """
    own = _own_address()
    name = socket.gethostname()
    hosts = await all_gather_object(world, name if group else None)
    await run_on_all(world, partial(check_backend, backend, hosts.count(name)))
    is_local = group is not None and set(await all_gather_object(group, name)) == {name}
    store = await run_on_all(world, lambda: open_store(is_local) if group and group.rank == 0 else None)
    if group is None:
        await run_on_all(world, lambda: None)
        return None
    address, first, port = (await all_gather_object(group, [own, name, store and store.port]))[0]
    reached = LOOPBACK if first == name else address
    device = torch.device("cuda", hosts[: world.rank].count(name)) if backend == "nccl" else torch.device("cpu")
    with _gloo_on_loopback() if is_local else nullcontext():
        return await run_on_all(world, partial(_join_group, backend, group, store, (reached, port), device))


def check_backend(backend: str, ranks_here: int) -> None:
    """Raises OptionsError if torch or this host lacks the backend, or if the program uses torch.distributed itself."""
    if not dist.is_available() or not (dist.is_gloo_available() if backend == "gloo" else dist.is_nccl_available()):
        raise OptionsError(f"--team-backend {backend}: this torch has none: take mpi")
    if dist.is_initialized():
        raise OptionsError(f"--team-backend {backend}: this program uses torch.distributed itself: take mpi")
    if backend == "nccl" and torch.cuda.device_count() < ranks_here:
        supply = f"{torch.cuda.device_count()} for {ranks_here} ranks on {socket.gethostname()}"
        raise OptionsError(f"--team-backend nccl needs a GPU for every rank, and there are {supply}: take gloo or mpi")


def _own_address() -> str:
    """Where other hosts reach this one: the address of its name or, if that cannot be resolved, the name itself."""
    try:
        return socket.gethostbyname(socket.gethostname())
    except OSError:
        return socket.gethostname()


def open_store(is_local: bool) -> Any:
    """A store on a free port, where the ranks of a group meet; other hosts reach it unless the group `is_local`."""
    listener = socket.create_server((LOOPBACK if is_local else "", 0))  # by itself, torch listens on all interfaces
    port = listener.getsockname()[1]
    return dist.TCPStore(  # type: ignore[attr-defined]
        LOOPBACK,
        port,
        is_master=True,
        timeout=RENDEZVOUS_TIMEOUT,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        use_libuv=False,  # in torch 2.6, that server takes no socket
    )


@contextmanager
def _gloo_on_loopback() -> Iterator[None]:
    """Groups that are formed in this context use the loopback interface, unless the user has named another one."""
    if "GLOO_SOCKET_IFNAME" in os.environ:
        yield
        return
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if sys.platform == "linux" else "lo0"
    try:
        yield
    finally:
        del os.environ["GLOO_SOCKET_IFNAME"]


def _join_group(
    backend: str, group: Transport, store: Any, address: tuple[str, int], device: torch.device
) -> TorchGroup:
    """Join the group through the store of its first rank. Raises OptionsError if that cannot be reached."""
    try:
        store = store or dist.TCPStore(*address, is_master=False, timeout=RENDEZVOUS_TIMEOUT)  # type: ignore[attr-defined]
        dist.init_process_group(
            backend, store=store, rank=group.rank, world_size=group.size, timeout=COLLECTIVE_TIMEOUT
        )
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        where = ":".join(map(str, address))
        raise OptionsError(f"--team-backend {backend}: cannot reach {where} ({reason}): take mpi") from error
    return TorchGroup(device)
