"""Checks the options of `nnlo.init`, a subset of those of `fit`, and derives the loop's settings from them."""

from __future__ import annotations

from typing import Any

import torch
from torch.optim import Optimizer

from nnlo.algos import MODES, Algorithm, Pattern
from nnlo.combinations import FIT_OPTION, LOOP_ACCUMULATION, OWN_STEPS, refuse
from nnlo.data.cut import ShareSchedule
from nnlo.data.partition import DataSplit
from nnlo.loop.data.shards import WorkerRank
from nnlo.loop.data.source import ShardingOptions
from nnlo.loop.data.split import Splitter
from nnlo.loop.optimizers import make_cloner
from nnlo.options import build_options
from nnlo.reporting.callback_options import CallbackArguments
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import (
    OptimizerArguments,
    OutputArguments,
    ScheduleArguments,
    modes_with_option,
    option_names,
)
from nnlo.training.config.monitoring import MonitoringArguments, TrackingArguments
from nnlo.training.config.ranks import RanksArguments

_SECTIONS = (CheckpointArguments, OutputArguments, MonitoringArguments, TrackingArguments, CallbackArguments)
_TAKEN = {
    *(name for section in _SECTIONS for name in option_names(section)),
    *("mode", "epochs", "rounds", "seed", "early_stopping", "target_metric", "max_bad_updates", "data_split"),
    *("device", "max_gpus", "master_gpu", "deterministic", "n_servers", "master_trains", "collective_backend"),
    *("wait", "transport", "on_worker_loss", "stall_timeout", "min_workers", "split_batches", "batch_shares"),
    *("sync_batchnorm", "collate_whole", "micro_batch", "fixed_micro_batches", "min_delta"),
    "restore_best_weights",
} - {"dry_run", "snapshots_per_epoch", "log_lr"}

_OF_OPTIMIZER = ("worker_optimizer", "worker_optimizer_params", "elastic_lr", "elastic_momentum", "gem_lr")
#: For options of `fit` that a custom loop rejects, the advice on what to do instead.
_INSTEAD = {
    **dict.fromkeys((*option_names(OptimizerArguments), *_OF_OPTIMIZER), "set it on your optimizer"),
    **dict.fromkeys(option_names(ScheduleArguments), "use a torch scheduler, and prepare it"),
    **dict.fromkeys(("clip_norm", "clip_value"), "clip after run.backward()"),
    **dict.fromkeys(("loss", "metrics"), "compute it in your loop, and call run.log()"),
    **dict.fromkeys(("output_kind", "class_axis"), "compute your metrics in your loop, and call run.log()"),
    "gather_loss": "write output, y = nnlo.gather((model(x), y)) in your loop",
    "batch": "give your DataLoader a batch_size",
    "drop_last": "give it to your DataLoader",
    "cycle_data": "count steps with run.steps(), and begin your loader again when it ends",
    "val_batch": "give your validation loader a batch_size",
    "validation_freq": "validate in your loop, in the epochs that you choose",
    "share_validation": "prepare your validation loader",
    "amp": "use torch.autocast in your loop",
    "compile": "call torch.compile on your model",
    "ema": "use torch.optim.swa_utils.AveragedModel, and prepare it",
}


def check_options(options: dict[str, Any]) -> None:
    """Raise OptionsError for an option of `fit` that does not apply to a custom loop."""
    for name in options:
        if name == "batch" and options.get("split_batches") and isinstance(options[name], int):
            continue
        if name in _INSTEAD or not (name in _TAKEN or modes_with_option(name)):
            refuse(FIT_OPTION, option=name, fix=_INSTEAD.get(name, "drop it"))
    if MODES.canonical(options["mode"]) == "allreduce" and options.get("sync_every", 1) != 1:
        refuse(LOOP_ACCUMULATION)


def choose_sharding(options: dict[str, Any], algorithm: Algorithm, worker: WorkerRank) -> ShardingOptions:
    """Return how the workers divide the loaders' batches. In gossip modes, each worker gets a fixed partition."""
    on_graph = algorithm.pattern is Pattern.GOSSIP
    split = DataSplit.of(options.get("data_split", "even" if on_graph else "shared"))
    has_parts = on_graph or split.name != "shared"
    graph_batches = algorithm.sync_every if on_graph else 0
    ranks = build_options(RanksArguments, options)
    schedule = ShareSchedule(ranks.first_shares(worker.world_size), ranks.has_automatic_shares)
    fixed_size = ranks.micro_batch if ranks.fixed_micro_batches else None
    splitter = None
    if ranks.split_batches:
        splitter = Splitter(options.get("batch"), schedule, ranks.collate_whole, fixed_size, ranks.fixed_micro_batches)
    partition = split if has_parts else None
    return ShardingOptions(partition, worker, graph_batches, splitter, ranks.micro_batch, ranks.collate_whole)


def describe_optimizer(mode: str, optimizer: Optimizer, module: torch.nn.Module) -> dict[str, Any]:
    """Translate the script's optimizer into options of `fit`. Raise OptionsError if `mode` cannot use it."""
    clone = make_cloner(optimizer, module)
    if MODES[mode].needs_optimizer:
        return {"optimizer": clone}
    if "worker_optimizer" in option_names(MODES[mode].options):
        return {"worker_optimizer": clone}
    group, *others = optimizer.param_groups
    is_plain = type(optimizer) is torch.optim.SGD and not others
    if not is_plain or any(group[key] for key in ("momentum", "weight_decay", "maximize")):
        refuse(OWN_STEPS, mode=mode)
    if "gem_lr" not in option_names(MODES[mode].options):
        return {}
    return {"gem_lr": float(group.get("initial_lr") or group["lr"])}
