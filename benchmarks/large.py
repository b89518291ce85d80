"""Time and memory of a whole job with a large model, beside a DDP script that does the same.

python benchmarks/large.py                               # the whole table
python benchmarks/large.py --programs object --rounds 3  # one program, and the medians of three runs
python benchmarks/large.py --layers 240                  # a model of 1 GB

The job trains 25 linear layers of width 1,024 (105 MB) by fused AdamW, for 2 epochs of 4 steps. Each epoch ends with a
validation, a checkpoint and the best weights, and the job with the final weights. A resumed job adds 2 more epochs.
The DDP script saves with `torch.save` and calls `fsync`. Keras is compared with its own `model.fit`, in one process
with a thread for each rank. The row `predict` computes outputs of four times the model's size with a small model.

Each run has processes of its own. Its time is that from the call to the return, on the slowest rank. Its peak is the
highest of a rank above what the rank had before it built the model, in copies of the weights or the outputs. A page
that several ranks share is divided among them. The resident peak counts it whole, and the code of libraries too.

Unlike the DDP script, `fit` also hashes its checkpoints, writes the weights in two formats, probes the model and draws
a plot.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from helpers.launch import PYTHON, figures
from helpers.peak_memory import PeakMemory, release_free_memory
from helpers.quick import parse_with_quick
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from nnlo import fit, init, predict
from nnlo.comm import world_comm

WIDTH = 1024
BATCH = 64
STEPS = 4
EPOCHS = 2
LR = 1e-4
#: The size of the outputs of `predict`, in copies of the weights.
OUTPUT_COPIES = 4


@dataclass
class Job:
    """What each program gets. `epochs` includes those of the checkpoint in `folder`, if there is one."""

    model: Any
    epochs: int
    folder: Path

    @property
    def options(self) -> dict[str, Any]:
        return {
            "checkpoint": self.folder / "checkpoints",
            "checkpoint_interval": 1,
            "restore": "auto",
            "verbose": False,
        }


def make_data(steps: int) -> TensorDataset:
    x = torch.randn(steps * BATCH, WIDTH, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.tanh() + 1)


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), LR, fused=True)


def build_torch_model(layers: int) -> nn.Module:
    torch.manual_seed(0)
    torch.set_flush_denormal(True)  # the gradients of hundreds of layers vanish, and denormal numbers are slow
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))


def build_keras_model(layers: int) -> Any:
    import keras

    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH) for _ in range(layers))])
    model.compile(keras.optimizers.AdamW(LR), "mse")
    return model


def save_and_sync(state: Any, path: Path) -> None:
    with open(path, "wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())


def train_by_ddp(job: Job) -> None:
    comm = world_comm()
    dist.init_process_group("gloo", f"file://{job.folder}/store{job.epochs}", rank=comm.rank, world_size=comm.size)
    model = job.model
    optimizer = make_optimizer(model)
    checkpoint = job.folder / "checkpoint.pt"
    first_epoch = 0
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        model.load_state_dict(saved.pop("model"))
        optimizer.load_state_dict(saved.pop("optimizer"))
        first_epoch = saved["epoch"] + 1
    wrapped = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    train, val = (
        DataLoader(data, BATCH // comm.size, sampler=range(comm.rank, len(data), comm.size))
        for data in (make_data(STEPS), make_data(1))
    )
    best = float("inf")
    for epoch in range(first_epoch, job.epochs):
        for x, y in train:
            optimizer.zero_grad()
            F.mse_loss(wrapped(x), y).backward()
            optimizer.step()
        with torch.no_grad():
            loss = torch.stack([F.mse_loss(model(x), y) for x, y in val]).mean()
        dist.all_reduce(loss)
        if comm.rank == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
            save_and_sync(state, checkpoint)
        if comm.rank == 0 and loss < best:
            best = float(loss)
            save_and_sync(model.state_dict(), job.folder / "best.pt")
    if comm.rank == 0:
        save_and_sync(model.state_dict(), job.folder / "final.pt")


def train_by_keras(job: Job) -> None:
    import keras

    checkpoint = job.folder / "checkpoint.keras"
    if checkpoint.exists():
        job.model.optimizer.build(job.model.trainable_variables)
        job.model.load_weights(checkpoint)
    callbacks = [
        keras.callbacks.ModelCheckpoint(checkpoint),
        keras.callbacks.ModelCheckpoint(job.folder / "best.keras", save_best_only=True),
    ]
    x, y = make_data(STEPS).tensors
    job.model.fit(x, y, BATCH, EPOCHS, verbose=0, callbacks=callbacks, validation_data=make_data(1).tensors)
    job.model.save(job.folder / "final.keras")


def train_by_fit(job: Job, **options: Any) -> None:
    options |= job.options | {"output": job.folder, "trial_name": "large", "save_best": "val_loss"}
    fit(job.model, make_data(STEPS), make_data(1), epochs=job.epochs, **options)


def train_with_object(job: Job, **options: Any) -> None:
    train_by_fit(job, loss="mse", optimizer=make_optimizer(job.model), **options)


def train_by_loop(job: Job) -> None:
    run = init(split_batches=True, **job.options)
    loaders = [DataLoader(data, BATCH) for data in (make_data(STEPS), make_data(1))]
    model, optimizer, train, val = run.prepare(job.model, make_optimizer(job.model), *loaders)
    best = float("inf")
    for _ in run.epochs(job.epochs):
        for x, y in train:
            optimizer.zero_grad()
            run.backward(F.mse_loss(model(x), y))
            optimizer.step()
        with torch.no_grad():
            loss = run.mean(statistics.mean(float(F.mse_loss(model(x), y)) for x, y in val))
        if loss < best:
            best = loss
            run.save(model, job.folder / "best.pt")
    run.save(model, job.folder / "final.pt")
    run.finish()


#: For each of nnlo's programs: what trains, and the baseline.
PROGRAMS: dict[str, tuple[Callable[[Job], None], str]] = {
    "object": (partial(train_with_object, split_batches=True, batch=BATCH), "DDP"),
    "named": (partial(train_by_fit, split_batches=True, batch=BATCH, loss="mse", optimizer="adamw", lr=LR), "DDP"),
    "server": (partial(train_with_object, mode="downpour", batch=BATCH), "DDP"),
    "loop": (train_by_loop, "DDP"),
    "keras": (partial(train_by_fit, split_batches=True, batch=BATCH), "model.fit"),
}
BASELINES = {"DDP": train_by_ddp, "model.fit": train_by_keras}


def read_resident_peak() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def run_rank(program: str, layers: int, epochs: int, folder: str) -> None:
    """One process of a run; the first prints the result."""
    comm = world_comm()
    build = build_keras_model if program in ("keras", "model.fit") else build_torch_model
    make_optimizer(build(1))  # so that the imports of Keras and of torch's optimizers do not count
    release_free_memory()
    resident = read_resident_peak()
    memory = PeakMemory()
    copy_bytes = layers * (WIDTH + 1) * WIDTH * torch.float32.itemsize
    call: Callable[[], object]
    if program == "predict":
        copy_bytes *= OUTPUT_COPIES
        call = partial(predict, nn.Linear(1, WIDTH), torch.ones(OUTPUT_COPIES * layers * (WIDTH + 1), 1))
    else:
        call = partial(BASELINES.get(program) or PROGRAMS[program][0], Job(build(layers), epochs, Path(folder)))
    comm.Barrier()
    began = time.perf_counter()
    try:
        call()
    finally:
        peak = memory.stop()
    seconds = time.perf_counter() - began
    ranks = comm.gather((seconds, peak / copy_bytes, (read_resident_peak() - resident) / copy_bytes))
    if comm.rank == 0:
        highest = map(max, zip(*ranks, strict=True))
        print(json.dumps(dict(zip(("seconds", "peak", "resident"), highest, strict=True))))


def run_jobs(program: str, arguments: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Run a new job and a resumed one; returns their results by the kind of job."""
    ranks, threads = (1, arguments.ranks) if program == "model.fit" else (arguments.ranks, 1)
    variables = {"OMP_NUM_THREADS": str(threads), "GLOO_SOCKET_IFNAME": "lo", "KERAS_BACKEND": "torch"}
    launcher = ["mpirun", "-np", str(ranks)] if ranks > 1 else []
    kinds = ["new"] if program == "predict" or arguments.only_new else ["new", "resumed"]
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for count, kind in enumerate(kinds, 1):
            settings = json.dumps([program, arguments.layers, count * EPOCHS, folder])
            results[kind] = figures([*launcher, PYTHON, __file__, "--rank", settings], seconds=1800, **variables)
    return results


def print_table(rounds: list[dict[str, Any]]) -> None:
    def median(program: str, kind: str, name: str) -> float:
        return float(statistics.median(results[program][kind][name] for results in rounds))

    print("| program | job | seconds | of the baseline's | peak | resident peak |")
    print("| --- " * 6 + "|")
    for program, jobs in rounds[0].items():
        for kind in jobs:
            seconds, peak, resident = (median(program, kind, name) for name in ("seconds", "peak", "resident"))
            ratio = f"{seconds / median(PROGRAMS[program][1], kind, 'seconds'):.2f}" if program in PROGRAMS else ""
            print(f"| {program} | {kind} | {seconds:.1f} | {ratio} | {peak:.1f} | {resident:.1f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    programs = [*PROGRAMS, "predict"]
    parser.add_argument("--programs", nargs="+", choices=programs, default=programs)
    parser.add_argument("--layers", type=int, default=25, help="each has 4.2 MB")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=1, help="how often each program runs")
    parser.add_argument("--only-new", action="store_true", help="leave out the resumed jobs")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, programs=["object"], layers=1, only_new=True)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    baselines = dict.fromkeys(PROGRAMS[program][1] for program in arguments.programs if program in PROGRAMS)
    chosen = [*baselines, *arguments.programs]
    rounds = [{program: run_jobs(program, arguments) for program in chosen} for _ in range(arguments.rounds)]
    print_table(rounds)
    if arguments.out:
        arguments.out.write_text(json.dumps(rounds, indent=1))


if __name__ == "__main__":
    main()
