"""Proves the sums among GPUs: a small training takes each path, and its result is compared with the host's."""

from __future__ import annotations

import sys
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from nnlo.api import fit
from nnlo.doctor.verdict import FAIL, OK, WARN, Verdict
from nnlo.errors import OptionsError, describe_error

WEIGHTS = 1 << 20
RATE = 0.5
#: The result is rank 0's. A wrong sum on another worker shows in that worker's next gradient.
STEPS = 3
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
    samples = torch.linspace(1, 2, workers, device="cpu")[:, None]
    pattern = torch.linspace(1, 2, WEIGHTS, device="cpu")
    model = nn.Linear(WEIGHTS, 1, bias=False)
    nn.init.zeros_(model.weight)

    def step(model: nn.Linear, batch: tuple[Tensor, Tensor]) -> Tensor:
        targets = batch[0] * pattern.to(batch[0].device)
        return (model.weight - targets).square().sum(1).mean() / 2

    options: dict[str, Any] = {"mode": "allreduce", "split_batches": split_batches, "collective_backend": path.backend}
    options |= {"optimizer": "sgd", "lr": RATE, "scale": "off", "batch": workers if split_batches else 1}
    if comm.rank == 0:  # a launcher that ends the job for the error of one rank lets nobody print the verdicts
        print(f"trying the {path.name}; if the job ends here, they fail: {path.fix}", file=sys.stderr, flush=True)
    try:
        fit(model, (samples, samples), step=step, epochs=STEPS, comm=comm, verbose=False, **options)
    except OptionsError as error:  # a training would not take this path either
        return Verdict(path.name, WARN, f"not tried, since {error}")
    except Exception as error:
        return path.fail(describe_error(error))
    expected = (1 - (1 - RATE) ** STEPS) * samples.mean() * pattern
    deviation = (model.weight.detach() / expected - 1).abs().max().item()
    if deviation <= TOLERANCE:
        return Verdict(path.name, OK, f"{STEPS} steps of {workers} worker{'s' * (workers > 1)} agree with the host")
    return path.fail(f"the result differs from the host's by up to {deviation:.2%}")
