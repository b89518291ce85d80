"""Time and memory of training a transformer with nnlo, against a plain loop and DDP.

python benchmarks/large.py                                  # the whole table
python benchmarks/large.py --rows one allreduce --short     # some rows, in runs that are too short to time
python benchmarks/large.py --short --rows one --checkpoint  # nnlo also saves a checkpoint, and resumes from it

Each run has processes of its own. Its time is that from the call to the return, on the slowest rank. Its memory is
the highest peak of a rank above what the rank had before it built the model, in copies of all weights; a page that
several ranks share is divided among them (Linux's proportional set size).
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import itertools
import json
import math
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from launch import PYTHON, figures
from quick import parse_with_quick
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm import world_comm

WORDS = 8192
WIDTH = 512
LENGTH = 64
BATCH = 4
LORA_RANK = 8
LR = 1e-4
#: For each row: the number of workers, nnlo's options, and what it is compared with.
ROWS: dict[str, tuple[int, dict[str, Any], str]] = {
    "one": (1, {}, "plain"),
    "allreduce": (2, {"mode": "allreduce"}, "ddp"),
    "downpour": (2, {"mode": "downpour"}, "ddp"),
}
WEIGHTS = ("all", "lora")
SHORT_STEPS = 4
SAMPLING_SECONDS = 0.005


class Adapted(nn.Module):
    """A frozen linear layer, and a product of two thin matrices that is trained (LoRA)."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, LORA_RANK, bias=False)
        self.up = nn.Linear(LORA_RANK, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + self.up(self.down(x))


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.attend = nn.Linear(WIDTH, 3 * WIDTH)
        self.project = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.attend(self.norm(x)).unflatten(-1, (3, 8, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


def build_model(weights: str, layers: int, words: int = WORDS) -> nn.Module:
    torch.manual_seed(0)
    blocks = [Block() for _ in range(layers)]
    model = nn.Sequential(nn.Embedding(words, WIDTH), *blocks, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, words))
    if weights == "lora":
        model.requires_grad_(False)
        for block in blocks:
            block.attend = Adapted(block.attend)
    return model


def token_loss(logits: Tensor, labels: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten())


def make_texts(count: int, words: int = WORDS) -> TensorDataset:
    tokens = torch.randint(words, (count, LENGTH + 1), generator=torch.Generator().manual_seed(count))
    return TensorDataset(tokens[:, :-1], tokens[:, 1:])


def train_by_torch(model: nn.Module, train: TensorDataset, val: TensorDataset, rank: int, workers: int) -> None:
    """A plain loop, in DDP if there are several workers; like nnlo, it validates once at the end."""
    trained = nn.parallel.DistributedDataParallel(model) if workers > 1 else model
    optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], LR)
    for x, y in DataLoader(train, BATCH, sampler=range(rank, len(train), workers)):
        optimizer.zero_grad()
        token_loss(trained(x), y).backward()
        optimizer.step()
    with torch.no_grad():
        for x, y in DataLoader(val, BATCH, sampler=range(rank, len(val), workers)):
            token_loss(model.eval()(x), y)


class PeakMemory:
    """The peak of this process's memory since its creation, without pages of files, such as the code of libraries.

    Reading the proportional size takes milliseconds. So only the resident size is read often; of its shared memory,
    the proportional share is read whenever that has changed, and once a second.
    """

    def __init__(self) -> None:
        self._start = self._read("status", "RssAnon")
        self._peak = self._start
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()

    @staticmethod
    def _read(file: str, name: str) -> int:
        return 1024 * int(Path("/proc/self", file).read_text().partition(f"\n{name}:")[2].split()[0])

    def _watch(self) -> None:
        shared = share = 0
        due = 0.0
        while not self._ended.wait(SAMPLING_SECONDS):
            now = self._read("status", "RssShmem")
            if now != shared or (now and time.monotonic() > due):
                shared = now
                share = self._read("smaps_rollup", "Pss_Shmem")
                due = time.monotonic() + 1
            self._peak = max(self._peak, self._read("status", "RssAnon") + share)

    def stop(self) -> int:
        """The peak in bytes, above the size at the start."""
        self._ended.set()
        self._thread.join()
        return self._peak - self._start


def run_rank(
    program: str, weights: str, layers: int, workers: int, steps: int, options: dict[str, Any], folder: str
) -> None:
    """One process of a run; the first prints the result."""
    comm = world_comm() if workers > 1 else None
    rank = comm.rank if comm else 0
    if program == "ddp":
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=workers)

    def train(model: nn.Module, steps: int, words: int, options: dict[str, Any]) -> None:
        texts = (make_texts(steps * workers * BATCH, words), make_texts(workers * BATCH, words))
        if program == "nnlo":
            nnlo.fit(model, *texts, loss=token_loss, optimizer="adamw", lr=LR, batch=BATCH, verbose=False, **options)
        else:
            train_by_torch(model, *texts, rank, workers)

    # A tiny model first, so that neither imports nor the buffers of libraries count.
    train(build_model(weights, 0 if weights == "all" else 1, 8), 1, 8, {"epochs": 1, "mode": "allreduce"})
    release_free_memory()
    memory = PeakMemory()
    model = build_model(weights, layers)
    if comm:
        comm.Barrier()
    began = time.perf_counter()
    train(model, steps, WORDS, options)
    seconds = time.perf_counter() - began
    own = (seconds, memory.stop() / sum(parameter.nbytes for parameter in model.parameters()))
    ranks = comm.gather(own) if comm else [own]
    if rank == 0:
        print(json.dumps({"seconds": max(seconds for seconds, _ in ranks), "copies": [peak for _, peak in ranks]}))


def release_free_memory() -> None:
    """Return what malloc has kept, which would otherwise hide as much of what the run takes."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)


def run(
    program: str, weights: str, layers: int, workers: int, steps: int, options: dict[str, Any], folder: str
) -> dict[str, Any]:
    """Start a run with one thread for each process, and return its result."""
    command = [PYTHON, __file__, "--rank", json.dumps([program, weights, layers, workers, steps, options, folder])]
    if workers > 1:
        command = ["mpirun", "-np", str(workers + (program == "nnlo")), *command]
    return figures(command, seconds=900, GLOO_SOCKET_IFNAME="lo")


def count_steps(weights: str, layers: int, seconds: float) -> int:
    """How many steps a worker takes in so many seconds, by the quickest of a few steps of a plain loop."""
    torch.set_num_threads(1)
    model = build_model(weights, layers)
    times = []
    model.register_forward_pre_hook(lambda *_: times.append(time.perf_counter()))
    train_by_torch(model, make_texts(SHORT_STEPS * BATCH), make_texts(BATCH), 0, 1)
    return math.ceil(seconds / min(after - before for before, after in itertools.pairwise(times)))


def format_line(name: str, weights: str, ours: dict[str, Any], theirs: dict[str, Any], other: str) -> str:
    ranks = ", ".join(f"{copies:.1f}" for copies in ours["copies"])
    return (
        f"| {name} | {weights} | {other} | {ours['seconds']:.1f} | {theirs['seconds']:.1f} | "
        f"{ours['seconds'] / theirs['seconds']:.2f} | {ranks} | {max(theirs['copies']):.1f} |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--weights", nargs="+", choices=WEIGHTS, default=WEIGHTS, help="which are trained")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long the steps of a plain loop take")
    parser.add_argument("--short", action="store_true", help=f"take {SHORT_STEPS} steps, which shows the memory")
    parser.add_argument("--checkpoint", action="store_true", help="add runs that save a checkpoint and resume")
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rows=["downpour"], weights=["lora"], short=True, layers=1)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    print("| row | weights | against | nnlo, s | other, s | ratio | nnlo, copies on each rank | other, copies |")
    print("| --- " * 8 + "|")
    results: dict[str, Any] = {}
    for weights in arguments.weights:
        steps = SHORT_STEPS if arguments.short else count_steps(weights, arguments.layers, arguments.seconds)
        for row in arguments.rows:
            workers, options, other = ROWS[row]
            with tempfile.TemporaryDirectory() as folder:
                if f"{other} {weights}" not in results:
                    results[f"{other} {weights}"] = run(other, weights, arguments.layers, workers, steps, {}, folder)
                variants = {row: {"epochs": 1}}
                if arguments.checkpoint:
                    variants[f"{row}, saving"] = {"epochs": 1, "checkpoint": folder + "/saved"}
                    variants[f"{row}, resumed"] = {"epochs": 2, "checkpoint": folder + "/saved", "restore": "auto"}
                for name, further in variants.items():
                    ours = results[f"{name} {weights}"] = run(
                        "nnlo", weights, arguments.layers, workers, steps, options | further, folder
                    )
                    print(format_line(name, weights, ours, results[f"{other} {weights}"], other), flush=True)
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
