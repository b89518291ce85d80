"""The loops behind checkpoints in v0_2_0/: v0_2_0_loop.py KIND OPTIONS_AS_JSON STEP_THAT_IS_PREEMPTED.

KIND is "steps" for `run.steps`, or "shuffle" or "weighted" for `run.epochs` with a loader that has a generator.
"""

import json
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import nnlo

BATCH = 3
EPOCH_STEPS = 8


def build_loader(samples):
    features = torch.randn(samples, 6)
    dataset = TensorDataset(features, features.sum(1, keepdim=True))
    generator = torch.Generator().manual_seed(11)
    if kind == "weighted":
        sampler = WeightedRandomSampler(torch.linspace(1, 3, samples), samples, generator=generator)
        return DataLoader(dataset, BATCH, sampler=sampler)
    return DataLoader(dataset, BATCH, shuffle=True, generator=generator if kind == "shuffle" else None)


def cycle(loader):
    while True:
        yield from loader


def train(features, labels):
    if run.is_main and scheduler.last_epoch + 1 == int(interrupt_at):
        signal.raise_signal(signal.SIGUSR1)
    optimizer.zero_grad()
    noise = torch.rand(features.shape)  # so that the result depends on the stored random state
    run.backward(nn.functional.mse_loss(model(features + noise), labels))
    optimizer.step()
    scheduler.step()


kind, options, interrupt_at = sys.argv[1:]
run = nnlo.init(checkpoint="stored", restore="auto", keep=1, device="cpu", verbose=False, **json.loads(options))
torch.manual_seed(5)
loader = build_loader(BATCH * EPOCH_STEPS * run.num_workers)
model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
model, optimizer, loader, scheduler = run.prepare(model, optimizer, loader, scheduler)
if kind == "steps":
    batches = cycle(loader)
    for _ in run.steps(3 * EPOCH_STEPS):
        train(*next(batches))
else:
    for _ in run.epochs(3):
        for batch in loader:
            train(*batch)
history = run.finish()
if run.is_main:
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    Path("result.json").write_text(json.dumps({"history": history, "weights": weights}))
