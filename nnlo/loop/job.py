"""Builds the `MPIManager` that runs the roles for a custom loop."""

from __future__ import annotations

from collections.abc import Sized
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader

from nnlo.comm.base import World
from nnlo.compatibility import NO_MODEL, refuse
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.sources import as_data
from nnlo.loop.data.contents import describe_contents
from nnlo.loop.data.reading import is_plain
from nnlo.loop.data.source import LoaderSource
from nnlo.loop.optimizers import OptimizerLink
from nnlo.loop.options import describe_optimizer
from nnlo.loop.roles.setup import Length
from nnlo.loop.stepping.base import Stepping
from nnlo.manager import MPIManager
from nnlo.model import user_code
from nnlo.model.spec import ModelSpec
from nnlo.resolve.training import ResolvedConfig, build_manager, training_options
from nnlo.storage.checkpoint.serialize import SerializedTree
from nnlo.storage.checkpoint.shards import split_shards
from nnlo.tensors.sharded import has_shards
from nnlo.training.seeds import JobSeeds


def build_loop_manager(
    world: World,
    options: dict[str, Any],
    keywords: dict[str, Any],
    stepping: Stepping,
    first: LoaderSource | None,
    length: Length,
    seeds: JobSeeds,
) -> MPIManager:
    """Build the `MPIManager` for a custom loop when its training starts; `first` is its first training loader.

    Raises OptionsError if the mode cannot train the prepared objects.
    """
    state = stepping.state
    objects = state.objects
    trained = objects.list_trained()
    if not objects.list_optimized():
        refuse(NO_MODEL)
    stepping.begin_training()
    objects.begin_training()
    if options.get("checkpoint") or options.get("restore"):
        with user_code("checkpoint: state_dict() of a prepared object"):
            objects.note_schedulers()
    if options.get("checkpoint"):
        state.values.begin_training()
        with user_code("checkpoint: state_dict() of a prepared object"):
            SerializedTree(split_shards(objects.state_dict(), {}))
    data = None
    if first is not None:
        first.orders.epochs = length.epochs
        data = _describe_data(first, seeds.training)
    if data is not None and not data.indexes_arrays:
        state.contents = describe_contents(data.dataset)
    optimizers = OptimizerLink(objects.optimizers)
    roles = stepping.roles(stepping.handover, state, optimizers, length, data is not None, "log_every" in options)
    options = options | describe_optimizer(options["mode"], optimizers.first, objects.module)
    options |= {"epochs": length.epochs, "scale": "off"}
    roles.batch_size = options.pop("batch", first.batch_size if first else 0)
    model = trained[0] if trained else objects.module
    name = type(model).__name__.removeprefix("FSDP" if has_shards(model) else "")
    source = ModelSpec(name, "nnlo.init()", lambda: objects.module, get_datasets=lambda: (DataLoader(range(1)), None))  # type: ignore[arg-type]
    option_set = training_options()
    resolved = ResolvedConfig.of(option_set, options, source)
    manager = build_manager(option_set, options, world, resolved, output=options.get("output"), **keywords)
    manager.job = replace(manager.job, loop=roles, metrics=(), seeds=seeds)
    if data is not None:
        manager.job = replace(manager.job, data=data, val_data=data)
    return manager


def _describe_data(first: LoaderSource, seed: int) -> DatasetData | None:
    """Describe the first loader's data, to compare ranks and checkpoints; None if that would need reading it."""
    loader = first.loader
    if first.is_stream or loader.batch_sampler is None or not is_plain(loader):
        return None
    if isinstance(loader.dataset, Sized) and not len(loader.dataset):  # the loop fills it
        return None
    data = as_data(loader)
    assert isinstance(data, DatasetData)
    if data.sampler is not None:
        batches = first.orders.preview(seed, first.first_generator)
        if batches is None:
            return None
        data.sampler.source = batches
        data.batch_size = max(map(len, batches), default=1)
    return data
