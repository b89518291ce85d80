"""The values that each option is tried with, and combinations of them that follow from a seed.

A case is a dict of plain values: options of `fit`, and the traits of `problems.Problem`. "@" stands for a folder.
"""

from __future__ import annotations

import random
from functools import cache

from nnlo.algos import MODES
from nnlo.training.config import core

modes_with_option = cache(core.modes_with_option)

CODECS = ["bf16", "fp16", "topk:ratio=0.3", "qsgd", "sign", "bins", "powersgd"]

#: Options that change the weights. Values differ from the defaults.
CHANGING = {
    "class_weights": [["1", "3", "0.5"], ["balanced"]],
    "ignore_label": [2],
    "sample_weights_name": ["weights"],
    "features_name": ["other_features"],
    "labels_name": ["other_labels"],
    "batch": [3, 7, 14, "all"],
    "shuffle": [False],
    "shuffle_buffer": [8],
    "drop_last": [True],
    "cycle_data": [True],
    "train_split": [0.7],
    "data_split": ["even", "label", "dirichlet:alpha=5"],
    "classes": ["0-1"],
    "epochs": [1, 3],
    "rounds": [1, 5],
    "early_stopping": ["val_loss,<,1"],
    "min_delta": [100.0],
    "target_metric": ["val_loss,<,100", "loss,<,100"],
    "amp": ["bf16", "fp16"],
    "seed": [7],
    "optimizer": ["adam", "adamw", "rmsprop", "nadam", "adagrad", "lbfgs"],
    "lr": [0.01],
    "momentum": [0.5],
    "weight_decay": [0.1],
    "clip_norm": [0.1],
    "clip_value": [0.02],
    "optimizer_params": [{"weight_decay": 0.2}],
    "schedule": ["cosine", "linear", "exponential", "plateau"],
    "schedule_params": [{"by": 0.5}],
    "warmup": [0.8],
    "warmup_steps": [3, 0.4],
    "scale": ["auto", "off"],
    "scheduler_interval": ["step"],
    "ema": [0.7],
    "sync_every": [2, 3, 20],
    "synchronous": [True],
    "graph": ["star", "none", "one-peer-exponential", "complete", "random"],
    "graph_p": [0.9],
    "graph_seed": [3],
    "graph_count": [3],
    "compress": CODECS,
    "error_feedback": [True, False],
    "worker_optimizer": ["adam", "momentum"],
    "worker_optimizer_params": [{"lr": 0.02}],
    "rand_zero": [True],
    "choco_gamma": [0.5],
    "rho": [0.1],
    "rho_scale": [1.5],
    "primal_steps": [1, 3],
    "persistent_optimizer": [True],
    "local_lr": [0.05],
    "aggregate": [2, 3],
    "staleness": ["inverse-plus-one", "inverse"],
    "max_staleness": [0, 1],
    "compress_down": CODECS[:-1],
    "delay_compensation": [2.0],
    "pipeline": [True],
    "hogwild": [True],
    "backup_workers": [1],
    "dsgd_order": ["combine-then-adapt", "together"],
    "dsgd_mu": [0.5],
    "init_grads": [False],
    "elastic_force": [0.5],
    "elastic_lr": [0.03],
    "elastic_momentum": [0.5],
    "elastic_order": ["before"],
    "gem_lr": [0.03],
    "gem_momentum": [0.5],
    "gem_kappa": [1.0],
    "gem_clip": [1.0],
    "gem_variant": ["code"],
    "gem_adaptive": [True, False],
    "outer_lr": [0.7],
    "outer_momentum": [0.5],
    "nesterov_outer": [True],
    "post_local_from": [1],
    "next_tau": [30.0],
    "next_steps": [2],
    "next_curvature": [3.0],
    "next_l1": [0.01],
    "next_mu": [0.5],
    "prox_beta": [5.0],
    "prox_steps": [2],
    "vote_momentum": [0.5],
    "zero": ["plus", "random"],
    "num_bits": [2, 5],
    "binning": ["exp"],
    "decay_min": [0.6],
    "decay_max": [0.6],
    "n_masters": [2],
    "n_processes": [2],
    "gather_loss": [True, False],
    "sync_batchnorm": [True],
    "collate_whole": [True],
    "micro_batch": [2, 3],
    "fixed_micro_batches": [True],
}

#: Options that must leave the weights of a reproducible run as they are, but for rounding.
NEUTRAL = {
    "metrics": [["acc", "f1"]],
    "preload_data": [1],
    "read_threads": [0, 2],
    "cache_data": ["@/cache"],
    "validate_every": [2, 5],
    "validation_freq": [2],
    "model_accuracy": [True],
    "log_every": [1, 2],
    "worker_accuracy": [True],
    "max_bad_updates": [3],
    "transport": ["mpi", "shm"],
    "fused": [False],
    "pairwise": [True],
    "exchange": ["collective"],
    "bucket_mib": [0.0001, 0.0],
    "count_usages": [True],
    "n_servers": [2],
    "master_trains": [True],
    "deterministic": [True],
    "on_worker_loss": ["stop"],
    "stall_timeout": [0.0],
    "on_bad_file": ["skip"],
    "min_workers": [2],
    "checkpoint": ["@/checkpoints"],
    "keep_best": [["val_loss"]],
    "record": ["@/record"],
    "timeline": [True],
    "csv": [True],
    "jsonl": [True],
    "save_best": [["val_loss"]],
    "snapshots_per_epoch": [2],
    "log_lr": [True],
}

#: What the user's code is like, other than the first value of each.
TRAITS = {
    "net": ["norm", "experts", "dropout", "frozen", "large"],
    "objective": ["class weights", "padding", "samples", "manual"],
    "scheduler": ["halving"],
    "callback": ["rate", "freeze", "stop", "batches", "anneal"],
    "validates": [False],
    "sample_weights": [True],
    "augments": [True],
}
SOURCES = ["loader", "arrays", "dataset", "files", "stream", "generator", "sampler"]

VALUES = CHANGING | NEUTRAL | TRAITS
#: Options that give some code the global batch. They are for allreduce alone.
WHOLE_BATCH = ("gather_loss", "sync_batchnorm", "collate_whole", "fixed_micro_batches")

#: What an option needs beside it. Most cases get that, so that they are not refused.
COMPANIONS = {
    **{name: {"source": "files"} for name in ("sample_weights_name", "features_name", "labels_name", "cache_data")},
    **{name: {"source": "files"} for name in ("shuffle", "shuffle_buffer", "drop_last", "preload_data")},
    "read_threads": {"source": "files"},
    **{name: {"graph": "random"} for name in ("graph_p", "graph_seed", "graph_count")},
    **{name: {"output": "@/output"} for name in ("timeline", "csv", "jsonl", "save_best", "snapshots_per_epoch")},
    "train_split": {"validates": False},
    "schedule_params": {"schedule": "exponential"},
    "scheduler_interval": {"scheduler": "halving"},
    "error_feedback": {"compress": "topk:ratio=0.3"},
    "local_lr": {"sync_every": 2},
    "post_local_from": {"sync_every": 2},
    "backup_workers": {"synchronous": True},
    "nesterov_outer": {"outer_momentum": 0.5},
    "on_bad_file": {"source": "files"},
    "keep_best": {"checkpoint": "@/checkpoints"},
    "gather_loss": {"split_batches": True, "objective": "dice"},
    "sync_batchnorm": {"net": "norm"},
    "collate_whole": {"split_batches": True, "source": "loader", "collate": "mix"},
    "augments": {"split_batches": True, "source": "loader"},
    "fixed_micro_batches": {"split_batches": True, "micro_batch": 2, "net": "dropout"},
}

#: How much more often than others these are drawn: each opens a path, or an oracle, of its own.
_WEIGHTS = {"checkpoint": 10, "net": 10, "objective": 8, "synchronous": 10, "callback": 4, "sync_every": 4}
_WEIGHTS |= dict.fromkeys(("n_servers", "n_masters", "n_processes", "compress", "transport", "optimizer", "batch"), 3)
_WEIGHTS |= dict.fromkeys(("master_trains", "micro_batch", "augments", *WHOLE_BATCH), 3)
#: These are drawn after all else, so that a new option here leaves the rest of each seed's case as it is.
_DRAWN_LAST = ("drop_last", "min_delta", "warmup_steps", "validation_freq", "cycle_data")
_FOR_LATE_UPDATES = ("aggregate", "staleness", "max_staleness", "delay_compensation", "hogwild")
_MODES = [*MODES, *["downpour"] * 5, *["allreduce"] * 4, "local", "easgd"]
#: The ranks of the job that runs cases on real ranks.
MOST_RANKS = 5

_PATHS = {
    "shared centre": {"ranks": 2},
    "shared centre, synchronous": {"synchronous": True},
    "elastic loop in shared memory": {"mode": "easgd", "ranks": 2},
    "fused statistics": {"mode": "allreduce"},
    "fused statistics of local steps": {"mode": "local", "sync_every": 2},
    "slices, and large linear layers": {"mode": "allreduce", "net": "large"},
    "buckets": {"mode": "allreduce", "transport": "mpi", "bucket_mib": 0.0001},
    "the master's routine updates": {"transport": "mpi", "record": "@/record"},
    "loop of gem": {"mode": "gem", "ranks": 2},
    "loops of votes": {"mode": "vote"},
}
#: Each fast path with weights, missing gradients, buffers and uneven batches: 26 rows leave a worker 2, and two none.
FAST_PATHS = {
    f"{name}, {objective}": {"ranks": 4, "net": "norm", "objective": objective, **case}
    for name, case in _PATHS.items()
    for objective in ("class weights", "samples")
}
FAST_PATHS["buckets, no weights"] = {"ranks": 4, "net": "norm", "momentum": 0.5, **_PATHS["buckets"]}
ON_A_DEVICE = [
    {"ranks": 3, "device": "standin", "net": "norm", "objective": objective, "momentum": 0.5, **case}
    for case in ({"synchronous": True}, {"mode": "allreduce"}, {"mode": "allreduce", "bucket_mib": 0.0001})
    for objective in ("class weights", "samples")
]
ON_A_DEVICE.append(ON_A_DEVICE[-2] | {"net": "experts", "batch": 5, "micro_batch": 2})


def draw(seed):
    """A mode, a kind of data, a number of ranks and 3 to 6 options, and at times some of `_DRAWN_LAST`."""
    rng = random.Random(seed)
    mode = rng.choice(_MODES)
    case = {"mode": mode, "source": rng.choice(SOURCES + ["loader"] * 2 + ["files"])}
    names = [name for name in VALUES if name not in _DRAWN_LAST]
    names = [name for name in names if _suits(name, mode) or rng.random() < 0.005]
    for _ in range(rng.randint(3, 6)):
        weights = [_WEIGHTS.get(name, 2 if modes_with_option(name) else 1) for name in names]
        name = rng.choices(names, weights)[0]
        names.remove(name)
        if rng.random() < 0.95:
            case |= COMPANIONS.get(name, {})
        case[name] = rng.choice(VALUES[name])
    if case.get("synchronous") and rng.random() < 0.9:
        case = {name: value for name, value in case.items() if name not in _FOR_LATE_UPDATES}
    if case.get("objective") == "manual" and mode not in ("allreduce", "local", "easgd") and rng.random() < 0.9:
        case["objective"] = "samples"
    while len(case) < 5:  # the mode, the source and three options
        case.setdefault(name := rng.choice(names), rng.choice(VALUES[name]))
    servers = count_servers(case)
    fitting = [servers + workers * case.get("n_processes", 1) for workers in (1, 2, 2, 3, 3)]
    case["ranks"] = rng.choice([ranks for ranks in fitting if 2 <= ranks <= MOST_RANKS])
    if case["ranks"] == 2 and rng.random() < 0.5:
        case["ranks"] = 1
    for name in _DRAWN_LAST:
        if rng.random() < 0.03:
            case |= COMPANIONS.get(name, {})
            case[name] = rng.choice(VALUES[name])
    return case


def count_servers(case):
    """The ranks that are no workers."""
    return case.get("n_servers", 1) + case.get("n_masters", 1) - 1 - case.get("master_trains", 0)


def _suits(name, mode):
    if name in ("n_servers", "n_masters", "master_trains"):
        return (mode in ("downpour", "easgd", "gem", "dana", "sign", "vote")) != (name == "master_trains")
    if name in (*WHOLE_BATCH, "augments"):
        return mode == "allreduce"
    if name in ("optimizer", "lr", "momentum", "weight_decay", "optimizer_params", "clip_norm", "clip_value", "fused"):
        return mode != "gem"
    return mode in (modes_with_option(name) or [mode])
