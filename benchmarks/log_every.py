"""Samples a second with --log-every 50 and --jsonl, relative to the same training without them.

    python benchmarks/log_every.py                         # one process
    mpirun -np 3 python benchmarks/log_every.py
    python benchmarks/log_every.py --track mlflow --steps 100000 --rounds 4 --ways downpour

Both variants take turns in the same processes, on the workload with the shortest steps. The time is that of the last
rank's steps after a warm-up; `cpu` is the CPU time of its process for these. A tracker is configured by its variables.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset
from workloads import WORKLOADS

import nnlo
from nnlo.reporting.loggers import JSONLinesLogger
from nnlo.runtime.launcher import launched_rank, launched_size

WORKLOAD = WORKLOADS["tiny"]
#: The batches of an epoch, for each rank.
EPOCH = 500
WAYS = ("downpour", "allreduce", "dsgd", "loop")


def measure(way: str, steps: int, options: dict[str, Any]) -> tuple[float, float]:
    """The seconds and the CPU seconds of a step on this rank; zeros on one that does not train."""
    times = []

    def compute_loss(output: Tensor, labels: Tensor) -> Tensor:
        times.append((time.perf_counter(), time.process_time()))
        return F.cross_entropy(output, labels)

    samples = EPOCH * launched_size() * WORKLOAD.batch
    data = TensorDataset(torch.rand(samples, *WORKLOAD.shape), torch.randint(10, (samples,)))
    model = WORKLOAD.build()
    epochs = max(1, steps // EPOCH)
    if way == "loop":
        with nnlo.init(verbose=False, **options) as run:
            optimizer = WORKLOAD.build_optimizer(model.parameters())
            model, optimizer, loader = run.prepare(model, optimizer, DataLoader(data, WORKLOAD.batch))
            for _ in run.epochs(epochs):
                for x, y in loader:
                    optimizer.zero_grad()
                    loss = compute_loss(model(x), y)
                    run.backward(loss)
                    optimizer.step()
                    run.log(again=loss)
        nnlo.init(verbose=False).finish()  # lets go of the model
    else:
        options = {"mode": way, "batch": WORKLOAD.batch, "epochs": epochs, "verbose": False, **options}
        nnlo.fit(model, data.tensors, loss=compute_loss, **options)
    timed = times[len(times) // 10 :]
    if len(timed) < 50:
        return 0.0, 0.0
    return (timed[-1][0] - timed[0][0]) / (len(timed) - 1), (timed[-1][1] - timed[0][1]) / (len(timed) - 1)


def describe(ratios: list[float]) -> str:
    """The median, and its standard error."""
    return f"{statistics.median(ratios):.3f} ±{1.25 * statistics.stdev(ratios) / len(ratios) ** 0.5:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--steps", type=int, default=EPOCH, help="of each rank in each training")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--track", default="")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    reports = launched_rank() == launched_size() - 1
    if reports:
        print("| | us a step | speed with --log-every 50 | by CPU time |\n| --- | --- | --- | --- |")
    with tempfile.TemporaryDirectory() as folder:
        logger = JSONLinesLogger(f"{folder}/metrics.jsonl")
        logged = {"log_every": 50, "callbacks": [logger], "overwrite": True, "track": arguments.track}
        for way in arguments.ways:
            rounds = []
            for number in range(arguments.rounds):
                order = (True, False) if number % 2 else (False, True)
                rounds.append({logs: measure(way, arguments.steps, logged if logs else {}) for logs in order})
            if reports:
                step = 1e6 * statistics.median(one[False][0] for one in rounds)
                wall, cpu = (describe([one[False][kind] / one[True][kind] for one in rounds]) for kind in (0, 1))
                print(f"| {way} | {step:.0f} | {wall} | {cpu} |", flush=True)


if __name__ == "__main__":
    main()
