"""What reading the terms of a loss costs a small step with split batches, against another checkout.

    python benchmarks/micro/loss_terms.py ../other --ranks 3 --rounds 5

A perceptron trains on batches of 96 samples, in a custom loop and by a step of `fit`. Its loss is a cross entropy, or
that plus a masked mean. The checkouts take turns. The figure is the median time of a step over the epochs.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from helpers.launch import ranks_of
from helpers.paired import interleaved, report
from helpers.quick import parse_with_quick
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

BATCH = 96
STEPS = 100
STEP = "us per step"


def one_term(model: nn.Module, batch: Any) -> Tensor:
    return F.cross_entropy(model(batch[0]), batch[1])


def two_terms(model: nn.Module, batch: Any) -> Tensor:
    output = model(batch[0])
    return F.cross_entropy(output, batch[1]) + output[batch[0][:, 0] > -1].square().mean()


LOSSES = {"one term": one_term, "two terms": two_terms}


class EpochClock(nnlo.Callback):
    changes_training = False

    def __init__(self) -> None:
        super().__init__()
        self.ends: list[float] = []

    def on_epoch_end(self, epoch: int, logs: Any) -> None:
        self.ends.append(time.perf_counter())


def measure(way: str, loss: str, epochs: int) -> None:
    torch.manual_seed(0)
    x = torch.randn(BATCH * STEPS, 64)
    data = x, x[:, :10].argmax(1)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    clock = EpochClock()
    if way == "fit":
        options: dict[str, Any] = {"batch": BATCH, "gather_loss": False if loss == "two terms" else None}
        nnlo.fit(model, data, step=LOSSES[loss], epochs=epochs, callbacks=[clock], verbose=False, **options)
    else:
        with nnlo.init(split_batches=True, verbose=False) as run:
            loader = DataLoader(TensorDataset(*data), BATCH, shuffle=True)
            model, optimizer, loader = run.prepare(model, torch.optim.Adam(model.parameters()), loader)
            for epoch in run.epochs(epochs):
                for batch in loader:
                    optimizer.zero_grad()
                    run.backward(LOSSES[loss](model, batch))
                    optimizer.step()
                clock.on_epoch_end(epoch, None)
    if nnlo.rank() == 0:
        print(json.dumps({STEP: 1e6 * statistics.median(np.diff(clock.ends)) / STEPS}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, nargs="?", help="the checkout to compare with; by default this one")
    parser.add_argument("--ways", nargs="+", choices=("loop", "fit"), default=("loop", "fit"))
    parser.add_argument("--losses", nargs="+", choices=list(LOSSES), default=list(LOSSES))
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--rank", nargs=3, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, ways=["fit"], losses=["two terms"], rounds=1, epochs=2)
    if arguments.rank:
        measure(*arguments.rank[:2], int(arguments.rank[2]))
        return
    own = Path(__file__).parents[2]
    for way in arguments.ways:
        for loss in arguments.losses:
            run = partial(ranks_of, __file__, arguments.ranks, way, loss, arguments.epochs)
            checkouts = {f"{way}, {loss}, baseline": arguments.other or own, f"{way}, {loss}": own}
            contenders = {name: partial(run, PYTHONPATH=str(path.resolve())) for name, path in checkouts.items()}
            report(interleaved(contenders, arguments.rounds), f"{way}, {loss}, baseline", STEP, None)


if __name__ == "__main__":
    main()
