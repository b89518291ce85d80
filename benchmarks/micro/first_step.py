"""How much later `fit` reaches its first step than a custom loop, which tries nothing before it trains.

python benchmarks/micro/first_step.py    # needs two free cores and transformers, and downloads a model of 90 MB
python benchmarks/micro/first_step.py --model resnet    # ResNet-20 on batches of 128 images; or --model perceptron

Two ranks fine-tune all-MiniLM-L6-v2 with fused AdamW, on split batches of 32 sentences (`helpers/sentences.py`). Each
program runs in a job of its own, and they take turns. The time counts from the call of `fit` or `nnlo.init` to the
start of the first step, on the slower rank. The unit is the mean step of the loop. A figure is the median of the
rounds.
"""

from __future__ import annotations

import argparse
import json
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from global_batch_options import CLASSES, make_perceptron, make_resnet20
from helpers.launch import ranks_of
from helpers.paired import interleaved, medians
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from helpers.sentences import draw_sentences, load_encoder, pad_sentences
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm import world_comm

BATCH = 32
IMAGE_BATCH = 128
IMAGE_MODELS = {"resnet": make_resnet20, "perceptron": make_perceptron}
LOOP = "custom loop"


def compute_loss(model: nn.Module, batch: Any) -> Tensor:
    return F.cross_entropy(model(batch[0]), batch[1]) if isinstance(batch, list | tuple) else model(**batch).loss


#: The options of `fit` in each of its rows.
FITS: dict[str, dict[str, Any]] = {
    "fit with a step function": {"step": compute_loss},
    "fit with the model's own loss, or the default one": {},
    "fit with a step function and gather_loss=False": {"step": compute_loss, "gather_loss": False},
}


def train_by_loop(model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader[Any], **options: Any) -> None:
    with nnlo.init(**options) as run:
        model, optimizer, loader = run.prepare(model, optimizer, loader)
        for _ in run.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                run.backward(compute_loss(model, batch))
                optimizer.step()


def load_workload(name: str, batches: int, is_tiny: bool) -> tuple[nn.Module, DataLoader[Any]]:
    if name not in IMAGE_MODELS:
        return load_encoder(is_tiny), DataLoader(draw_sentences(batches * BATCH), BATCH, collate_fn=pad_sentences)
    samples = batches * IMAGE_BATCH
    images = TensorDataset(torch.randn(samples, 3, 32, 32), torch.randint(CLASSES, (samples,)))
    return IMAGE_MODELS[name](), DataLoader(images, IMAGE_BATCH)


def run_rank(program: str, name: str, steps: int, is_tiny: bool) -> None:
    """One process of a job; the first prints the seconds before the first step, and those of a step."""
    comm = world_comm()
    torch.manual_seed(0)
    model, loader = load_workload(name, steps + 1, is_tiny)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-5, fused=True)
    options: dict[str, Any] = {"split_batches": True, "sync_batchnorm": name == "resnet" or None, "verbose": False}
    starts: list[float] = []
    model.register_forward_pre_hook(lambda *_: starts.append(time.perf_counter()))
    comm.Barrier()
    called = time.perf_counter()
    if program == LOOP:
        train_by_loop(model, optimizer, loader, **options)
    else:
        nnlo.fit(model, loader, optimizer=optimizer, epochs=1, **options, **FITS[program])
    first = starts[-len(loader)]  # earlier passes are trials
    own = {"before": first - called, "step": (starts[-1] - first) / steps}
    ranks = comm.allgather(own)
    if comm.rank == 0:
        print(json.dumps({key: max(rank[key] for rank in ranks) for key in own}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=["encoder", *IMAGE_MODELS], default="encoder")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=6, help="how many steps of a program are timed")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rounds=1, steps=1)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    programs = {
        name: partial(ranks_of, __file__, 2, json.dumps([name, arguments.model, arguments.steps, arguments.quick]))
        for name in (LOOP, *FITS)
    }
    results = interleaved(programs, arguments.rounds)
    middle = medians(results)
    loop = middle[LOOP]
    lines = [
        [name, f"{own['before']:.2f}", f"{(own['before'] - loop['before']) / loop['step']:.1f}"]
        for name, own in middle.items()
    ]
    print(table(["program", "seconds before the first step", "steps after the loop"], lines))
    print(f"a step of the loop takes {loop['step']:.3f} s")
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
