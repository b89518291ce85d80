"""The loops behind checkpoints in v0_4_0/: v0_4_0_loop.py KIND OPTIONS_AS_JSON STEP_THAT_IS_PREEMPTED.

All split their batches. The kinds are:

- "gathered": a loss of `run.gather`, BatchNorm, and arrays in `run.state`.
- "dropout": dropout on a prepared loader, and random numbers between the epochs.
- "dropout_drawn": dropout on random batches that go through `run.split`.
- "lists": batches with a list of samples, which only earlier batches tell from a pair in the short last batch.
- "groups": two batches are fetched before their losses.
"""

import json
import signal
import sys
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, TensorDataset

import nnlo

BATCH = 8
SAMPLES = 58
EPOCHS = 3
EPOCH_STEPS = 8


def list_features(samples):
    features, labels = zip(*samples, strict=True)
    return [row.view(2, 3) for row in features], torch.stack(labels)


def compute_loss(features, labels):
    if kind == "lists":
        features = torch.stack(features).flatten(1)
    output = model(features + shift + float(offset[0]) + run.state["noise"])
    if kind != "gathered":
        return nn.functional.mse_loss(output, labels)
    output, labels = run.gather((output, labels))
    return (output - labels).norm() / labels.norm()


def note_state():
    momenta = [optimizer.state[parameter]["momentum_buffer"] for parameter in model.parameters()]
    numbers = nn.utils.parameters_to_vector([*model.parameters(), *momenta]).tolist()
    with open("states.jsonl", "a") as file:
        print(json.dumps({"step": scheduler.last_epoch, "numbers": numbers}), file=file)


def train(features, labels):
    if run.is_main and kind == "dropout_drawn" and scheduler.last_epoch:
        note_state()
    if run.is_main and scheduler.last_epoch + 1 == int(interrupt_at):
        signal.raise_signal(signal.SIGUSR1)
    optimizer.zero_grad()
    run.backward(compute_loss(features, labels), batch=labels if kind == "groups" else None)
    optimizer.step()
    scheduler.step()
    if kind == "gathered":
        shift.add_(0.01)
        offset[0] -= 0.02
        run.state.pop("is_fresh", None)


def train_epoch():
    if kind == "dropout_drawn":
        for _ in range(EPOCH_STEPS):
            train(*dataset[run.split(torch.randint(SAMPLES, (BATCH,)))])
    elif kind == "groups":
        batches = iter(loader)
        while group := list(islice(batches, 2)):
            for batch in group:
                train(*batch)
    else:
        for batch in loader:
            train(*batch)


kind, options, interrupt_at = sys.argv[1:]
options = {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True, **json.loads(options)}
run = nnlo.init(device="cpu", verbose=False, **options)
torch.manual_seed(5)
all_features = torch.randn(SAMPLES, 6)
dataset = TensorDataset(all_features, all_features.sum(1, keepdim=True))
layers = {"gathered": nn.BatchNorm1d(8), "dropout": nn.Dropout(0.3), "dropout_drawn": nn.Dropout(0.3)}
model = nn.Sequential(nn.Linear(6, 8, bias=False), layers.get(kind, nn.Identity()), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
scheduler = ExponentialLR(optimizer, 0.95)
model, optimizer, scheduler = run.prepare(model, optimizer, scheduler)
shift = torch.zeros(6)
offset = np.zeros(1)
run.state.update(shift=shift, offset=offset, noise=0.0, is_fresh=True)
if kind != "dropout_drawn":
    collate = list_features if kind == "lists" else None
    loader = run.prepare(DataLoader(dataset, BATCH, shuffle=True, collate_fn=collate))
for _ in run.epochs(EPOCHS):
    train_epoch()
    if kind == "dropout":
        run.state["noise"] = torch.randn(()).item()
history = run.finish()
if run.is_main:
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    Path("result.json").write_text(json.dumps({"history": history, "weights": weights, "entries": len(run.state)}))
