"""The assignment of GPUs to ranks."""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from nnlo.errors import OptionsError
from nnlo.training.config.devices import AUTO, CPU, DeviceArguments

if TYPE_CHECKING:
    from nnlo.comm.base import Transport


class VisibleDevices(NamedTuple):
    """What a rank sees: its host, its CUDA_VISIBLE_DEVICES, and the number of GPUs that torch finds."""

    host: str
    visible: str
    gpus: int

    @classmethod
    def own(cls) -> VisibleDevices:
        """What this rank sees. Creates no CUDA context, which would take up GPU memory."""
        import torch

        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        return cls(socket.gethostname(), os.environ.get("CUDA_VISIBLE_DEVICES", ""), count)


class DeviceAssignment(NamedTuple):
    """The device of each rank, and the assignment of GPUs as text, empty if no rank uses one."""

    devices: list[str]
    told: str

    @classmethod
    def none(cls, ranks: int) -> DeviceAssignment:
        return cls([CPU] * ranks, "")


async def deal(transport: Transport, wanted: DeviceArguments, users: Collection[int]) -> DeviceAssignment:
    """Choose each rank's device by its own `wanted`; they may differ between ranks. Raises OptionsError on all."""
    from nnlo.comm.agreement import all_gather_object, run_on_all

    sights = [VisibleDevices(*one) for one in await all_gather_object(transport, VisibleDevices.own())]
    asked = await all_gather_object(transport, wanted.asks)
    if not any(asked) and not any(sight.gpus for sight in sights):
        return DeviceAssignment.none(transport.size)
    own = await run_on_all(transport, lambda: dealt(wanted, sights, users)[transport.rank])
    devices = await all_gather_object(transport, own)
    return DeviceAssignment(devices, told(sights, devices))


def dealt(wanted: DeviceArguments, sights: Sequence[VisibleDevices], users: Collection[int]) -> list[str]:
    """The device of each rank, "cpu" for all but `users`. Raises OptionsError if there are too few GPUs.

    Ranks that see the same GPUs are assigned them in turn, in the order of `users`. If the launcher gives each rank its
    own GPUs, each rank uses its first one.
    """
    devices = [CPU] * len(sights)
    seeing = [rank for rank in users if sights[rank].gpus]
    if wanted.device == CPU or not (wanted.asks or seeing):
        return devices
    check_all_see(wanted, sights, users, seeing)
    taken: Counter[VisibleDevices] = Counter()
    for rank in users:
        sight = sights[rank]
        check_count(wanted, sight)
        number = taken[sight] % (wanted.max_gpus or sight.gpus) if wanted.number is None else wanted.number
        devices[rank] = f"cuda:{number}"
        taken[sight] += 1
    return devices


def check_all_see(
    wanted: DeviceArguments, sights: Sequence[VisibleDevices], users: Collection[int], seeing: Collection[int]
) -> None:
    """Raises OptionsError if a rank that should use a GPU sees none."""
    blind = [rank for rank in users if rank not in seeing]
    if not blind:
        return
    asked = next(flag for flag, given in asked_for(wanted) if given)
    host = sights[blind[0]].host
    found = f"rank {blind[0]} on {host} sees no GPU" + (f", and rank {next(iter(seeing))} does" if seeing else "")
    fix = "ask the launcher for GPUs on every host" if seeing else "start the job where there are GPUs"
    raise OptionsError(f"{asked}: {found}: {fix}, or give --device cpu alone")


def asked_for(wanted: DeviceArguments) -> list[tuple[str, bool]]:
    """The options that ask for GPUs, and whether each was given, the most specific first."""
    return [
        (f"--device {wanted.device}", wanted.device != AUTO),
        (f"--max-gpus {wanted.max_gpus}", wanted.max_gpus is not None),
        ("--master-gpu", wanted.master_gpu),
        (f"--device {AUTO}", True),
    ]


def check_count(wanted: DeviceArguments, sight: VisibleDevices) -> None:
    """Raises OptionsError if `wanted` needs more GPUs than a rank sees."""
    there = f"{sight.gpus} GPU{'s are' if sight.gpus > 1 else ' is'} visible on {sight.host}"
    if wanted.max_gpus is not None and wanted.max_gpus > sight.gpus:
        raise OptionsError(f"--max-gpus {wanted.max_gpus}: {there}: give at most {sight.gpus}")
    if wanted.number is not None and wanted.number >= sight.gpus:
        last = f"cuda:0 to cuda:{sight.gpus - 1}" if sight.gpus > 1 else "cuda:0"
        raise OptionsError(f"--device {wanted.device}: {there}: give {last}")


def told(sights: Sequence[VisibleDevices], devices: Sequence[str]) -> str:
    """The assignment as text, for example "node1: rank 1 cuda:0, rank 2 cuda:1; node2: rank 3 cuda:0"."""
    hosts: dict[str, list[str]] = {}
    for rank, (sight, device) in enumerate(zip(sights, devices, strict=True)):
        if device != CPU:
            hosts.setdefault(sight.host, []).append(f"rank {rank} {device}")
    return "; ".join(f"{host}: {', '.join(ranks)}" for host, ranks in hosts.items())
