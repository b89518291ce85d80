"""Builds the `MPIManager` that runs the roles for a custom loop.

A loop reuses the set-up, the checkpoints and the history of `fit`. So its prepared objects are described here as the
model and the options of an ordinary training, although the script itself reads the data and takes the steps.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from torch import nn
from torch.utils.data import DataLoader

from nnlo.checkpoint.shards import split_shards
from nnlo.combinations import BEST_WEIGHTS, NO_MODEL, refuse
from nnlo.comm.base import World
from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.sources import wrap_loader
from nnlo.loop.data.contents import describe_contents
from nnlo.loop.data.reading import is_plain
from nnlo.loop.data.source import LoaderSource
from nnlo.loop.optimizers import OptimizerLink
from nnlo.loop.options import describe_optimizer
from nnlo.loop.roles.setup import Length, LoopRoles
from nnlo.loop.stepping.base import Stepping
from nnlo.manager import MPIManager
from nnlo.model import user_code
from nnlo.model.spec import ModelSpec
from nnlo.resolve.training import ResolvedConfig, build_manager, training_options
from nnlo.storage.serialize import SerializedTree
from nnlo.tensors.sharded import has_shards
from nnlo.training.best_weights import BestWeightsRestorer
from nnlo.training.save_best import SaveBest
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
    """Build the `MPIManager` for a custom loop. Call this once, when the loop's training starts.

    `options` are those of `nnlo.init`, and `keywords` are further arguments of `MPIManager`. `first` is the loop's
    first training loader, if it has prepared one.

    Raises:
        OptionsError: If the mode cannot train the prepared objects.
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
            objects.note_schedulers()  # before a checkpoint is loaded into them, to tell whether the script has changed
    if options.get("checkpoint"):
        # The results are dropped: a state that cannot be saved is to fail now, and not at the first checkpoint.
        state.values.as_tree()
        with user_code("checkpoint: state_dict() of a prepared object"):
            SerializedTree(split_shards(objects.state_dict(), {}))
    elif options.get("output") and not options.get("restore"):
        with suppress(Exception):  # a state that cannot be saved fails only the rescue checkpoint
            objects.note_schedulers()

    data = None
    if first is not None:
        first.orders.epochs = length.epochs
        data = _describe_data(first, seeds.training)
    # The set-up reads samples only from arrays. Another dataset is compared by the lists and arrays that it holds,
    # since its `__getitem__` may have effects.
    if data is not None and not data.indexes_arrays:
        state.contents = describe_contents(data.dataset)

    optimizers = OptimizerLink(objects.optimizers)
    roles = stepping.roles(stepping.handover, state, optimizers, length, data is not None, "log_every" in options)
    options = options | describe_optimizer(options["mode"], optimizers.first, objects.module)
    options |= {"epochs": length.epochs, "scale": "off"}  # the learning rate is the script's own
    # The batch size is only for the history. As an option, it would apply to the placeholder loader below.
    roles.batch_size = options.pop("batch", first.batch_size if first else 0)
    model = trained[0] if trained else objects.module
    roles.other_models = len(trained[1:])
    # The name begins those of the run's files. `fully_shard` gives the model a new class, "FSDP" + its old name.
    name = type(model).__name__.removeprefix("FSDP" if has_shards(model) else "")
    # A manager needs data, but the roles of a loop train on none of their own, so a placeholder will do.
    source = ModelSpec(name, "nnlo.init()", lambda: objects.module, get_datasets=lambda: (DataLoader(range(1)), None))  # type: ignore[arg-type]
    option_set = training_options()
    resolved = ResolvedConfig.of(option_set, options, source)
    manager = build_manager(option_set, options, world, resolved, output=options.get("output"), **keywords)
    # There are no metrics to compute, since the script logs its own.
    manager.job = replace(manager.job, kind=roles, metrics=(), seeds=seeds)
    if data is not None:  # the same object as `val_data` means that there are no validation data
        manager.job = replace(manager.job, data=data, val_data=data)
    for callback in manager.callbacks:
        if isinstance(callback, BestWeightsRestorer):
            callback.untrained = objects.kept_with_best = _find_untrained_models(roles, world)
            callback.scored_weights = state.scores.follow(callback.metric)
        elif isinstance(callback, SaveBest) and not roles.has_shards:
            callback.scored_weights = state.scores.follow(callback.get_monitor_and_mode()[0])
    return manager


def _find_untrained_models(roles: LoopRoles, world: World) -> nn.ModuleList:
    """Return the models to keep with the best weights. Raise OptionsError if rank 0 cannot see the scored weights."""
    models = nn.ModuleList(module for module in roles.state.objects.first_modules if list(module.parameters()))
    if roles.has_shards:
        refuse(BEST_WEIGHTS, fault="the model is sharded")
    if models and not world.hosts_coordinator:
        refuse(BEST_WEIGHTS, fault="the server does not follow a prepared model that no optimizer trains")
    return models


def _describe_data(first: LoaderSource, seed: int) -> DatasetData | None:
    """Describe the first loader's data, so that the set-up can compare them between ranks and with a checkpoint.

    Returns None if the batches cannot be known without iterating the loader. That could use up a stream or advance a
    sampler, and so change what the script trains on.
    """
    loader = first.loader
    if first.is_stream or loader.batch_sampler is None or not is_plain(loader):
        return None
    if find_length(loader.dataset) == 0:  # the loop fills it
        return None
    data = wrap_loader(loader, None, "data")
    assert isinstance(data, DatasetData)
    if data.sampler is not None:
        # The set-up gets a list of batches in the place of the script's sampler, which it must not advance.
        batches = first.orders.preview(seed, first.first_generator)
        if batches is None:
            return None
        data.sampler.source = batches
        data.batch_size = max(map(len, batches), default=1)
    return data
