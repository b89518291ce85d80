"""Starts torch.distributed's default process group for a script. The group outlives the run, as its models do."""

from __future__ import annotations

import atexit
import os
import re
import socket
import sys
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist

from nnlo.combinations import BAD_BACKEND, NO_GROUP, OTHER_BACKEND, OTHER_GROUP, refuse
from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.comm.torch_group import (
    COLLECTIVE_TIMEOUT,
    count_group_ranks,
    create_torch_group,
    default_backend,
    destroy_groups,
    find_obstacle,
    on_loopback,
)
from nnlo.errors import OptionsError

#: The peer ids of the workers in the group that nnlo has started; empty if it has started none.
_started_for: list[int] = []
_environment = ExitStack()


class GroupOptions(NamedTuple):
    """The settings of the process group that a script asks for with `nnlo.init(process_group=)`.

    Attributes:
        backend: As for `init_process_group`; None for the backend of the workers' devices.
        seconds: The timeout of collectives, which ends the wait for a script that has exited; 0 for the default.
        start_timeout: The seconds that the backend may take to start.
    """

    backend: str | None
    seconds: float
    start_timeout: float


async def start_process_group(
    transport: Transport, is_worker: bool, has_script: bool, device: torch.device, options: GroupOptions
) -> None:
    """Start the default process group over the workers, unless it exists. A server gets a group of size 1.

    Raises:
        OptionsError: On every rank, all of which call this, if the group cannot be started.
    """
    kinds = await all_gather_object(transport, device.type if is_worker else None)
    workers = [peer for peer, kind in zip(transport.peers, kinds, strict=True) if kind]
    named = options.backend if is_worker else None
    backends = await run_on_all(transport, lambda: _parse_backend(named, device.type) if named else {})
    present = dist.get_backend_config() if count_group_ranks() else ""
    is_lacking = any(f"{kind}:{name}" not in present.split(",") for kind, name in backends.items())
    needs_other = any(await all_gather_object(transport, is_lacking))
    if has_script and _started_for and (_started_for != workers or needs_other or not present):
        end_process_group()
    if any(await all_gather_object(transport, has_script and count_group_ranks())):
        await run_on_all(transport, lambda: check_group(count_group_ranks(), len(workers)) if is_worker else None)
        await run_on_all(transport, lambda: is_lacking and refuse(OTHER_BACKEND, backend=repr(named), present=present))
        return
    backend = backends.get(device.type) or default_backend(device.type) or f"backend for {device.type}"
    obstacle = await find_obstacle(transport, backend, device if has_script else None)
    if len(set(kinds) - {None}) > 1:
        obstacle = "the workers have devices of several types"
    group = await transport.split(0 if is_worker else 1 + transport.rank if has_script else None)
    if obstacle is None:
        timeout = timedelta(seconds=options.seconds) or COLLECTIVE_TIMEOUT
        try:
            await create_torch_group(transport, group, named or backend, device, options.start_timeout, timeout)
        except OptionsError as error:
            obstacle = str(error)
    await run_on_all(
        transport, lambda: obstacle and refuse(NO_GROUP, value=repr(options.backend or True), reason=obstacle)
    )
    if group is not None:
        _started_for[:] = workers
        _set_variables(await all_gather_object(group, socket.gethostname()), group.rank, device)


def _parse_backend(text: str, device_type: str) -> dict[str, str]:
    """Parse a string such as "cpu:gloo,cuda:nccl" into a backend for each device type.

    Raises OptionsError if torch lacks one of the backends, or if none is for `device_type`.
    """
    reject = partial(refuse, BAD_BACKEND, backend=repr(text))
    if not re.fullmatch(r"[\w-]+|\w+:[\w-]+(,\w+:[\w-]+)*", text):
        reject(reason="it is neither a name nor a list of device:name without spaces")
    backends: dict[str, str] = {}
    for part in text.lower().split(","):
        kind, _, name = part.rpartition(":")
        if not (dist.is_available() and dist.is_backend_available(name)):
            reject(reason=f"this torch has no backend '{name}'")
        if kind in backends:
            reject(reason=f"it names {kind} twice")
        kinds = dist.Backend.backend_capability.get(name, [])
        if kind and kind not in kinds:
            reject(reason=f"{name} does not support the device '{kind}'")
        backends |= dict.fromkeys([kind] if kind else kinds, name)
    if device_type not in backends:
        reject(reason=f"it has no backend for {device_type}, on which the workers compute")
    return backends


def check_group(ranks: int, workers: int) -> None:
    """Raise OptionsError unless a process group or device mesh of size `ranks` has one rank for each worker."""
    if ranks != workers:
        refuse(OTHER_GROUP, ranks=ranks, workers=workers)


def _set_variables(hosts: list[str], rank: int, device: torch.device) -> None:
    """Set RANK, WORLD_SIZE and their LOCAL_ forms as torchrun does. On one host, make later groups use loopback."""
    host = hosts[rank]
    local_rank = hosts[:rank].count(host) if device.index is None else device.index
    values = {"RANK": rank, "WORLD_SIZE": len(hosts), "LOCAL_RANK": local_rank, "LOCAL_WORLD_SIZE": hosts.count(host)}
    for name, value in values.items():
        os.environ[name] = str(value)
        _environment.callback(os.environ.pop, name, None)
    if hosts.count(host) == len(hosts):
        _environment.enter_context(on_loopback())


def end_process_group() -> None:
    """Destroy the process group that nnlo has started, if any, and unset its environment variables."""
    if _started_for and count_group_ranks():
        destroy_groups()
    _started_for.clear()
    _environment.close()


@atexit.register
def _end_at_exit(process: int = os.getpid()) -> None:
    has_failed = hasattr(sys, "last_value")  # so that collectives may never end
    if _started_for and os.getpid() == process and not has_failed:
        end_process_group()
