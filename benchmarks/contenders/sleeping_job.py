"""One rank of the job "sleeping" of `whole_job.py`; rank 0 prints its seconds, without the imports, and its loss.

mpirun -np 16 python benchmarks/contenders/sleeping_job.py fit ROWS FOLDER

A small MLP sleeps 3 ms for each row of a forward pass, and 9 ms in training, so that 16 ranks fit on a few cores.
It has 8,192 training rows, and 2,048 each for validation and the test. It trains 3 epochs with a global batch of 512
and AdamW, validates in batches of 32, saves a checkpoint in each epoch, and tests the best weights.

DDP shards its validation and test. "loop" adds up its shard in the same way, and "loop-gather" calls `nnlo.gather` for
each validation batch.
"""

from __future__ import annotations

import copy
import json
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from nnlo import evaluate, fit, gather, init
from nnlo.comm import world_comm

WIDTH = 32
BATCH = 512
VAL_BATCH = 32
EPOCHS = 3
LR = 1e-3
#: The seconds that the model sleeps for each row.
TRAINING_SLEEP = 0.009
FORWARD_SLEEP = 0.003
#: The training rows for each row of the validation set, and of the test set.
ROWS_PER_HELD_OUT = 4


def sleep_for(x: Tensor, trains: bool) -> Tensor:
    time.sleep(len(x) * (TRAINING_SLEEP if trains else FORWARD_SLEEP))
    return x


class Sleep(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return sleep_for(x, self.training)


def build_torch_model() -> nn.Module:
    return nn.Sequential(Sleep(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 2))


def build_keras_model() -> Any:
    import keras

    class KerasSleep(keras.Layer):
        def call(self, x: Tensor, training: bool = False) -> Tensor:
            return sleep_for(x, training)

        def compute_output_shape(self, shape: Any) -> Any:
            return shape

    layers = [KerasSleep(), keras.layers.Dense(WIDTH, "relu"), keras.layers.Dense(2)]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(keras.optimizers.AdamW(LR), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def make_data(rows: int) -> TensorDataset:
    x = torch.randn(rows, WIDTH)
    return TensorDataset(x, (x[:, 0] > 0).long())


@torch.no_grad()
def sum_losses(model: nn.Module, loader: Any, gathers: bool = False) -> Tensor:
    model.eval()
    total = torch.zeros(())
    for x, y in loader:
        output, labels = gather((model(x), y)) if gathers else (model(x), y)
        total += F.cross_entropy(output, labels, reduction="sum")
    return total


def train_by_ddp(model: nn.Module, sets: list[TensorDataset], folder: Path) -> float:
    comm = world_comm()
    dist.init_process_group("gloo", f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
    train, val, test = sets
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), LR)
    sampler: DistributedSampler[Any] = DistributedSampler(train)

    def score(data: TensorDataset) -> float:
        total = sum_losses(model, DataLoader(data, VAL_BATCH, sampler=range(comm.rank, len(data), comm.size)))
        dist.all_reduce(total)
        return float(total) / len(data)

    best = float("inf")
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        model.train()
        for x, y in DataLoader(train, BATCH // comm.size, sampler=sampler):
            optimizer.zero_grad()
            F.cross_entropy(wrapped(x), y).backward()
            optimizer.step()
        if (loss := score(val)) < best:
            best = loss
            best_weights = copy.deepcopy(model.state_dict())
        if comm.rank == 0:
            torch.save([model.state_dict(), optimizer.state_dict(), best_weights], folder / "checkpoint.pt")
    model.load_state_dict(best_weights)
    return score(test)


def train_by_fit(model: Any, sets: list[TensorDataset], folder: Path, micro_batch: int | None = None) -> float:
    train, val, test = sets
    options: dict[str, Any] = {"batch": BATCH, "val_batch": VAL_BATCH, "checkpoint": folder, "checkpoint_interval": 1}
    options |= {
        "split_batches": True,
        "share_validation": True,
        "micro_batch": micro_batch,
        "restore_best_weights": True,
    }
    if isinstance(model, nn.Sequential):  # a Keras model brings its optimizer
        options["optimizer"] = torch.optim.AdamW(model.parameters(), LR)
    fit(model, train, val, epochs=EPOCHS, verbose=False, **options)
    return evaluate(model, test, batch=VAL_BATCH, micro_batch=micro_batch)["loss"]


def train_by_loop(model: nn.Module, sets: list[TensorDataset], folder: Path, gathers: bool = False) -> float:
    run = init(split_batches=True, checkpoint=folder, checkpoint_interval=1, verbose=False)
    loaders = [DataLoader(sets[0], BATCH, shuffle=True), *(DataLoader(data, VAL_BATCH) for data in sets[1:])]
    model, optimizer, train, val, test = run.prepare(model, torch.optim.AdamW(model.parameters(), LR), *loaders)

    def score(loader: Any) -> float:
        total = sum_losses(model, loader, gathers)
        return float(total if gathers else run.sum(total)) / len(loader.dataset)

    best = float("inf")
    for _ in run.epochs(EPOCHS):
        model.train()
        for x, y in train:
            optimizer.zero_grad()
            run.backward(F.cross_entropy(model(x), y))
            optimizer.step()
        if (loss := score(val)) < best:
            best = loss
            best_weights = copy.deepcopy(model.state_dict())
    model.load_state_dict(best_weights)
    loss = score(test)
    run.finish()
    return loss


#: Each program returns the loss on the test set.
PROGRAMS: dict[str, Callable[[Any, list[TensorDataset], Path], float]] = {
    "DDP": train_by_ddp,
    "fit": train_by_fit,
    "micro_batch": partial(train_by_fit, micro_batch=16),
    "keras": train_by_fit,
    "loop": train_by_loop,
    "loop-gather": partial(train_by_loop, gathers=True),
}


def run_rank(program: str, rows: int, folder: str) -> None:
    comm = world_comm()
    torch.manual_seed(0)
    sets = [make_data(rows), make_data(rows // ROWS_PER_HELD_OUT), make_data(rows // ROWS_PER_HELD_OUT)]
    model = build_keras_model() if program == "keras" else build_torch_model()
    torch.optim.AdamW(model.parameters())  # so that the imports of torch's optimizers do not count
    comm.Barrier()
    start = time.perf_counter()
    loss = PROGRAMS[program](model, sets, Path(folder))
    seconds = comm.gather(time.perf_counter() - start)
    if program == "DDP":
        dist.destroy_process_group()
    if comm.rank == 0:
        print(json.dumps({"seconds": max(seconds), "loss": loss}))


def count_sleep_seconds(rows: int) -> float:
    """The time that one process would sleep in this job."""
    return EPOCHS * rows * TRAINING_SLEEP + (EPOCHS + 1) * (rows // ROWS_PER_HELD_OUT) * FORWARD_SLEEP


if __name__ == "__main__":
    run_rank(sys.argv[1], int(sys.argv[2]), sys.argv[3])
