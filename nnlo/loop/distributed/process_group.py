"""torch's default process group for a script. It outlives the run, as the models that use it do."""

from __future__ import annotations

import atexit
import os
import socket
import sys
import time
from contextlib import ExitStack
from datetime import timedelta

import torch
import torch.distributed as dist

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.torch_group import (
    COLLECTIVE_TIMEOUT,
    count_group_ranks,
    create_torch_group,
    default_backend,
    find_obstacle,
    on_loopback,
)
from nnlo.compatibility import NO_GROUP, OTHER_GROUP, refuse
from nnlo.errors import OptionsError

#: Time for gloo's threads to free their last tensors. If they do that while Python exits, the process aborts.
_EXIT_SECONDS = 0.1
#: The workers for which nnlo has started the present group; empty if it has not.
_started_for: list[int] = []
_environment = ExitStack()


async def start_process_group(
    transport: Transport, is_worker: bool, has_script: bool, device: torch.device, seconds: float
) -> None:
    """Start the group over the workers, unless there is one. A server's script gets a group of itself alone.

    A collective fails after `seconds`, unless these are 0: a script that has exited no longer takes part.

    Raises:
        OptionsError: On every rank, all of which call this, if there cannot be such a group.
    """
    kinds = await all_gather_object(transport, device.type if is_worker else None)
    workers = [peer for peer, kind in zip(transport.peers, kinds, strict=True) if kind]
    if has_script and _started_for and (_started_for != workers or not count_group_ranks()):
        end_process_group()
    if any(await all_gather_object(transport, has_script and count_group_ranks())):
        await run_on_all(transport, lambda: check_group(count_group_ranks(), len(workers)) if is_worker else None)
        return
    backend = default_backend(device.type) or f"backend for {device.type}"
    obstacle = await find_obstacle(transport, backend, device if has_script else None)
    if len(set(kinds) - {None}) > 1:
        obstacle = "the workers have devices of several types"
    group = await transport.split(0 if is_worker else 1 + transport.rank if has_script else None)
    if obstacle is None:
        try:
            await create_torch_group(
                transport, group, backend, device, timedelta(seconds=seconds) or COLLECTIVE_TIMEOUT
            )
        except OptionsError as error:
            obstacle = str(error)
    await run_on_all(transport, lambda: obstacle and refuse(NO_GROUP, reason=obstacle))
    if group is not None:
        _started_for[:] = workers
        _set_variables(await all_gather_object(group, socket.gethostname()), group.rank, device)


def check_group(ranks: int, workers: int) -> None:
    """Raises OptionsError unless a group or a mesh with so many ranks can be that of all workers."""
    if ranks != workers:
        refuse(OTHER_GROUP, ranks=ranks, workers=workers)


def _set_variables(hosts: list[str], rank: int, device: torch.device) -> None:
    """Set torchrun's variables. On one host, further groups, such as those of a mesh, use loopback too."""
    host = hosts[rank]
    local_rank = hosts[:rank].count(host) if device.index is None else device.index
    values = {"RANK": rank, "WORLD_SIZE": len(hosts), "LOCAL_RANK": local_rank, "LOCAL_WORLD_SIZE": hosts.count(host)}
    for name, value in values.items():
        os.environ[name] = str(value)
        _environment.callback(os.environ.pop, name, None)
    if hosts.count(host) == len(hosts):
        _environment.enter_context(on_loopback())


def end_process_group() -> None:
    """End the group that nnlo has started, if any."""
    if _started_for and count_group_ranks():
        dist.destroy_process_group()
    _started_for.clear()
    _environment.close()


@atexit.register
def _end_at_exit(process: int = os.getpid()) -> None:
    has_failed = hasattr(sys, "last_value")  # so that collectives may never end
    if _started_for and os.getpid() == process and not has_failed:
        end_process_group()
        time.sleep(_EXIT_SECONDS)
