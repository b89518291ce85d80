"""Gives each rank of a training its GPU before there is a manager, for a model that is built before the set-up."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from nnlo.comm.agreement import run_everywhere, run_on_all
from nnlo.comm.base import Transport
from nnlo.manager.checks import assign_roles, choose_world
from nnlo.manager.devices import take_devices
from nnlo.options import build_options
from nnlo.training.config.core import TrainingArguments
from nnlo.training.config.devices import CPU, DeviceArguments
from nnlo.training.config.ranks import RanksArguments


def take_device_early(comm: Any, layers: Sequence[Mapping[str, Any]]) -> str:
    """Make the device current that the set-up will assign to this rank, and return it. All ranks of `comm` call this.

    The manager cannot do that, since its options, the `layers` of a `ResolvedConfig`, can be checked only once the
    optimizer is known. Raises OptionsError on every rank if there are too few ranks or GPUs.
    """
    options = ChainMap(*map(dict, layers))
    master_trains = options.get("master_trains", bool(options.get("split_batches")))
    world = choose_world(comm, TrainingArguments.wait, "mpi", master_trains)
    devices = build_options(DeviceArguments, *layers)
    if options.get("hogwild"):
        devices = DeviceArguments(device=CPU)

    async def take(transport: Transport) -> str:
        topology = await run_on_all(transport, partial(assign_roles, world, build_options(RanksArguments, *layers)))
        workers = [node.rank for node in topology.nodes if node.worker]
        assignment = await take_devices(world, transport, devices, workers, validators=[0], warns=False)
        return assignment.devices[transport.rank]

    return run_everywhere(world, take)
