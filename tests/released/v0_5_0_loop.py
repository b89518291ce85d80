"""The loops behind checkpoints in v0_5_0/: v0_5_0_loop.py KIND STEP_THAT_IS_PREEMPTED.

All have fixed micro-batches, BatchNorm, dropout and a short last batch. The kinds are:

- "mean": a mean over samples.
- "gathered": a loss of `nnlo.gather`.
- "numpy": NumPy draws the data and their order, with the seeds that nnlo gives it.
"""

import json
import signal
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, Sampler, TensorDataset

import nnlo

BATCH = 16
SAMPLES = 71
EPOCHS = 3


class NumpySampler(Sampler):
    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(np.random.permutation(SAMPLES).tolist())


def compute_loss(batch):
    features, labels = batch
    output = model(features)
    if kind != "gathered":
        return nn.functional.mse_loss(output, labels)
    output, labels = nnlo.gather((output, labels))
    return (output - labels).norm() / labels.norm()


kind, interrupt_at = sys.argv[1:]
options = {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True, "seed": 3}
run = nnlo.init(device="cpu", verbose=False, micro_batch=4, fixed_micro_batches=True, **options)
torch.manual_seed(5)
all_features = torch.from_numpy(np.random.randn(SAMPLES, 6)).float() if kind == "numpy" else torch.randn(SAMPLES, 6)
dataset = TensorDataset(all_features, all_features.sum(1, keepdim=True))
order = {"sampler": NumpySampler()} if kind == "numpy" else {"shuffle": True}
model = nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
scheduler = ExponentialLR(optimizer, 0.95)
model, optimizer, scheduler, loader = run.prepare(model, optimizer, scheduler, DataLoader(dataset, BATCH, **order))
for _ in run.epochs(EPOCHS):
    for batch in loader:
        if run.is_main and scheduler.last_epoch + 1 == int(interrupt_at):
            signal.raise_signal(signal.SIGUSR1)
        optimizer.zero_grad()
        run.accumulate(compute_loss, batch)
        optimizer.step()
        scheduler.step()
history = run.finish()
if run.is_main:
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    Path("result.json").write_text(json.dumps({"history": history, "weights": weights}))
