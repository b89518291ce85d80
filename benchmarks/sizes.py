"""Samples of unequal size: `fit` and a custom loop with `sample_sizes`, against DDP and against one process.

python benchmarks/sizes.py                     # all rows, and the time of a cut
python benchmarks/sizes.py --rows sentences    # needs two free cores and transformers, and downloads a model of 90 MB

In the row `sentences`, all-MiniLM-L6-v2 is fine-tuned with fused AdamW on batches of 32 (`helpers/sentences.py`). In
the row `skewed`, two masked transformer layers of width 128 get lengths that are log-normal (sigma 1) between 4 and
256. The row `equal` has that model and 64 tokens in every sample, so nnlo gets no sizes. In the row `events`, 8 ranks
have 8 samples each, and sleep by the summed size of their samples (sigma 0.8).

DDP has a shuffling `DistributedSampler`, and the same ranks and global batch. nnlo gets the same sampler, so these
programs train on the same global batches. One process is a plain torch loop with a thread for each rank.
On the sentences, DDP and `fit` also take the order of transformers' length-grouped sampler, which makes other batches.
The programs take turns within one job. A figure is the mean step on the slowest rank, since steps differ in length,
without the first steps, and then the median of the rounds.

The lengths of the sentences are log-normal, with median 19 and sigma 0.63. The transformer layers train with SGD. All
ranks are on one host.

The length-grouped sampler sorts 800 sentences at a time, which leaves hardly any padding, whereas nnlo sorts only
within the 32 of a batch. In a set of fewer than 3,200 sentences, the sampler sorts fewer at a time.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from helpers.launch import ranks_of
from helpers.paired import medians, repeated
from helpers.programs import UNTIMED_STEPS
from helpers.quick import parse_with_quick
from helpers.scaling_report import table
from helpers.sentences import SIGMA, draw_sentences, load_encoder, pad_sentences
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, DistributedSampler

import nnlo
from nnlo.comm import world_comm
from nnlo.data.cut import SampleSizes, cut_global_batch
from nnlo.runtime.memory import keep_freed_memory

WIDTH = 128
WORDS = 1000
CLASSES = 4
SECONDS_PER_TOKEN = 0.0005
#: So many batches of a rank are sorted together by the length-grouped sampler, in a set of at least 200 batches.
GROUPED_BATCHES = 50
GROUPED = "DDP, grouped by length"
GROUPED_FIT = "fit, grouped by length"
Samples = list[tuple[Tensor, int]]


class Row(NamedTuple):
    """With `sigma` 0, all samples have the same size. With `sleeps`, the model sleeps instead of computing."""

    title: str
    ranks: int
    batch: int
    sigma: float
    sleeps: bool = False
    is_pretrained: bool = False
    steps: int = 40


ROWS = {
    "sentences": Row("MiniLM on 2 ranks, sentences", 2, 32, SIGMA, is_pretrained=True, steps=GROUPED_BATCHES // 2),
    "equal": Row("a transformer on 2 ranks, equal lengths", 2, 32, 0),
    "skewed": Row("a transformer on 2 ranks, skewed lengths", 2, 32, 1),
    "events": Row("8 ranks that sleep by the summed size", 8, 64, 0.8, sleeps=True),
}


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH)
        layer = partial(nn.TransformerEncoderLayer, WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.ModuleList([layer(), layer()])
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.embedding(tokens)
        for layer in self.layers:
            hidden = layer(hidden, src_key_padding_mask=tokens == 0)
        return self.head(hidden[:, 0])


class Sleeper(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, CLASSES)

    def forward(self, tokens: Tensor) -> Tensor:
        time.sleep(SECONDS_PER_TOKEN * int(tokens.count_nonzero()))
        return self.embedding(tokens[:, 0])


def draw_lengths(row: Row, count: int) -> list[int]:
    if not row.sigma:
        return [64] * count
    lengths = np.random.default_rng(0).lognormal(3.6, row.sigma, count)
    return lengths.clip(4, None if row.sleeps else 256).astype(int).tolist()


def pad(samples: Samples) -> tuple[Tensor, Tensor]:
    texts, labels = zip(*samples, strict=True)
    return pad_sequence(texts, batch_first=True), torch.tensor(labels)


class Training:
    """One epoch of a row, by any of the programs. `starts` has the time at which each call of the model began."""

    def __init__(self, row: Row, steps: int, is_tiny: bool) -> None:
        torch.manual_seed(0)
        count = (UNTIMED_STEPS + steps + 1) * row.batch
        self.row = row
        if row.is_pretrained:
            self.samples = draw_sentences(count)
            self.model = load_encoder(is_tiny)
            self.optimizer = torch.optim.AdamW(self.model.parameters(), 2e-5, fused=True)
        else:
            lengths = draw_lengths(row, count)
            self.samples = [(torch.randint(1, WORDS, (length,)), length % CLASSES) for length in lengths]
            self.model = Sleeper() if row.sleeps else Transformer()
            self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.sizes = [len(tokens) for tokens, _ in self.samples] if row.sigma else None
        self.starts: list[float] = []
        self.model.register_forward_pre_hook(lambda *_: self.starts.append(time.perf_counter()))

    def load(self, rank: int = 0, ranks: int = 1, order: list[int] | None = None) -> DataLoader[Any]:
        sampler = DistributedSampler(self.samples, ranks, rank) if order is None else order[rank::ranks]
        collate = pad_sentences if self.row.is_pretrained else pad
        return DataLoader(self.samples, self.row.batch // ranks, sampler=sampler, collate_fn=collate)

    def group_by_length(self) -> list[int]:
        """The order of the other programs, with the samples of the timed steps grouped as in a large set."""
        from transformers.trainer_pt_utils import get_length_grouped_indices

        order = list(DistributedSampler(self.samples, 1, 0))
        span = slice(UNTIMED_STEPS * self.row.batch, -self.row.batch)
        timed = order[span]
        lengths = [len(self.samples[index][0]) for index in timed]
        places = get_length_grouped_indices(lengths, self.row.batch // self.row.ranks, GROUPED_BATCHES)
        order[span] = [timed[place] for place in places]
        return order

    def compute_loss(self, model: nn.Module, batch: Any) -> Tensor:
        return model(**batch).loss if self.row.is_pretrained else F.cross_entropy(model(batch[0]), batch[1])

    def train_plainly(self, model: nn.Module, loader: DataLoader[Any]) -> None:
        for batch in loader:
            self.optimizer.zero_grad()
            self.compute_loss(model, batch).backward()
            self.optimizer.step()

    def train_alone(self) -> None:
        threads = torch.get_num_threads()
        torch.set_num_threads(threads * self.row.ranks)
        self.train_plainly(self.model, self.load())
        torch.set_num_threads(threads)

    def train_by_ddp(self, is_grouped: bool = False) -> None:
        loader = self.load(dist.get_rank(), dist.get_world_size(), self.group_by_length() if is_grouped else None)
        self.train_plainly(nn.parallel.DistributedDataParallel(self.model), loader)

    def train_by_fit(self, is_grouped: bool = False) -> None:
        loader = self.load(order=self.group_by_length() if is_grouped else None)
        options = {"epochs": 1, "split_batches": True, "verbose": False}
        nnlo.fit(self.model, loader, optimizer=self.optimizer, sample_sizes=self.sizes, **options)

    def train_by_loop(self) -> None:
        with nnlo.init(split_batches=True, verbose=False) as run:
            model, optimizer, loader = run.prepare(self.model, self.optimizer, self.load(), sample_sizes=self.sizes)
            for _ in run.epochs(1):
                for batch in loader:
                    optimizer.zero_grad()
                    run.backward(self.compute_loss(model, batch))
                    optimizer.step()


def run_rank(fields: list[Any], steps: int, is_tiny: bool, folder: str) -> None:
    """One process of a job; the first prints the seconds of each program's step."""
    comm = world_comm()
    keep_freed_memory()  # which nnlo would do only for the programs after its first
    row = Row(*fields)

    def measure(train: Any, takes_part: bool = True) -> dict[str, float]:
        seconds = 0.0
        if takes_part:
            training = Training(row, steps, is_tiny)
            train(training)
            seconds = (training.starts[-1] - training.starts[-1 - steps]) / steps
        waiting = comm.Ibarrier()
        while not waiting.Test():  # a rank that waited in MPI would take time from a core that computes
            time.sleep(0.01)
        return {"seconds": max(comm.allgather(seconds))}

    results = {}
    if not row.sleeps:
        results["one process"] = measure(Training.train_alone, takes_part=comm.rank == 0)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
    results["DDP"] = measure(Training.train_by_ddp)
    if row.is_pretrained:
        results[GROUPED] = measure(partial(Training.train_by_ddp, is_grouped=True))
    dist.destroy_process_group()
    results["fit"] = measure(Training.train_by_fit)
    if row.is_pretrained:
        results[GROUPED_FIT] = measure(partial(Training.train_by_fit, is_grouped=True))
    results["custom loop"] = measure(Training.train_by_loop)
    if comm.rank == 0:
        print(json.dumps(results))


def run_job(row: Row, steps: int, is_tiny: bool) -> list[tuple[str, dict[str, float]]]:
    with tempfile.TemporaryDirectory() as folder:
        return list(ranks_of(__file__, row.ranks, json.dumps([row, steps, is_tiny, folder])).items())


def time_cut(samples: int = 4096, workers: int = 512, batches: int = 100) -> float:
    """The median seconds that a worker takes to sort and cut a batch with the lengths of the row `skewed`."""
    sizes = SampleSizes.of(draw_lengths(ROWS["skewed"], batches * samples))
    seconds = []
    for keys in np.arange(batches * samples).reshape(batches, samples):
        start = time.perf_counter()
        sizes.argsort(keys)
        cut_global_batch(samples, (1,) * workers, samples, None, sizes.of_batch(keys))
        seconds.append(time.perf_counter() - start)
    return statistics.median(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="*", choices=ROWS, default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, help="how many steps of a program are timed (default 40; sentences 25)")
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rows=["sentences", "skewed"], rounds=1, steps=1)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    results = {}
    lines = []
    programs = ("one process", "fit", "custom loop", GROUPED, GROUPED_FIT)
    for row in map(ROWS.__getitem__, arguments.rows):
        job = partial(run_job, row, arguments.steps or row.steps, arguments.quick)
        results[row.title] = repeated(job, arguments.rounds)
        seconds = {name: middle["seconds"] for name, middle in medians(results[row.title]).items()}
        speeds = [f"{seconds['DDP'] / seconds[name]:.2f}" if name in seconds else "" for name in programs]
        lines.append([row.title, f"{seconds['DDP']:.3f}", *speeds])
    print(table(["speed relative to DDP", "DDP, seconds a step", *programs], lines))
    print(f"a cut of 4,096 samples for 512 workers takes {1000 * time_cut():.1f} ms")
    if arguments.out:
        arguments.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
