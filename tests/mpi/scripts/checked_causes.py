"""A small conversion for `nnlo check` that gathers. Its arguments name habits, and the cures that it applies."""

import random
import sys
from contextlib import nullcontext
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, default_collate

import nnlo
from nnlo.manager.setup import loss_rule

WORDS = set(sys.argv[1:])
BATCH = 11  # whose parts have 4, 4 and 3 rows
WIDTH = 4
OWN_GENERATOR = np.random.default_rng(0)


def for_whole_batch():
    return nnlo.same_random() if "same_random" in WORDS else nullcontext()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.second = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        hidden = self.first(x).tanh()
        if "noise" in WORDS:
            hidden = hidden + 0.1 * torch.randn_like(hidden) + 0.1 * torch.from_numpy(np.random.randn(*hidden.shape))
        with for_whole_batch():
            if "features" in WORDS:
                hidden = hidden * torch.rand(WIDTH)  # a draw for the batch
            is_skipped = "skip" in WORDS and torch.rand(()) < (0.0 if "never" in WORDS else 0.02)
        output = hidden if is_skipped else self.second(hidden)
        return output, output.mean(0).square().sum() if "scalar" in WORDS else output.square().mean()


def collate(samples):
    x, y = default_collate(samples)
    if "collate_generator" in WORDS:
        x = x * OWN_GENERATOR.random()
    if "collate_scale" in WORDS:
        x = x * random.uniform(0.5, 2)
    return x + 0.1 * torch.randn_like(x) if "collate_noise" in WORDS else x, y


def compute_loss(model, batch):
    x, y = batch
    if "views" in WORDS:
        x, y = torch.cat([x, -x]), torch.cat([y, y])
    if "mixup" in WORDS:
        x, y = nnlo.gather((x, y)) if "same_random" in WORDS else (x, y)
        with for_whole_batch():
            x = x.lerp(x[torch.randperm(len(x))], np.random.beta(2, 2))
        return F.mse_loss(model(x)[0], y)
    if "each" in WORDS:
        x = torch.stack([row * random.random() for row in x])
    x = x.clone().requires_grad_()
    output, scalar = model(x)
    if "width" in WORDS:
        with for_whole_batch():
            width = np.random.randint(1, WIDTH + 1)
        output, y = output[:, :width], y[:, :width]
    (output, scalar), y = nnlo.gather(((output, scalar), y))
    loss = F.mse_loss(output.cumsum(0), y) + scalar
    if "derivative" in WORDS:
        loss = loss + torch.autograd.grad(output.sum(), x, create_graph=True)[0].square().mean()
    return loss * len(x) if "size" in WORDS else loss


def train_in_loop(model, samples, loader, options):
    run = nnlo.init(**options)
    model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    if "split" in WORDS:
        x, y = default_collate(samples)
        drawn = (run.split(torch.randint(len(x), (BATCH,))) for _ in run.steps(5))
        batches = ((x[rows], y[rows]) for rows in drawn)
    else:
        prepared = run.prepare(loader)
        batches = (batch for _ in (run.epochs(1) if "micro" in WORDS else range(1)) for batch in prepared)
    for batch in batches:
        optimizer.zero_grad()
        run.accumulate(partial(compute_loss, model), batch)
        optimizer.step()


def main():
    torch.manual_seed(0)
    samples = [tuple(pair) for pair in torch.randn(5 * BATCH, 2, WIDTH)]
    processes = {"num_workers": 1, "multiprocessing_context": "spawn" if "spawn" in WORDS else "fork"}
    loader = DataLoader(samples, BATCH, collate_fn=collate, **(processes if WORDS & {"fork", "spawn"} else {}))
    options = {"split_batches": True} | dict.fromkeys(WORDS & {"collate_whole"}, True)
    if WORDS & {"micro", "fixed"}:
        options |= {"micro_batch": 2, "fixed_micro_batches": "fixed" in WORDS}
    if "torch_backend" in WORDS:
        options["collective_backend"] = "torch"
    if "limit" in WORDS:  # of a gathered loss, which the outputs of a batch just keep in float32
        loss_rule._MOST_BYTES = 3000 * BATCH * 4
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ZeroPad1d((0, 3000 - WIDTH)))
        nnlo.fit(model, loader, loss=lambda output, y: (output[:, :WIDTH] - y).mean().square(), metrics=[], **options)
    elif "fit" in WORDS:
        nnlo.fit(Net(), loader, step=compute_loss, gather_loss=False, **options)  # which leaves the faults in
    else:
        train_in_loop(Net(), samples, loader, options)


if __name__ == "__main__":
    main()
