"""The loop behind checkpoints in format2/release3/: own_loop.py OPTIONS_AS_JSON STEP_THAT_IS_PREEMPTED."""

import json
import signal
import sys
from pathlib import Path

import h5py
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo


def read_tensors(name):
    with h5py.File(name) as file:
        return torch.from_numpy(file["features"][:]), torch.from_numpy(file["labels"][:])


torch.manual_seed(5)
loader = DataLoader(TensorDataset(*read_tensors("a.h5")), 2, shuffle=True)
val_features, val_labels = read_tensors("val.h5")
model = nn.Sequential(nn.Linear(6, 3), nn.Tanh(), nn.Linear(3, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)

run = nnlo.init(checkpoint="stored", restore="auto", keep=1, device="cpu", verbose=False, **json.loads(sys.argv[1]))
model, optimizer, loader, scheduler = run.prepare(model, optimizer, loader, scheduler)
for epoch in run.epochs(3):
    for step, (features, labels) in enumerate(loader, 1):
        if run.is_main and (epoch, step) == (1, int(sys.argv[2])):
            signal.raise_signal(signal.SIGUSR1)
        optimizer.zero_grad()
        noise = torch.rand(features.shape)  # so that the result depends on the stored random state
        run.backward(nn.functional.mse_loss(model(features + noise), labels))
        optimizer.step()
    scheduler.step()
    with run.centre(), torch.no_grad():
        val_loss = nn.functional.mse_loss(model(val_features), val_labels).item()
    run.log(val_loss=val_loss)
history = run.finish()
if run.is_main:
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    Path("result.json").write_text(json.dumps({"history": history, "weights": weights}))
