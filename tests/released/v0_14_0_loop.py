"""The loop behind checkpoints in v0_14_0/. Its arguments: OPTIONS_AS_JSON EPOCHS STEPS.

The job exits with 85 after so many STEPS of the second epoch; with 0, it runs to its end.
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


options, epochs, exit_after = json.loads(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
torch.manual_seed(5)
batch = 12 if options.get("split_batches") else 6
loader = DataLoader(TensorDataset(*read_tensors("c.h5")), batch, shuffle=True)
val_features, val_labels = read_tensors("val.h5")
model = nn.Sequential(nn.Linear(6, 3, bias=False), nn.BatchNorm1d(3), nn.Softplus(), nn.Linear(3, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

run = nnlo.init(checkpoint="stored", restore="auto", keep=1, device="cpu", verbose=False, **options)
model, optimizer, loader, scheduler = run.prepare(model, optimizer, loader, scheduler)
steps_by_epoch = [0] * epochs
for epoch in run.epochs(epochs):
    model.train()
    for features, labels in loader:
        optimizer.zero_grad()
        run.backward(nn.functional.mse_loss(model(features), labels))
        optimizer.step()
        steps_by_epoch[epoch] += 1
        if epoch == 1 and steps_by_epoch[epoch] == exit_after:
            sys.exit(85)
    scheduler.step()
    model.eval()
    with run.centre(), torch.no_grad():
        val_loss = nn.functional.mse_loss(model(val_features), val_labels).item()
    run.log(val_loss=val_loss)

history = run.finish()
if run.is_main:
    state = {name: value.flatten().tolist() for name, value in model.state_dict().items()}
    result = {"history": history, "steps": steps_by_epoch, "lr": scheduler.get_last_lr(), **state}
    Path("result.json").write_text(json.dumps(result))
