"""Trains on three ranks, and then takes the steps that follow a training in users' scripts. Each prints its outcome.

Arguments: "fit", "manager" or "loop"; "master" or "split"; and optionally "lose", for a worker that dies.
"""

import os
import random
import signal
import sys
import time
from collections.abc import Callable

import torch
from mpi4py import MPI
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import OptionsError

KIND, LAYOUT, *EVENT = sys.argv[1:]
RANK = MPI.COMM_WORLD.rank
X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()


class Net(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 2)
        self.batches = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.batches += self.training
        if EVENT and self.training:
            time.sleep(0.01)  # so that each worker gets batches
            if RANK == 2 and self.batches == 6:
                os.kill(os.getpid(), signal.SIGKILL)
        return super().forward(x)


class Builder(nnlo.ModelBuilder):
    def build_model(self) -> nn.Module:
        return Net()


def train(comm: MPI.Comm = MPI.COMM_WORLD) -> nn.Module | None:
    options = {"split_batches": True} if LAYOUT == "split" else {}
    model = Net()
    if KIND == "fit":
        nnlo.fit(model, (X, Y), batch=6, epochs=3, verbose=False, comm=comm, **options)
        return model
    if KIND == "manager":
        manager = nnlo.MPIManager(comm, (X, Y), nnlo.Algo("sgd"), Builder(), 1, None, None, output=None, **options)
        manager.train()
        return manager.model
    with nnlo.init(verbose=False, comm=comm, **(options or {"mode": "downpour"})) as run:
        loader = DataLoader(TensorDataset(X, Y), 6)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
        for _ in run.epochs(3):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(cross_entropy(model(x), y))
                optimizer.step()
    return model


def report(step: str, call: Callable[[], object]) -> None:
    try:
        call()
        outcome = "works"
    except OptionsError as error:
        assert "comm=MPI.COMM_SELF" in str(error)
        outcome = "refused"
    sys.stdout.write(f"{RANK}, {step}: {outcome}\n")
    sys.stdout.flush()


def predict(model: nn.Module | None) -> None:
    torch.testing.assert_close(nnlo.predict(model, X, batch=10), expected)


def evaluate(model: nn.Module | None) -> None:
    loss = nnlo.evaluate(model, (X, Y), batch=10)["loss"]
    torch.testing.assert_close(torch.tensor(loss), cross_entropy(expected, Y))


def draw() -> None:
    assert random.random() == random.Random(1).random()


def predict_late() -> None:
    """The other ranks pass an untrained model, long after rank 0 has begun to wait."""
    time.sleep(0.3 * RANK)
    predict(trained if RANK == 0 else Net())


random.seed(1)
trained = train()
is_complete = not EVENT and (KIND, LAYOUT) != ("loop", "master")
first = 1 if (KIND, LAYOUT) == ("loop", "master") else 0  # a loop's server has left the script
expected = None if trained is None else trained.eval()(X).detach()
if is_complete:
    expected = MPI.COMM_WORLD.bcast(expected)
report("draw", draw)
report("predict", lambda: predict(trained))
report("evaluate", lambda: evaluate(trained))
if is_complete:
    report("predict late", predict_late)
if first == RANK:
    report("training on COMM_SELF", lambda: train(MPI.COMM_SELF))
    report("predict alone", lambda: predict(trained))  # while the others are in their second training
report("second training", train)
if first == RANK:
    report("evaluate alone", lambda: evaluate(trained))  # while the others exit
    report("training alone", train)
elif KIND == "fit" and not EVENT:
    MPI.Finalize()  # as some scripts do
