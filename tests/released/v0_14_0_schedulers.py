"""The calls behind v0_14_0/schedulers.*: finished runs whose schedulers version 0.14.0 has stepped once an epoch.

Since 0.15.0, a new run steps each of them after each batch, or is refused. Only commit 7867d752 may write the files,
with this module and making.py copied into its tree: python -m tests.released.v0_14_0_schedulers
"""

from functools import partial

import torch
from torch import nn
from torch.optim import lr_scheduler

import nnlo
from tests.released import making
from tests.released.trainings import EPOCHS, FORMAT1
from tests.released.v0_1_0_third import COMMON, build_world, list_weights, read_data, summarize
from tests.released.v0_9_0 import CHECKPOINT

FOLDER = FORMAT1.with_name("v0_14_0")

ONE_CYCLE = partial(lr_scheduler.OneCycleLR, max_lr=0.01, total_steps=72)
#: The number of workers, the scheduler, and options of `fit`. A training has 3 epochs of 24 batches.
RUNS = {
    "one_cycle": (0, ONE_CYCLE, {}),
    "one_cycle_split": (2, ONE_CYCLE, {"split_batches": True}),
    "cyclic": (0, partial(lr_scheduler.CyclicLR, base_lr=0.0005, max_lr=0.002, step_size_up=4), {}),
    "cosine_of_all_steps": (0, partial(lr_scheduler.CosineAnnealingLR, T_max=72), {}),
    "cosine_of_near_length": (0, partial(lr_scheduler.CosineAnnealingLR, T_max=75), {}),
    "cosine_of_extended_steps": (0, partial(lr_scheduler.CosineAnnealingLR, T_max=96), {}),
}


def fit(name, **changes):
    """Start or resume a training in the folder `stored`."""
    workers, make_scheduler, options = RUNS[name]
    torch.manual_seed(5)
    model = nn.Sequential(nn.Linear(6, 3), nn.Softplus(), nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.002, momentum=0.5)
    options = {**COMMON, **CHECKPOINT, "optimizer": optimizer, "scheduler": make_scheduler(optimizer), **options}
    history = nnlo.fit(model, *read_data(), comm=build_world(workers), **{**options, **changes})
    return {"weights": list_weights(model), **summarize(history), "lr": [entry["lr"] for entry in history["epochs"]]}


def reopen_and_extend(name):
    return {"reopened": fit(name), "extended": fit(name, epochs=EPOCHS + 1), "again": fit(name, epochs=EPOCHS + 2)}


if __name__ == "__main__":
    making.check_release("0.14.0")
    torch.set_num_threads(1)
    FOLDER.mkdir(exist_ok=True)
    making.store_runs(FOLDER, "schedulers", RUNS, fit, reopen_and_extend)
