"""The CPU time of a worker's batch without each of its fast paths, relative to that with it.

    python benchmarks/micro/fast_paths.py --rounds 40

Both variants take turns on the same tensors, in one process with one thread.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from unittest import mock

import torch
from helpers.quick import parse_with_quick
from helpers.workloads import WORKLOADS, Workload
from torch import Tensor

from nnlo.algos.vote import BinnedVote, BinnedVoteOptions
from nnlo.model import BatchGradient, Metric, get_loss, get_metrics
from nnlo.model.backward.flat_grad import DIRECT_LINEAR_GRAD
from nnlo.model.batch_step import StepResult
from nnlo.model.step import gradient_step
from nnlo.optim import OptimizerSpec
from nnlo.runtime.memory import keep_freed_memory
from nnlo.tensors.flat import FlatModel, Layout

#: The least CPU time of a turn, in seconds.
TURN = 0.01


def measure_seconds(work: Callable[[], object]) -> float:
    """The CPU time of one call."""
    start = time.process_time()
    calls = 0
    while (seconds := time.process_time() - start) < TURN:
        work()
        calls += 1
    return seconds / calls


def add_sums_with_torch(
    sums: Tensor, value: Tensor, result: StepResult, metrics: Sequence[Metric], weight: float
) -> None:
    """The same bits as `add_sums` on a CPU, by torch's calls; `alpha` would round float64 differently."""
    sums[0].add_(value.detach().double() * weight)
    for index, metric in enumerate(metrics, 1):
        sums[index].add_(metric(result.output.detach(), result.labels))


class Batch:
    """A workload's model with one batch of random samples."""

    def __init__(self, workload: Workload) -> None:
        self.module = workload.build()
        self.layout = Layout.of(self.module)
        self.weights, self.gradient, self.floats, upper, lower = (torch.zeros(self.layout.numel) for _ in range(5))
        self.bounds = {"upper": upper, "lower": lower}
        self.votes = torch.zeros(self.layout.numel, dtype=torch.int8)
        self.x = torch.rand(workload.batch, *workload.shape)
        self.y = torch.randint(10, (workload.batch,))
        FlatModel(self.module, self.layout, self.weights, torch.zeros(0))
        self.algorithm = BinnedVote(BinnedVoteOptions())
        self.optimizer = OptimizerSpec.of("sgd", {"lr": 1e-9}).build(self.weights)  # the weights are to stay alike

    def time_gradient(self, direct: bool) -> float:
        """The time of a gradient with loss and accuracy; `direct`: large linear layers compute theirs in place."""
        loss = get_loss("categorical_crossentropy")
        sums = torch.zeros(2, dtype=torch.float64)
        with nullcontext() if direct else mock.patch.dict(os.environ, {DIRECT_LINEAR_GRAD: "0"}):
            compute = BatchGradient(self.module, self.layout, self.gradient, loss, get_metrics(["acc"], loss))
        with closing(compute):
            return measure_seconds(lambda: compute(self.x, self.y, sums))

    def time_sums(self, in_python: bool) -> float:
        """The time of a gradient; `in_python`: loss and accuracy are added up without torch."""
        with nullcontext() if in_python else mock.patch.object(gradient_step, "add_sums", add_sums_with_torch):
            return self.time_gradient(True)

    def time_vote(self, integers: bool) -> float:
        """The time of a vote on the gradient and its step of SGD; `integers`: the step reads the vote as it is."""

        def vote_and_step() -> None:
            self.algorithm.vote(self.gradient, self.votes, self.bounds)
            if not (integers and self.optimizer.descend(self.weights, self.votes)):
                self.optimizer.step(self.weights, self.floats.copy_(self.votes))

        return measure_seconds(vote_and_step)

    def compare(self, fast_first: bool) -> tuple[float, ...]:
        """The milliseconds of a gradient, and the ratios of the table."""
        order = (fast_first, not fast_first)
        gradient = {fast: self.time_gradient(fast) for fast in order}
        batch = {fast: gradient[True] + self.time_vote(fast) for fast in order}
        sums = {fast: self.time_sums(fast) for fast in order}
        return 1e3 * gradient[True], *(times[False] / times[True] for times in (gradient, sums, batch))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    arguments = parse_with_quick(parser, rounds=1, workloads=["tiny"])
    torch.set_num_threads(1)
    keep_freed_memory()
    print(f"| | ms a gradient | with {DIRECT_LINEAR_GRAD}=0 | with sums by torch | `vote` with a step in floats |")
    print("| --- " * 5 + "|")
    for name in arguments.workloads:
        batch = Batch(WORKLOADS[name])
        batch.compare(True)  # warm-up
        rounds = [batch.compare(turn % 2 == 0) for turn in range(arguments.rounds)]
        medians = [statistics.median(column) for column in zip(*rounds, strict=True)]
        print(f"| {name} | {' | '.join(f'{value:.3f}' for value in medians)} |", flush=True)


if __name__ == "__main__":
    main()
