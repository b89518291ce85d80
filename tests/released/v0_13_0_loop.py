"""The loop behind checkpoints in v0_13_0/. Its arguments: OPTIONS_AS_JSON PLACE.

PLACE says where `break` leaves the second epoch: after a number of steps, after the `pass`, or `never`.
"""

import json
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


options, place = json.loads(sys.argv[1]), sys.argv[2]
torch.manual_seed(5)
loader = DataLoader(TensorDataset(*read_tensors("c.h5")), 6, shuffle=True)
val_features, val_labels = read_tensors("val.h5")
model = nn.Sequential(nn.Linear(6, 3, bias=False), nn.BatchNorm1d(3), nn.Softplus(), nn.Linear(3, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)

run = nnlo.init(checkpoint="stored", restore="auto", keep=1, device="cpu", verbose=False, **options)
model, optimizer, loader = run.prepare(model, optimizer, loader)
steps_by_epoch = [0] * 4
for epoch in run.epochs(4):
    model.train()
    for features, labels in loader:
        optimizer.zero_grad()
        run.backward(nn.functional.mse_loss(model(features), labels))
        optimizer.step()
        steps_by_epoch[epoch] += 1
        if epoch == 1 and str(steps_by_epoch[epoch]) == place:
            break
    model.eval()
    with run.centre(), torch.no_grad():
        val_loss = nn.functional.mse_loss(model(val_features), val_labels).item()
    run.log(val_loss=val_loss)
    if epoch == 1 and place != "never":
        break

if place == "pass":
    sys.exit(85)
if place == "never":
    history = run.finish()
    if run.is_main:
        state = {name: value.flatten().tolist() for name, value in model.state_dict().items()}
        Path("result.json").write_text(json.dumps({"history": history, "steps": steps_by_epoch, **state}))
