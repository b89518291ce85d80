"""Proves the sums among GPUs: a training takes each path, and its result is compared with the host's.

Its model is larger than a bucket, so that the all-reduce overlaps with the backward pass, as for large models.
"""

from __future__ import annotations

import sys
import time
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from nnlo.api import fit
from nnlo.doctor.verdict import FAIL, OK, WARN, Verdict
from nnlo.errors import OptionsError, describe_error
from nnlo.roles.peers.reducer_choice import DEVICE_BUCKET_BYTES

LAYERS = 5
#: The weights of each layer; those of all but one fill a bucket.
WEIGHTS = DEVICE_BUCKET_BYTES // (LAYERS - 1) // torch.float32.itemsize
RATE = 0.5
#: The result is rank 0's. A wrong sum on another worker shows in that worker's next gradient.
STEPS = 5
TIMED_STEPS = 2
TOLERANCE = 1e-4


class SumPath(NamedTuple):
    """A way of the gradients: the name of its check, its --collective-backend, and how to avoid it."""

    name: str
    backend: str
    fix: str

    def fail(self, finding: str) -> Verdict:
        return Verdict(self.name, FAIL, finding, self.fix)


THROUGH_HOST = SumPath("GPU sums by MPI", "mpi", "give --collective-backend torch, or else --device cpu")
AMONG_GPUS = SumPath("GPU sums by torch", "torch", "give --collective-backend mpi")


def check_path(path: SumPath, comm: Any, workers: int, split_batches: bool) -> Verdict:
    """Train on all ranks of `comm`, each worker with a sample of its own. This may hang, or end the job."""
    samples = torch.linspace(1, 2, workers, device="cpu").repeat(STEPS)[:, None]
    pattern = torch.linspace(1, 2, WEIGHTS, device="cpu")
    model = nn.ParameterList(torch.zeros(WEIGHTS, device="cpu") for _ in range(LAYERS))
    starts: list[float] = []

    def step(model: nn.ParameterList, batch: tuple[Tensor, Tensor]) -> Tensor:
        starts.append(time.perf_counter())
        targets = batch[0] * torch.linspace(1, 2, WEIGHTS, device=batch[0].device)
        losses = [(layer - number * targets).square().sum(1).mean() for number, layer in enumerate(model, 1)]
        return torch.stack(losses).sum() / 2

    options: dict[str, Any] = {"mode": "allreduce", "split_batches": split_batches, "collective_backend": path.backend}
    options |= {"optimizer": "sgd", "lr": RATE, "scale": "off", "batch": workers if split_batches else 1}
    if comm.rank == 0:  # a launcher that ends the job for the error of one rank lets nobody print the verdicts
        print(f"trying the {path.name}; if the job ends here, they fail: {path.fix}", file=sys.stderr, flush=True)
    try:
        fit(model, (samples, samples), step=step, epochs=1, shuffle=False, comm=comm, verbose=False, **options)
    except OptionsError as error:  # a training would not take this path either
        return Verdict(path.name, WARN, f"not tried, since {error}")
    except Exception as error:
        return path.fail(describe_error(error))
    expected = (1 - (1 - RATE) ** STEPS) * samples.mean() * pattern
    ratios = torch.stack([layer.detach() / (number * expected) for number, layer in enumerate(model, 1)])
    deviation = (ratios - 1).abs().max().item()
    finding = f"{STEPS} steps of {workers} worker{'s' * (workers > 1)} agree with the host"
    if workers > 1:
        times = comm.allgather(starts)[-1]  # the last rank is a worker
        seconds = (times[-1] - times[-1 - TIMED_STEPS]) / TIMED_STEPS  # the first steps connect the ranks
        nbytes = LAYERS * WEIGHTS * torch.float32.itemsize
        finding += f"; {nbytes / 1e6:.0f} MB are all-reduced in buckets at {nbytes / seconds / 1e9:.2g} GB/s or more"
    if deviation <= TOLERANCE:
        return Verdict(path.name, OK, finding)
    return path.fail(f"the result differs from the host's by up to {deviation:.2%}")
