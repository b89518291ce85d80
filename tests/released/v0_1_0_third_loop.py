"""The loop behind checkpoints in v0_1_0_third/. Its arguments: OPTIONS_AS_JSON STEP_THAT_IS_PREEMPTED [sampler]."""

import json
import signal
import sys
from pathlib import Path

import h5py
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.training.seeds import SeedPurpose, derive_seed


def read_tensors(name):
    with h5py.File(name) as file:
        return torch.from_numpy(file["features"][:]), torch.from_numpy(file["labels"][:])


class OwnSampler:
    """Has the orders that `shuffle=True` had in the stored runs, and no length."""

    def __init__(self, samples):
        self.samples = samples

    def set_epoch(self, epoch):
        self.seed = [derive_seed(0, SeedPurpose.SHUFFLE), epoch]

    def __iter__(self):
        return iter(np.random.default_rng(self.seed).permutation(self.samples).tolist())


torch.manual_seed(5)
loader = DataLoader(TensorDataset(*read_tensors("a.h5")), 2, shuffle=True)
if "sampler" in sys.argv:
    loader = DataLoader(loader.dataset, 2, sampler=OwnSampler(len(loader.dataset)))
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
    adam_steps = [int(state["step"]) for state in optimizer.state.values()]
    result = {"history": history, "weights": weights, "adam_steps": adam_steps, "lr": scheduler.get_last_lr()}
    Path("result.json").write_text(json.dumps(result))
