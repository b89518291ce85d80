"""The speed-up of a whole search, against as many processes of Optuna.

python benchmarks/whole_search.py                            # all programs on 8 ranks
python benchmarks/whole_search.py --programs Optuna default  # only these rows

A search has 28 trials of 3 epochs, with 1,024 training rows in batches of 128, and 256 rows of validation in batches
of 32. It searches Adam's rate, and the width of a small MLP from 16 to 32. At width 16, the model sleeps 1.5 ms for
each row of a forward pass, and 4.5 ms in training, so that 8 ranks fit on a few cores. The sleeps grow with the width.

"Optuna" has a process with a plain loop on each rank, and a journal file. "default" is `nnlo.search` without an option
for its ranks, and "blocks" has blocks of 4 ranks with split batches and shared validation. Each program has its default
method, so their trials differ. The speed-up is the sum of the sleeps that one process would take for these trials,
divided by the time of the call. The imports of the libraries are not timed.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from helpers.launch import ranks_of
from helpers.paired import interleaved, medians
from helpers.quick import parse_with_quick
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from nnlo import search
from nnlo.comm import world_comm

FEATURES = 32
WIDTHS = (16, 32)
RATES = (1e-4, 1e-1)
EPOCHS = 3
ROWS = 1024
VAL_ROWS = 256
BATCH = 128
VAL_BATCH = 32
#: How many times as long a row takes in training as in a forward pass.
TRAINING_FACTOR = 3


@dataclass(frozen=True)
class Job:
    """The size of a search. `sleep` is the seconds for a row of a forward pass at the smallest width."""

    trials: int
    sleep: float
    block_size: int

    def seconds_per_row(self, width: int) -> float:
        return self.sleep * width / WIDTHS[0]

    def seconds_of_trial(self, width: int) -> float:
        return EPOCHS * (ROWS * TRAINING_FACTOR + VAL_ROWS) * self.seconds_per_row(width)

    def build(self, width: int) -> nn.Module:
        sleep = Sleep(self.seconds_per_row(width))
        return nn.Sequential(sleep, nn.Linear(FEATURES, width), nn.ReLU(), nn.Linear(width, 2))


class Sleep(nn.Module):
    def __init__(self, seconds_per_row: float) -> None:
        super().__init__()
        self.seconds_per_row = seconds_per_row

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(len(x) * self.seconds_per_row * (TRAINING_FACTOR if self.training else 1))
        return x


def make_data(rows: int) -> TensorDataset:
    x = torch.randn(rows, FEATURES)
    return TensorDataset(x, (x[:, 0] > 0).long())


def train_plainly(model: nn.Module, lr: float, train: TensorDataset, val: TensorDataset) -> float:
    """Validate after each epoch, as nnlo does, and return the last validation loss."""
    optimizer = torch.optim.Adam(model.parameters(), lr)
    for _ in range(EPOCHS):
        model.train()
        for x, y in DataLoader(train, BATCH, shuffle=True):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        model.eval()
        with torch.no_grad():
            total = sum(float(F.cross_entropy(model(x), y, reduction="sum")) for x, y in DataLoader(val, VAL_BATCH))
    return total / len(val)


def search_by_optuna(job: Job, train: TensorDataset, val: TensorDataset, folder: Path) -> list[tuple[int, float]]:
    import optuna
    from optuna.storages.journal import JournalFileBackend, JournalStorage

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    comm = world_comm()
    storage = JournalStorage(JournalFileBackend(str(folder / "journal.log")))
    sampler = optuna.samplers.TPESampler(seed=comm.rank)
    study = optuna.create_study(storage=storage, sampler=sampler, study_name="search", load_if_exists=True)
    # The journal numbers the trials, so all processes together train exactly as many as nnlo does.
    while (trial := study.ask()).number < job.trials:
        model = job.build(trial.suggest_int("width", *WIDTHS))
        study.tell(trial, train_plainly(model, trial.suggest_float("lr", *RATES, log=True), train, val))
    barrier = comm.Ibarrier()
    while not barrier.Test():  # a blocking barrier would spin, and take the cores from the processes that still train
        time.sleep(0.01)
    return [(trial.params["width"], trial.value) for trial in study.trials if trial.value is not None]


def search_by_nnlo(
    job: Job, train: TensorDataset, val: TensorDataset, folder: Path, in_blocks: bool = False
) -> list[tuple[int, float]]:
    options: dict[str, Any] = {"optimizer": "adam", "epochs": EPOCHS, "batch": BATCH, "val_batch": VAL_BATCH}
    if in_blocks:
        options |= {"block_size": job.block_size, "split_batches": True, "share_validation": True}
    space = {"width": WIDTHS, "lr": (*RATES, "log")}
    result = search(job.build, space, train, val, trials=job.trials, verbose=False, **options)
    return [(trial["width"], trial["val_loss"]) for trial in result.trials]


#: Each program returns the width and the validation loss of each trial.
PROGRAMS: dict[str, Callable[[Job, TensorDataset, TensorDataset, Path], list[tuple[int, float]]]] = {
    **({"Optuna": search_by_optuna} if find_spec("optuna") else {}),
    "default": search_by_nnlo,
    "blocks": partial(search_by_nnlo, in_blocks=True),
}


def run_rank(program: str, settings: dict[str, Any], folder: str) -> None:
    """One process of a run; the first prints the result."""
    comm = world_comm()
    job = Job(**settings)
    torch.manual_seed(0)
    train = make_data(ROWS)
    val = make_data(VAL_ROWS)
    if program == "Optuna":
        import_module("optuna")
    torch.optim.Adam(job.build(1).parameters())  # so that the imports of torch's optimizers do not count
    comm.Barrier()
    start = time.perf_counter()
    processor_start = time.process_time()
    trials = PROGRAMS[program](job, train, val, Path(folder))
    times = comm.gather((time.perf_counter() - start, time.process_time() - processor_start))
    if comm.rank != 0:
        return
    assert len(trials) == job.trials, trials
    seconds = max(elapsed for elapsed, _ in times)
    result = {
        "seconds": seconds,
        "speed-up": sum(job.seconds_of_trial(width) for width, _ in trials) / seconds,
        "processor seconds": sum(processor for _, processor in times),
        "best loss": min(loss for _, loss in trials),
    }
    print(json.dumps(result))


def run_program(program: str, ranks: int, job: Job) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        return ranks_of(__file__, ranks, json.dumps([program, asdict(job), folder]))


def print_table(results: dict[str, dict[str, float]], ranks: int) -> None:
    print(f"\n| {ranks} ranks | seconds | speed-up | of Optuna's | processor seconds | best loss |")
    print("| --- " * 6 + "|")
    for program, result in results.items():
        relative = f"{result['speed-up'] / results['Optuna']['speed-up']:.2f}" if "Optuna" in results else ""
        speed = f"{result['seconds']:.1f} | {result['speed-up']:.1f} | {relative}"
        print(f"| {program} | {speed} | {result['processor seconds']:.1f} | {result['best loss']:.3f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="+", choices=list(PROGRAMS), default=list(PROGRAMS))
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--block-size", type=int, default=4, help='of the program "blocks"')
    parser.add_argument("--trials", type=int, default=28)
    parser.add_argument("--sleep", type=float, default=0.0015, help="seconds for a row of a forward pass at width 16")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--out", type=Path, help="a JSON file for the results")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, ranks=4, block_size=2, trials=3, sleep=1e-5)
    if arguments.rank:
        run_rank(*json.loads(arguments.rank))
        return
    job = Job(arguments.trials, arguments.sleep, arguments.block_size)
    runs = {name: partial(run_program, name, arguments.ranks, job) for name in arguments.programs}
    rounds = interleaved(runs, arguments.rounds)
    print_table(medians(rounds), arguments.ranks)
    if arguments.out:
        arguments.out.write_text(json.dumps(rounds, indent=1))


if __name__ == "__main__":
    main()
