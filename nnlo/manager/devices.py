"""The assignment of GPUs to ranks."""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

import torch

from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.training.config.devices import AUTO, CPU, DeviceArguments


class VisibleDevices(NamedTuple):
    """What a rank sees: its host, its CUDA_VISIBLE_DEVICES, and the number of GPUs that torch finds."""

    host: str
    visible: str
    gpus: int

    @classmethod
    def own(cls) -> VisibleDevices:
        """What this rank sees. Creates no CUDA context, which would take up GPU memory."""
        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        return cls(socket.gethostname(), os.environ.get("CUDA_VISIBLE_DEVICES", ""), count)


class DeviceAssignment(NamedTuple):
    """The device of each rank, and the assignment of GPUs as text, empty if no rank uses one."""

    devices: list[str]
    description: str

    @classmethod
    def none(cls, ranks: int) -> DeviceAssignment:
        return cls([CPU] * ranks, "")


async def assign_devices(
    transport: Transport, options: DeviceArguments, gpu_ranks: Collection[int]
) -> DeviceAssignment:
    """Choose each rank's device by its own `options`; they may differ between ranks. Raises OptionsError on all."""
    visible_by_rank = [VisibleDevices(*fields) for fields in await all_gather_object(transport, VisibleDevices.own())]
    required = await all_gather_object(transport, options.requires_gpu)
    if not any(required) and not any(visible.gpus for visible in visible_by_rank):
        return DeviceAssignment.none(transport.size)
    own_device = await run_on_all(
        transport, lambda: choose_devices(options, visible_by_rank, gpu_ranks)[transport.rank]
    )
    devices = await all_gather_object(transport, own_device)
    return DeviceAssignment(devices, describe_devices(visible_by_rank, devices))


def warn_of_unused_master_gpu(options: DeviceArguments, assignment: DeviceAssignment) -> None:
    if options.master_gpu and not assignment.description:
        LOG.warning("--master-gpu: there is no GPU, so validation runs on the CPU, like the training")


def choose_devices(
    options: DeviceArguments, visible_by_rank: Sequence[VisibleDevices], gpu_ranks: Collection[int]
) -> list[str]:
    """The device of each rank, "cpu" for all but `gpu_ranks`. Raises OptionsError if there are too few GPUs.

    Ranks that see the same GPUs are assigned them in turn, in the order of `gpu_ranks`. If the launcher gives each
    rank its own GPUs, each rank uses its first one.
    """
    devices = [CPU] * len(visible_by_rank)
    with_gpu = [rank for rank in gpu_ranks if visible_by_rank[rank].gpus]
    if options.device == CPU or not (options.requires_gpu or with_gpu):
        return devices
    _check_all_have_gpus(options, visible_by_rank, gpu_ranks, with_gpu)
    assigned: Counter[VisibleDevices] = Counter()
    for rank in gpu_ranks:
        visible = visible_by_rank[rank]
        _check_gpu_count(options, visible)
        number = (
            assigned[visible] % (options.max_gpus or visible.gpus) if options.gpu_index is None else options.gpu_index
        )
        devices[rank] = f"cuda:{number}"
        assigned[visible] += 1
    return devices


def _check_all_have_gpus(
    options: DeviceArguments,
    visible_by_rank: Sequence[VisibleDevices],
    gpu_ranks: Collection[int],
    with_gpu: Collection[int],
) -> None:
    """Raises OptionsError if a rank that should use a GPU sees none."""
    without_gpu = [rank for rank in gpu_ranks if rank not in with_gpu]
    if not without_gpu:
        return
    flag_text = next(flag for flag, is_set in _gpu_flags(options) if is_set)
    host = visible_by_rank[without_gpu[0]].host
    problem = f"rank {without_gpu[0]} on {host} sees no GPU" + (
        f", and rank {next(iter(with_gpu))} does" if with_gpu else ""
    )
    fix = "ask the launcher for GPUs on every host" if with_gpu else "start the job where there are GPUs"
    raise OptionsError(f"{flag_text}: {problem}: {fix}, or give --device cpu alone")


def _gpu_flags(options: DeviceArguments) -> list[tuple[str, bool]]:
    """The options that ask for GPUs, and whether each was given, the most specific first."""
    return [
        (f"--device {options.device}", options.device != AUTO),
        (f"--max-gpus {options.max_gpus}", options.max_gpus is not None),
        ("--master-gpu", options.master_gpu),
        (f"--device {AUTO}", True),
    ]


def _check_gpu_count(options: DeviceArguments, visible: VisibleDevices) -> None:
    """Raises OptionsError if `options` needs more GPUs than a rank sees."""
    count_text = f"{visible.gpus} GPU{'s are' if visible.gpus > 1 else ' is'} visible on {visible.host}"
    if options.max_gpus is not None and options.max_gpus > visible.gpus:
        raise OptionsError(f"--max-gpus {options.max_gpus}: {count_text}: give at most {visible.gpus}")
    if options.gpu_index is not None and options.gpu_index >= visible.gpus:
        last = f"cuda:0 to cuda:{visible.gpus - 1}" if visible.gpus > 1 else "cuda:0"
        raise OptionsError(f"--device {options.device}: {count_text}: give {last}")


def describe_devices(visible_by_rank: Sequence[VisibleDevices], devices: Sequence[str]) -> str:
    """The assignment as text, for example "node1: rank 1 cuda:0, rank 2 cuda:1; node2: rank 3 cuda:0"."""
    hosts: dict[str, list[str]] = {}
    for rank, (visible, device) in enumerate(zip(visible_by_rank, devices, strict=True)):
        if device != CPU:
            hosts.setdefault(visible.host, []).append(f"rank {rank} {device}")
    return "; ".join(f"{host}: {', '.join(ranks)}" for host, ranks in hosts.items())
