"""One process of a job of `helpers/job_models.py`, on the files that its `write_data` has put into FOLDER.

mpirun -np 3 python benchmarks/contenders/job.py cnn fit FOLDER

Each program imports only what it uses, since the time counts from the start of the process.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from helpers.job_models import EPOCHS, JOBS, LR, WholeJob, read_data
from torch.utils.data import DataLoader, TensorDataset

DDP_RANKS = 2


def train_by_ddp(job: WholeJob, folder: Path, rank: int, fused: bool | None = None) -> float | None:
    """A careful script: it indexes whole batches, shards the validation, and writes its checkpoint to the disk."""
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=DDP_RANKS)
    x, y = read_data(folder / "train.h5")
    val_x, val_y = read_data(folder / "val.h5")
    model = job.build()
    wrapped = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), LR, fused=fused)
    for _ in range(EPOCHS):
        model.train()
        for rows in torch.randperm(len(x))[rank::DDP_RANKS].split(job.batch // DDP_RANKS):
            optimizer.zero_grad()
            job.loss(wrapped(x[rows]), y[rows]).backward()
            optimizer.step()
        model.eval()
        with torch.no_grad():
            batches = torch.arange(rank, len(val_x), DDP_RANKS).split(job.batch)
            val_loss = torch.stack([job.loss(model(val_x[rows]), val_y[rows]) for rows in batches]).mean()
        dist.all_reduce(val_loss)
        if rank == 0:
            with open(folder / "checkpoint.pt", "wb") as file:
                torch.save([model.state_dict(), optimizer.state_dict()], file)
                file.flush()
                os.fsync(file.fileno())
    dist.destroy_process_group()
    return float(val_loss) / DDP_RANKS if rank == 0 else None


def read_datasets(folder: Path) -> list[TensorDataset]:
    return [TensorDataset(*read_data(folder / name)) for name in ("train.h5", "val.h5")]


def train_by_fit(job: WholeJob, folder: Path) -> float | None:
    import nnlo

    model = job.build()
    history = nnlo.fit(
        model,
        *read_datasets(folder),
        loss=job.loss,
        optimizer=torch.optim.AdamW(model.parameters(), LR),
        batch=job.batch,
        epochs=EPOCHS,
        checkpoint=folder / "checkpoints",
        checkpoint_interval=1,
    )
    return history["epochs"][-1]["val_loss"] if nnlo.rank() == 0 else None


def train_by_loop(job: WholeJob, folder: Path) -> float | None:
    import nnlo

    model = job.build()
    train_set, val_set = read_datasets(folder)
    loaders = DataLoader(train_set, job.batch, shuffle=True), DataLoader(val_set, DDP_RANKS * job.batch)
    run = nnlo.init(split_batches=True, checkpoint=folder / "checkpoints", checkpoint_interval=1)
    model, optimizer, train, val = run.prepare(model, torch.optim.AdamW(model.parameters(), LR), *loaders)
    is_mean = isinstance(job.loss, torch.nn.CrossEntropyLoss)
    for _ in run.epochs(EPOCHS):
        model.train()
        for x, y in train:
            optimizer.zero_grad()
            run.backward(job.loss(model(x), y) if is_mean else job.loss(*nnlo.gather((model(x), y))))
            optimizer.step()
        model.eval()
        with torch.no_grad():
            val_loss = run.mean(torch.stack([job.loss(model(x), y) for x, y in val]).mean())
    run.finish()
    return float(val_loss) if nnlo.rank() == 0 else None


PROGRAMS: dict[str, Callable[..., float | None]] = {
    "DDP": train_by_ddp,
    "DDP-fused": partial(train_by_ddp, fused=True),
    "fit": train_by_fit,
    "loop": train_by_loop,
}


def main() -> None:
    name, program, folder, *rank = sys.argv[1:]
    torch.manual_seed(0)
    val_loss = PROGRAMS[program](JOBS[name], Path(folder), *map(int, rank))
    if val_loss is not None:
        Path(folder, "loss.json").write_text(json.dumps(val_loss))


if __name__ == "__main__":
    main()
