"""Collectives through torch.distributed: gloo, or NCCL and its like if each rank has a GPU of its own.

The ranks meet at a store that the first of them opens on a free port, so that many groups can share a host. Neither
the store nor the backends authenticate their peers, so a group on one host listens on the loopback interface only.

If a backend takes a minute to start, a warning says what the job waits for. Once the start has failed on one rank, the
others have 10 seconds left, and each rank has as long to destroy what it has begun.
"""

from __future__ import annotations

import math
import os
import socket
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.torch_version import TorchVersion

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.unasked_group import UnaskedGroup
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import EACH_TIME, LOG
from nnlo.runtime.accelerator import device_identity, find_gpu_allotter, use_device
from nnlo.torch_compat import list_group_backends

LOOPBACK = "127.0.0.1"
#: The variables that name the network interface of gloo and of NCCL.
_INTERFACES = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
#: How long a rank tries to reach the store, which is open by then.
RENDEZVOUS_TIMEOUT = timedelta(seconds=60)
#: After so many seconds, the job says that it waits for the backend.
NOTICE_SECONDS = 60.0
#: Once a rank has failed to join, the others have so many seconds to fail too, so that the job can go on.
GRACE_SECONDS = 10.0
#: Seconds between two exchanges of how far the ranks have come in joining.
_POLL_SECONDS = 0.2
#: How long a rank may wait for another in training: without limit, since MPI ends the job if a rank fails.
COLLECTIVE_TIMEOUT = timedelta(days=365)


class TorchRequest(Waitable):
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
            self.wait()
        return self._done

    def wait(self) -> None:
        """Wait as torch does: with NCCL or XCCL, only the device's current stream waits, and the host goes on."""
        self._work.wait()
        if self._staged is not self._memory:
            self._memory.copy_(self._staged)
        self._done = True


class TorchGroup:
    """The ranks of torch's default group; memory that is not on `device` is copied there and back.

    Args:
        is_borrowed: Whether the default group is the script's, and so stays open.
        own: A second group of the same ranks, which carries the collectives in place of the default group.
        unasked: Watches the default group, if there is such a second group.
    """

    def __init__(
        self,
        device: torch.device,
        is_borrowed: bool = False,
        own: dist.ProcessGroup | None = None,
        unasked: UnaskedGroup | None = None,
    ) -> None:
        self._has_to_close = not is_borrowed
        self._device = device
        self._own = own
        self._unasked = unasked

    def all_reduce(self, memory: Tensor) -> TorchRequest:
        staged = memory.to(self._device)
        return TorchRequest(dist.all_reduce(staged, group=self._own, async_op=True), memory, staged)

    def broadcast(self, memory: Tensor, root: int) -> Waitable:
        staged = memory.to(self._device)
        return TorchRequest(dist.broadcast(staged, root, group=self._own, async_op=True), memory, staged)

    def all_gather(self, local: Tensor, table: Tensor) -> Waitable:
        """Start to gather every rank's `local` into the rows of `table`, both on the group's device."""
        return TorchRequest(dist.all_gather(list(table), local, group=self._own, async_op=True), table, table)

    def all_gather_in_place(self, table: Tensor) -> Waitable:
        """Like `all_gather`, where each rank's row is in its place in `table` already."""
        return self.all_gather(table[dist.get_rank()], table)

    def all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Waitable:
        """Start to send row j of `outgoing` to rank j, into this rank's row of `incoming`; on the group's device."""
        work = dist.all_to_all_single(incoming, outgoing, group=self._own, async_op=True)
        return TorchRequest(work, incoming, incoming)

    def close(self) -> None:
        """Destroy the groups, unless they are borrowed or closed already."""
        if not self._has_to_close:
            return
        self._has_to_close = False
        if self._unasked:
            self._unasked.close()
        self._own = None  # its threads live as long as the object
        destroy_groups()


def destroy_groups() -> None:
    """Destroy torch's default group, and with it all others.

    A backend's destructor joins its threads, and gloo's need the GIL to free their last tensors. Before pytorch#154976,
    a group keeps the GIL while it destroys its backends. A backend that outlives its group releases the GIL.
    """
    backends = list_group_backends()
    dist.destroy_process_group()
    del backends


def _give_up_groups() -> None:
    """Destroy the groups after a failed start. NCCL may block in that (pytorch#141510), and is then left behind."""
    thread = threading.Thread(target=destroy_groups, name="destroying", daemon=True)
    thread.start()
    thread.join(GRACE_SECONDS)
    if dist.is_initialized():
        dist.group.WORLD = None  # so that no library tries to communicate through it


def count_group_ranks() -> int:
    """The ranks in torch's default group; 0 if this process has none."""
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 0


def default_backend(device_type: str) -> str | None:
    """The backend with which torch.distributed reaches the memory of such devices; None if there is none."""
    backend = dist.Backend.default_device_backend_map.get(device_type) if dist.is_available() else None
    return backend if backend and device_type in dist.Backend.backend_capability.get(backend, ()) else None


def has_place_in_group(rank: int, size: int, backend: str) -> bool:
    """Whether this process has this rank in a default group of this size and backend."""
    return count_group_ranks() == size and dist.get_rank() == rank and backend in dist.get_backend_config()


async def find_obstacle(world: Transport, backend: str, device: torch.device | None) -> str | None:
    """Why the ranks that give their `device` cannot use `backend`; None if they can. All of `world` get the same."""
    fault = None
    place = None
    if device is not None and not (dist.is_available() and dist.is_backend_available(backend)):
        fault = f"this torch has no {backend}"
    elif device is not None and dist.is_initialized():
        fault = "this program uses torch.distributed itself"
    elif device is not None and device.type != "cpu" and backend != "gloo":  # whose ranks may share a GPU
        place = [socket.gethostname(), device_identity(device)]
    gathered = await all_gather_object(world, [fault, place])
    users = Counter(tuple(place) for _, place in gathered if place)
    shared = (f"{count} ranks share a GPU of {host}" for (host, _), count in users.items() if count > 1)
    return next((fault for fault, _ in gathered if fault), None) or next(shared, None)


async def create_torch_group(
    world: Transport,
    group: Transport | None,
    backend: str,
    device: torch.device,
    start_timeout: float,
    timeout: timedelta = COLLECTIVE_TIMEOUT,
    warning: str | None = None,
) -> TorchGroup | None:
    """Form a torch.distributed group of the ranks of `group`, each with its `device`.

    Every rank of `world` calls this, after `find_obstacle`; those whose `group` is None get None.
    The backend has `start_timeout` seconds to start, and `timeout` for each collective.

    Give a `warning` if the group is for nnlo alone. Its collectives then go through a second group, and one rank
    logs the text if anyone else uses the default group. A group that is to stay silent gives an empty text.

    Raises:
        OptionsError: On every rank, if one cannot take part. It has the reason alone, without an option or a fix.
        TrainingError: If a rank is stuck in the backend, where nothing can interrupt it. This ends the job.
    """
    name = socket.gethostname()
    is_local = group is not None and set(await all_gather_object(group, name)) == {name}
    own_store = await run_on_all(world, lambda: open_store(is_local) if group and group.rank == 0 else None)
    if group is None:
        await run_on_all(world, lambda: None)
        await _await_joining(world, backend, None, start_timeout)
        return None
    address, first, port = (await all_gather_object(group, [_own_address(), name, own_store and own_store.port]))[0]
    reach_store = partial(_reach_store, LOOPBACK if first == name else address, port)
    store = await run_on_all(world, lambda: own_store or reach_store())
    store.set_timeout(COLLECTIVE_TIMEOUT)  # ranks wait there for a slow one, which only `start_timeout` limits
    use_device(device)
    own_groups: list[dist.ProcessGroup] = []

    def join() -> None:
        use_device(device)
        dist.init_process_group(backend, store=store, rank=group.rank, world_size=group.size, timeout=timeout)
        if warning is not None:
            own_groups.append(dist.new_group(timeout=timeout))
        trial = torch.ones(1, device=device)
        dist.all_reduce(trial, group=own_groups[0] if own_groups else None)  # NCCL connects at the first collective
        trial.item()

    try:
        with on_loopback() if is_local else nullcontext():
            await _await_joining(world, backend, _start_joining(join, _advise_on_gpus(backend)), start_timeout)
    except OptionsError:
        own_groups.clear()
        if dist.is_initialized():
            _give_up_groups()
        raise
    store.set_timeout(timeout)  # a rank may come late to a further group
    if warning is None:
        return TorchGroup(device)
    own = own_groups.pop()
    return TorchGroup(device, own=own, unasked=UnaskedGroup(warning, reach_store, own))


def _own_address() -> str:
    """Where other hosts reach this one: the address of its name or, if it has none for them, the name itself."""
    name = socket.gethostname()
    try:
        address = socket.gethostbyname(name)
    except OSError:
        return name
    return name if address.startswith("127.") else address  # Debian gives a host's own name 127.0.1.1


def open_store(is_local: bool) -> Any:
    """A store on a free port, where the ranks of a group meet; other hosts reach it unless the group `is_local`."""
    listener = socket.create_server((LOOPBACK if is_local else "", 0))  # by itself, torch listens on all interfaces
    port = listener.getsockname()[1]
    # The default server takes no socket in torch 2.6, and torch 2.16 deprecates the choice of the other one.
    server: dict[str, Any] = {"use_libuv": False} if TorchVersion(torch.__version__) < "2.13" else {}
    return dist.TCPStore(  # type: ignore[attr-defined]
        LOOPBACK,
        port,
        is_master=True,
        timeout=RENDEZVOUS_TIMEOUT,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        **server,
    )


@contextmanager
def on_loopback() -> Iterator[None]:
    """Groups that are formed in this context use the loopback interface, unless the user has named another one."""
    unset = [name for name in _INTERFACES if name not in os.environ]
    os.environ.update(dict.fromkeys(unset, "lo" if sys.platform == "linux" else "lo0"))
    try:
        yield
    finally:
        for name in unset:
            os.environ.pop(name, None)


def _reach_store(address: str, port: int) -> Any:
    """The store of the group's first rank. Raises OptionsError."""
    try:
        return dist.TCPStore(address, port, is_master=False, timeout=RENDEZVOUS_TIMEOUT)  # type: ignore[attr-defined]
    except RuntimeError as error:
        raise OptionsError(f"cannot reach {address}:{port} ({_describe(error)})") from error


def _advise_on_gpus(backend: str) -> str:
    """What follows the reason why a backend has failed. Under Slurm, a common cause is NVIDIA/nccl#1948."""
    if backend == "gloo" or find_gpu_allotter() != "Slurm":
        return ""
    return (
        "; Slurm's --gpus-per-task hides the other GPUs of a node from a rank: ask for --gpus-per-node instead, or add "
        "--gres-flags=allow-task-sharing"
    )


def _start_joining(join: Callable[[], None], advice: str) -> futures.Future[str]:
    """Call `join` on another thread, since that may never return.

    The result says why it has failed, followed by the `advice`. It is empty if the rank has joined.
    """
    outcome: futures.Future[str] = futures.Future()

    def try_joining() -> None:
        try:
            join()
        except Exception as error:
            outcome.set_result(_describe(error) + advice)
        else:
            outcome.set_result("")

    threading.Thread(target=try_joining, name="joining", daemon=True).start()
    return outcome


async def _await_joining(world: Transport, backend: str, own: futures.Future[str] | None, seconds: float) -> None:
    """Wait until all ranks that join have ended; `own` is None on the others. Raises as `create_torch_group` does."""
    began = world.clock()
    place = f"rank {world.rank_in_job(world.id)} on {socket.gethostname()}"
    fix = "check the network between the hosts, or give mpi as --collective-backend or --team-backend"
    notice_after = NOTICE_SECONDS if world.rank == 0 else math.inf
    fault = None
    while True:
        outcome: str | None = ""
        if own is not None:
            pause = min(_POLL_SECONDS, began + seconds - world.clock())  # torch may have the same limit
            outcome = own.result() if futures.wait([own], pause).done else None
        waited = world.clock() - began
        states = await all_gather_object(world, [place, outcome, waited > seconds])
        stuck = [where for where, reason, _ in states if reason is None]
        faults = [f"{backend} does not start on {where} ({reason})" for where, reason, _ in states if reason]
        if not stuck:
            break
        if any(is_late for _, _, is_late in states):
            if fault is None:
                fault = f"{backend} has not started within {seconds:g} s"
                fix = f"allow more time with --stall-timeout, {fix}"
            raise TrainingError(f"{fault}, and {stuck[0]} is stuck in it: {fix}")
        if faults and fault is None:
            fault = faults[0]
            seconds = min(seconds, waited + GRACE_SECONDS)
            if world.rank == 0:
                LOG.warning(
                    "%s; waiting up to %g s for the other ranks to give up", fault, GRACE_SECONDS, extra=EACH_TIME
                )
        if waited > notice_after and fault is None:
            notice_after = math.inf
            others = f" and {len(stuck) - 1} more" if stuck[1:] else ""
            limit = f"the limit is {seconds:g} s" if seconds < math.inf else "there is no limit"
            waiting = f"still waiting for {backend} to start, in {stuck[0]}{others}"
            LOG.warning("%s; %s (--stall-timeout)", waiting, limit, extra=EACH_TIME)
    if faults:
        raise OptionsError(faults[0])


def _describe(error: Exception) -> str:
    """An error in one line, without a stack of C++. NCCL's own words stand in the later lines."""
    return " ".join(str(error).partition("Exception raised from")[0].split()) or type(error).__name__
