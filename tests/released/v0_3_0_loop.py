"""The loops behind checkpoints in v0_3_0/: v0_3_0_loop.py KIND OPTIONS_AS_JSON STEP_THAT_IS_PREEMPTED.

KIND is "loader", "stream", "drawn" for batches that go through `run.split`, or "normalised" for a loader and a
`SyncBatchNorm` layer. Each keeps values in `run.state` on which its steps depend.
"""

import json
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo

BATCH = 8
SAMPLES = 59
EPOCHS = 3
EPOCH_STEPS = 8


class Stream(IterableDataset):
    def __iter__(self):
        return iter(dataset)


def train(features, labels):
    if run.is_main and scheduler.last_epoch + 1 == int(interrupt_at):
        signal.raise_signal(signal.SIGUSR1)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(features + run.state["shift"]), labels)
    run.backward(run.state["loss"]["scale"] * loss)
    optimizer.step()
    scheduler.step()
    run.state["shift"] = 0.9 * run.state["shift"] + 0.01
    run.state["loss"]["scale"] *= 0.98
    run.state["rates"].append(scheduler.get_last_lr()[0])


kind, options, interrupt_at = sys.argv[1:]
run = nnlo.init(checkpoint="stored", restore="auto", keep=1, device="cpu", verbose=False, **json.loads(options))
torch.manual_seed(5)
all_features = torch.randn(SAMPLES, 6)
dataset = TensorDataset(all_features, all_features.sum(1, keepdim=True))
norm = nn.SyncBatchNorm(8) if kind == "normalised" else nn.Identity()
model = nn.Sequential(nn.Linear(6, 8, bias=False), norm, nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
model, optimizer, scheduler = run.prepare(model, optimizer, scheduler)
run.state.update(shift=torch.zeros(6), loss={"scale": 1.0}, rates=[])
if kind == "drawn":
    generator = run.prepare(torch.Generator().manual_seed(11))
    for _ in run.steps(EPOCHS * EPOCH_STEPS):
        train(*run.split(dataset[torch.randint(SAMPLES, (BATCH,), generator=generator)]))
else:
    loader = run.prepare(DataLoader(Stream(), BATCH) if kind == "stream" else DataLoader(dataset, BATCH, shuffle=True))
    for _ in run.epochs(EPOCHS):
        for batch in loader:
            train(*batch)
history = run.finish()
if run.is_main:
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    state = {"shift": run.state["shift"].tolist(), "scale": run.state["loss"]["scale"], "rates": run.state["rates"]}
    Path("result.json").write_text(json.dumps({"history": history, "weights": weights, **state}))
