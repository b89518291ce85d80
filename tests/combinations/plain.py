"""The plain torch loop that a case has to equal, where there is one."""

from __future__ import annotations

import math

import torch
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from tests.combinations.cases import NEUTRAL, count_servers
from tests.combinations.problems import ROWS, WITH_BUFFERS, Net

_OPTIMIZERS = {name.lower(): kind for name, kind in vars(torch.optim).items() if name != "LBFGS"}
_SCHEDULES = {
    "constant": lambda epoch, epochs: 1.0,
    "linear": lambda epoch, epochs: 1 - epoch / epochs,
    "cosine": lambda epoch, epochs: (1 + math.cos(math.pi * epoch / epochs)) / 2,
    "exponential": lambda epoch, epochs: 0.9**epoch,
}
#: With these, a batch's loss is divided by its samples times the mean weight of all samples.
_WEIGHING = {"class_weights", "ignore_label", "sample_weights_name", "sample_weights"}
_KNOWN = {
    *NEUTRAL,
    *("mode", "ranks", "source", "net", "objective", "scheduler", "callback", "validates", "output", "device"),
    *("batch", "epochs", "rounds", "seed", "shuffle_buffer", "sync_every", "synchronous", "n_masters", "n_processes"),
    *("optimizer", "lr", "momentum", "weight_decay", "clip_norm", "clip_value"),
    *("schedule", "warmup", "scheduler_interval", "ema", "micro_batch"),
    *("features_name", "labels_name", "shuffle", *_WEIGHING),
}


def count_workers(case):
    return max(1, (case["ranks"] - count_servers(case)) // case.get("n_processes", 1))


def has_plain_loop(case):
    """Whether the case takes the steps of one optimizer on the mean gradient, in ways that are written out here."""
    is_synchronous = case["mode"] == "allreduce" or case.get("synchronous") or count_workers(case) == 1
    return bool(
        case["mode"] in ("downpour", "allreduce")
        and is_synchronous
        and case.keys() <= _KNOWN
        and case.get("optimizer", "sgd") in _OPTIMIZERS
        and case.get("schedule", "constant") in _SCHEDULES
        and case.get("net") != "dropout"
        and case.get("callback") != "stop"
        and case.get("class_weights") != ["balanced"]
        and not (case.get("net") in WITH_BUFFERS and "micro_batch" in case)
        and not ("rounds" in case and case.keys() & {"schedule", "warmup"})
        and not (case.get("objective") == "manual" and case.keys() & {"clip_norm", "optimizer"})
    )


def list_steps(case, trained):
    """The batches of each step of each epoch, as numbers of rows; None if their order is unknown.

    `trained` has the batches that were seen, which give the order of shuffled data if there is one worker.
    """
    workers = count_workers(case)
    size = ROWS if case["batch"] == "all" else case["batch"]
    per_step = workers * case.get("sync_every", 1)
    batches = [list(range(start, min(start + size, ROWS))) for start in range(0, ROWS, size)]
    epochs = case.get("rounds") or case["epochs"]
    is_ordered = case["source"] in ("loader", "stream", "generator", "sampler") or "shuffle" in case
    if is_ordered or (per_step >= len(batches) and case.get("net") not in WITH_BUFFERS):
        by_epoch = [batches] * epochs
    elif workers == 1 and not case.keys() & {"n_processes", "micro_batch"}:
        by_epoch = [trained[start : start + len(batches)] for start in range(0, len(trained), len(batches))]
    else:
        return None
    return [[epoch[start : start + per_step] for start in range(0, len(epoch), per_step)] for epoch in by_epoch]


def train_plainly(problem, epochs):
    """The model after the steps of `list_steps`."""
    case = problem.case
    x, y, weights = problem.rows_in_use(problem.train)
    if "sample_weights" in case:
        weights = weights * problem.train[2]
    model = Net(case.get("net"))
    settings = {name: case[name] for name in ("momentum", "weight_decay") if name in case}
    rate = case.get("lr", 0.05)
    optimizer = _OPTIMIZERS[case.get("optimizer", "sgd")](model.parameters(), lr=rate, **settings)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(case.get("ema", 0.0)))
    scheduled_by = case.get("scheduler_interval", "epoch") if "scheduler" in case else None
    samples = 0
    steps = 0
    for number, epoch in enumerate(epochs):
        if case.get("callback") == "anneal":
            model.gain = 1 + number / 2
        for batches in epoch:
            optimizer.zero_grad()
            total = sum(weights[rows].sum() for rows in batches)
            if case.keys() & _WEIGHING:
                total = sum(map(len, batches)) * weights.mean()
            for rows in batches:
                losses = functional.cross_entropy(model(x[rows]), y[rows], reduction="none")
                ((losses * weights[rows]).sum() / total.clamp(min=1e-30)).backward()
            if "clip_value" in case:
                torch.nn.utils.clip_grad_value_(model.parameters(), case["clip_value"])
            if "clip_norm" in case:
                torch.nn.utils.clip_grad_norm_(model.parameters(), case["clip_norm"])
            optimizer.param_groups[0]["lr"] = rate * _factor(case, samples / ROWS)
            optimizer.step()
            average.update_parameters(model)
            samples += sum(map(len, batches))
            steps += 1
            if steps == case.get("rounds"):
                return average.module
            if scheduled_by == "step":
                rate /= 2
            if case.get("callback") == "batches":
                rate *= 0.9
        if scheduled_by == "epoch":
            rate /= 2
        if case.get("callback") == "rate":
            rate /= 2
        if case.get("callback") == "freeze":
            model.last.weight.requires_grad_(False)
    return average.module


def _factor(case, epoch):
    warmup = case.get("warmup", 0)
    if epoch < warmup:
        return epoch / warmup
    return _SCHEDULES[case.get("schedule", "constant")](epoch - warmup, case.get("epochs", 1) - warmup)
