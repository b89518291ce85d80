"""Speed, memory and weights of an own loop with FSDP2, against the same script in plain FSDP2.

python benchmarks/sharded.py

Four ranks train the transformer of `large.py`, here with 128 MiB, by AdamW. nnlo ends with a checkpoint and
`run.save`, and a further job resumes from that checkpoint; the plain script saves nothing. Speed is that of the median
step on the slowest rank. Memory is the highest peak of a rank from the sharded model on, which counts too.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from large import BATCH, LR, WORDS, Block, PeakMemory, build_model, make_texts, release_free_memory, token_loss
from launch import PYTHON, figures
from paired import interleaved, ratios
from quick import parse_with_quick
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm import world_comm

PLAIN = "FSDP2"
SPEED = "samples/s"


def build_sharded(layers: int, words: int) -> nn.Module:
    with torch.device("meta"):
        model = build_model("all", layers, words)
    for part in model:
        if isinstance(part, Block):
            fully_shard(part)
    fully_shard(model).to_empty(device="cpu")
    torch.manual_seed(dist.get_rank())
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.02)
    return model


def train(program: str, layers: int, words: int, steps: int, epochs: int, folder: str) -> tuple[nn.Module, float]:
    """Returns the model, and the seconds of the median step."""
    model = build_sharded(layers, words)
    optimizer = torch.optim.AdamW(model.parameters(), LR)
    ranks = dist.get_world_size()
    texts = make_texts((steps + 1) * ranks * BATCH, words)
    times = []

    def train_epoch(loader: Iterable[Any], backward: Callable[[Tensor], None]) -> None:
        for x, y in loader:
            backward(token_loss(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
            times.append(time.perf_counter())

    if program == PLAIN:
        train_epoch(itertools.islice(DataLoader(texts, BATCH), dist.get_rank(), None, ranks), Tensor.backward)
    else:
        with nnlo.init(process_group=True, checkpoint=folder, restore="auto", verbose=False) as run:
            *_, loader = run.prepare(model, optimizer, DataLoader(texts, BATCH))
            for _ in run.epochs(epochs):
                train_epoch(loader, run.backward)
            run.save(model, f"{folder}/model.safetensors")
    return model, statistics.median(end - start for start, end in itertools.pairwise(times))


def run_rank(program: str, layers: int, words: int, steps: int, epochs: int, folder: str) -> None:
    """One process of a job; the first prints the result."""
    comm = world_comm()
    dist.init_process_group("gloo", f"file://{folder}/store{epochs}", rank=comm.rank, world_size=comm.size)
    train(program, 0, 8, 1, epochs, f"{folder}/tiny")  # so that neither imports nor the buffers of libraries count
    release_free_memory()
    memory = PeakMemory()
    try:
        model, seconds = train(program, layers, words, steps, epochs, f"{folder}/large")
    finally:
        peak = memory.stop()
    result = {
        SPEED: comm.size * BATCH / max(comm.allgather(seconds)),
        "copies": max(comm.allgather(peak)) / sum(parameter.nbytes for parameter in model.parameters()),
        "weights": comm.allreduce(sum(parameter.to_local().double().sum().item() for parameter in model.parameters())),
    }
    dist.destroy_process_group()
    if comm.rank == 0:
        print(json.dumps(result))


def run_program(program: str, arguments: argparse.Namespace) -> dict[str, float]:
    def launch(epochs: int) -> dict[str, float]:
        settings = json.dumps([program, arguments.layers, arguments.words, arguments.steps, epochs, folder])
        command = ["mpirun", "-np", str(arguments.ranks), PYTHON, __file__, "--rank", settings]
        return figures(command, GLOO_SOCKET_IFNAME="lo")

    with tempfile.TemporaryDirectory() as folder:
        result = launch(1)
        if program != PLAIN:
            result["resumed"] = launch(2)["copies"]
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--steps", type=int, default=5, help="how many steps of a job are timed")
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--words", type=int, default=WORDS, help="the size of the vocabulary")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, ranks=2, rounds=1, steps=1, layers=0, words=256)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    rounds = interleaved({name: partial(run_program, name, arguments) for name in (PLAIN, "nnlo")}, arguments.rounds)
    print("\nspeed, of FSDP2's:", ", ".join(f"{ratio:.2f}" for ratio in ratios(rounds, "nnlo", PLAIN, SPEED)))
    for name, key in ((PLAIN, "copies"), ("nnlo", "copies"), ("nnlo", "resumed")):
        label = "nnlo, resumed" if key == "resumed" else name
        print(f"peak of {label}: {max(result[key] for result in rounds[name]):.2f} copies")
    print(f"the sums of the weights differ by {abs(rounds['nnlo'][0]['weights'] - rounds[PLAIN][0]['weights']):.1g}")


if __name__ == "__main__":
    main()
