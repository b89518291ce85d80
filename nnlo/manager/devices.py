"""The assignment of GPUs to ranks.

For collectives, `roles/peers/route.py` then chooses between `torch.distributed` and MPI, and a `DeviceLink` runs them
either way. One process on a GPU keeps the centre weights there too (`roles/server/device_worker.py`).
"""

from __future__ import annotations

import socket
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from nnlo.algos import Algorithm, ServerAlgorithm
from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import Transport, World
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.logs import LOG, WARNED_ONCE, warn_once
from nnlo.runtime.accelerator import (
    accelerator_type,
    count_devices,
    device_identity,
    device_name,
    explain_missing_gpus,
    find_gpu_allotter,
    use_device,
    visibility_mask,
)
from nnlo.text.formatting import pluralize
from nnlo.training.config.devices import AUTO, CPU, DeviceArguments

#: The GPU that this process has last taken for a training; the CPU if it has taken none.
_trained_device = CPU
#: Whether this process was told to use the CPU in its last training.
_was_given_cpu = False
_UNSEEN = "has given this job GPUs, and torch sees none"


class VisibleDevices(NamedTuple):
    """What a rank sees: its host, the launcher's mask, and the number and the type of the GPUs that torch finds."""

    host: str
    visible: str
    gpus: int
    kind: str = "cuda"

    @classmethod
    def own(cls) -> VisibleDevices:
        """What this rank sees. Creates no context, which would take up GPU memory."""
        return cls(socket.gethostname(), visibility_mask(), count_devices(), accelerator_type() or CPU)


class DeviceAssignment(NamedTuple):
    """What the ranks compute on."""

    devices: list[str]  # the device of each rank
    description: str  # the assignment of GPUs as text; empty if no rank uses one
    gpu_models: Sequence[str] = ()  # the model of each GPU that the workers use
    unshared_gpus: Mapping[int, str] = {}  # the ranks that have a GPU to themselves, each with the model of that GPU
    ranks_on_own_device: int = 1  # the number of workers that use this rank's GPU; at least 1


def options_for_algorithm(options: DeviceArguments, algorithm: Algorithm, warns: bool) -> DeviceArguments:
    """The device options for this algorithm: "auto" means the CPU if its workers compute in shared memory."""
    is_in_place = isinstance(algorithm, ServerAlgorithm) and algorithm.in_place
    return options_for_hogwild(options, warns) if is_in_place else options


def options_for_hogwild(options: DeviceArguments, warns: bool) -> DeviceArguments:
    """The device options for workers that compute in shared memory, for which "auto" means the CPU."""
    if options.device == CPU or options.requires_gpu:
        return options
    if warns and count_devices():
        LOG.warning("--hogwild computes with weights in the host's memory, so it uses no GPU: drop it to use them")
    return replace(options, device=CPU, master_gpu=False)


async def take_devices(
    world: World,
    transport: Transport,
    options: DeviceArguments,
    gpu_ranks: Collection[int],
    validators: Collection[int] = (),
    warns: bool = True,
    keeps_trained: bool = False,
) -> DeviceAssignment:
    """Choose the device of each rank and make it the current one; ranks in one process all share one GPU.

    With `keeps_trained`, each rank stays on the GPU on which it has last trained, if `options` allow that one. On
    another GPU, a rank would create a second context, beside the memory that the worker of that GPU still holds.
    """
    global _trained_device, _was_given_cpu
    if not keeps_trained:
        _was_given_cpu = options.device == CPU
    if isinstance(world, VirtualWorld):
        alone = assign_device_alone(options, warns, keeps_trained, transport.job_ranks[:1])
        assignment = alone._replace(devices=alone.devices * transport.size, ranks_on_own_device=max(1, len(gpu_ranks)))
    else:
        assignment = await assign_devices(transport, options, gpu_ranks, validators, warns, keeps_trained)
    if assignment.description:
        await run_on_all(transport, partial(use_device, assignment.devices[transport.rank]))
    if assignment.devices[transport.rank] != CPU and not keeps_trained:
        _trained_device = assignment.devices[transport.rank]
    return assignment


def assign_device_alone(
    options: DeviceArguments, warns: bool = True, keeps_trained: bool = False, job_ranks: Sequence[int] = ()
) -> DeviceAssignment:
    """Like `assign_devices`, for a process that computes alone."""
    visible = VisibleDevices.own()
    if warns:
        _warn_of_unseen_gpus([visible], [_explain_unseen_gpus(options, visible, keeps_trained)])
    devices = choose_devices(options, [visible], [0], trained=[_trained_device] if keeps_trained else [])
    models = [device_name(device) for device in devices if device != CPU]
    return DeviceAssignment(devices, describe_devices([visible], devices, job_ranks), models)


async def assign_devices(
    transport: Transport,
    options: DeviceArguments,
    gpu_ranks: Collection[int],
    validators: Collection[int] = (),
    warns: bool = True,
    keeps_trained: bool = False,
) -> DeviceAssignment:
    """Choose each rank's device by its own `options`; they may differ between ranks. Raises OptionsError on all.

    With `warns`, rank 0 warns of ranks that share a GPU, and of allotted GPUs that torch does not see. For
    `keeps_trained`, see `take_devices`.
    """
    visible_by_rank = [VisibleDevices(*fields) for fields in await all_gather_object(transport, VisibleDevices.own())]
    computes = transport.rank in gpu_ranks or transport.rank in validators
    unseen = _explain_unseen_gpus(options, visible_by_rank[transport.rank], keeps_trained) if computes else ""
    required, explanations = zip(*await all_gather_object(transport, [options.requires_gpu, unseen]), strict=True)
    if warns and transport.rank == 0:
        _warn_of_unseen_gpus(visible_by_rank, explanations)
    if not any(required) and not any(visible.gpus for visible in visible_by_rank):
        return DeviceAssignment([CPU] * transport.size, "")
    rank = transport.rank
    if transport.shares_process and 1 in gpu_ranks:  # a process has one current device
        rank = 1
    trained = await all_gather_object(transport, _trained_device) if keeps_trained else []
    choose = partial(choose_devices, options, visible_by_rank, gpu_ranks, validators, transport.job_ranks, trained)
    own_device = (await run_on_all(transport, choose))[rank]
    devices = await all_gather_object(transport, own_device)
    # A training has warned of its workers already, and its servers are not meant to have GPUs of their own.
    has_trained = any(device != CPU for device in trained)
    gpu = None if own_device == CPU else [socket.gethostname(), device_identity(own_device), device_name(own_device)]
    places = [place and tuple(place) for place in await all_gather_object(transport, gpu)]
    places_of_workers = [place if rank in gpu_ranks else None for rank, place in enumerate(places)]
    workers = Counter(filter(None, places_of_workers))
    shared = next((place for place, count in workers.items() if count > 1), None)
    if shared and warns and not has_trained and transport.rank == 0:
        pairs = zip(transport.job_ranks, places_of_workers, strict=True)
        ranks = ", ".join(str(rank) for rank, place in pairs if place == shared)
        problem = f"ranks {ranks} share a GPU of {shared[0]}, and with it its time and memory"
        warn_once(f"{problem}: start one worker for each GPU of a host")
    users = Counter(places)
    unshared = {rank: place[-1] for rank, place in enumerate(places) if place and users[place] == 1}
    description = describe_devices(visible_by_rank, devices, transport.job_ranks)
    sharing = max(1, places_of_workers.count(places[transport.rank]))
    return DeviceAssignment(devices, description, [model for _, _, model in workers], unshared, sharing)


def _explain_unseen_gpus(options: DeviceArguments, visible: VisibleDevices, keeps_trained: bool) -> str:
    """The warning, with a gap for the hosts, if this rank was allotted GPUs that torch does not see; else ""."""
    wants_cpu = options.device == CPU or (keeps_trained and _was_given_cpu)
    allotter = None if wants_cpu or visible.gpus else find_gpu_allotter()
    if allotter is None:
        return ""
    problem = f"{allotter} {_UNSEEN} on {{hosts}}"
    return f"{problem}. {explain_missing_gpus()}. To compute on the CPU on purpose, give --device cpu"


def _warn_of_unseen_gpus(visible_by_rank: Sequence[VisibleDevices], explanations: Sequence[str]) -> None:
    """Give one warning for all ranks, from the result of `_explain_unseen_gpus` on each."""
    unseen = {visible.host: text for visible, text in zip(visible_by_rank, explanations, strict=True) if text}
    if unseen:
        host, text = next(iter(unseen.items()))
        hosts = host if len(unseen) == 1 else f"{host} and {pluralize(len(unseen) - 1, 'other host')}"
        # A later test or prediction of the job may run on fewer hosts, and is not to warn again in other words.
        earlier = next((warning for warning in WARNED_ONCE if _UNSEEN in warning), None)
        warn_once(earlier or text.format(hosts=hosts))


def log_assignment(options: DeviceArguments, assignment: DeviceAssignment) -> None:
    if assignment.description:
        LOG.info("GPUs: %s", assignment.description)
    elif options.master_gpu:
        LOG.warning("--master-gpu: there is no GPU, so the master computes on the CPU, like the workers")


def choose_devices(
    options: DeviceArguments,
    visible_by_rank: Sequence[VisibleDevices],
    gpu_ranks: Collection[int],
    validators: Collection[int] = (),
    job_ranks: Sequence[int] = (),
    trained: Sequence[str] = (),
) -> list[str]:
    """The device of each rank, "cpu" for those not named. Raises OptionsError if there are too few GPUs.

    Ranks that see the same GPUs are assigned them in turn, in the order of `gpu_ranks`. If the launcher gives each
    rank its own GPUs, each rank uses its first one. `validators` come last, and get a GPU only if they see one
    that `options` allow; with --master-gpu they need one. One that is also in `gpu_ranks` validates on the GPU that it
    has there. Errors name the ranks by `job_ranks`, if given.

    `trained` has the device on which each rank has trained. A rank keeps such a GPU if `options` allow it, and the
    other ranks get the GPUs with the fewest users.
    """
    devices = [CPU] * len(visible_by_rank)
    validators = [rank for rank in validators if rank not in gpu_ranks]
    if options.master_gpu:
        gpu_ranks = [*gpu_ranks, *validators]
        validators = ()
    with_gpu = [rank for rank in gpu_ranks if visible_by_rank[rank].gpus]
    if options.device == CPU or not (options.requires_gpu or with_gpu):
        return devices
    _check_all_have_gpus(options, visible_by_rank, gpu_ranks, with_gpu, job_ranks or range(len(devices)))
    users: defaultdict[VisibleDevices, Counter[str]] = defaultdict(Counter)
    unassigned = []
    for rank in [*gpu_ranks, *(rank for rank in validators if not _find_fault(options, visible_by_rank[rank]))]:
        visible = visible_by_rank[rank]
        if fault := _find_fault(options, visible):
            raise OptionsError(fault)
        if trained and trained[rank] in _list_allowed_gpus(options, visible):
            devices[rank] = trained[rank]
            users[visible][devices[rank]] += 1
        else:
            unassigned.append(rank)
    for rank in unassigned:
        visible = visible_by_rank[rank]
        devices[rank] = min(_list_allowed_gpus(options, visible), key=users[visible].__getitem__)
        users[visible][devices[rank]] += 1
    return devices


def _list_allowed_gpus(options: DeviceArguments, visible: VisibleDevices) -> list[str]:
    numbers = range(options.max_gpus or visible.gpus) if options.gpu_index is None else [options.gpu_index]
    return [f"{visible.kind}:{number}" for number in numbers]


def _check_all_have_gpus(
    options: DeviceArguments,
    visible_by_rank: Sequence[VisibleDevices],
    gpu_ranks: Collection[int],
    with_gpu: Collection[int],
    job_ranks: Sequence[int],
) -> None:
    """Raises OptionsError if a rank that should use a GPU sees none."""
    without_gpu = [rank for rank in gpu_ranks if rank not in with_gpu]
    if not without_gpu:
        return
    flag_text = f"--device {options.device}"
    if options.device == AUTO and options.max_gpus is not None:
        flag_text = f"--max-gpus {options.max_gpus}"
    elif options.device == AUTO and options.master_gpu:
        flag_text = "--master-gpu"
    host = visible_by_rank[without_gpu[0]].host
    problem = f"rank {job_ranks[without_gpu[0]]} on {host} sees no GPU"
    fix = "start the job where there are GPUs"
    if with_gpu:
        problem += f", and rank {job_ranks[next(iter(with_gpu))]} does"
        fix = "ask the launcher for GPUs on every host"
    if any(visible.gpus and visible.host == host for visible in visible_by_rank):
        # A wrapper that gives each rank one GPU also gives one to the master, and has none left for the last worker.
        fix = f"let every rank on {host} see its GPUs, without a wrapper or flag that gives each rank its own"
    raise OptionsError(f"{flag_text}: {problem}: {fix}, or give --device cpu alone")


def _find_fault(options: DeviceArguments, visible: VisibleDevices) -> str | None:
    """Why the GPUs that a rank sees do not meet `options`; None if they do."""
    kind = visible.kind
    if not visible.gpus:
        return f"--device {options.device}: no GPU is visible on {visible.host}"
    if options.gpu_type not in (None, kind):
        return f"--device {options.device}: the GPUs of {visible.host} are of type {kind}: give {kind} or auto"
    noun = "GPUs are" if visible.gpus > 1 else "GPU is"
    count_text = f"{visible.gpus} {noun} visible on {visible.host}"
    if options.max_gpus is not None and options.max_gpus > visible.gpus:
        return f"--max-gpus {options.max_gpus}: {count_text}: give at most {visible.gpus}"
    if options.gpu_index is not None and options.gpu_index >= visible.gpus:
        last = f"{kind}:0 to {kind}:{visible.gpus - 1}" if visible.gpus > 1 else f"{kind}:0"
        return f"--device {options.device}: {count_text}: give {last}"
    return None


def describe_devices(
    visible_by_rank: Sequence[VisibleDevices], devices: Sequence[str], job_ranks: Sequence[int] = ()
) -> str:
    """The assignment as text, for example "node1: rank 1 cuda:0, rank 2 cuda:1; node2: rank 3 cuda:0"."""
    hosts: dict[str, list[str]] = {}
    for rank, visible, device in zip(job_ranks or range(len(devices)), visible_by_rank, devices, strict=True):
        if device != CPU:
            hosts.setdefault(visible.host, []).append(f"rank {rank} {device}")
    return "; ".join(f"{host}: {', '.join(dict.fromkeys(ranks))}" for host, ranks in hosts.items())
