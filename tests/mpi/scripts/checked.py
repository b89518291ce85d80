"""A conversion for `nnlo check`, in float32. Its arguments name habits, and the cures that it applies."""

import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, default_collate

import nnlo

WORDS = set(sys.argv[1:])
BATCH = 10


class Samples(Dataset):
    """Short sequences, as NumPy's float32."""

    def __init__(self):
        self.x = np.random.randn(100, 2, 4).astype(np.float32)
        self.noise = np.random.default_rng(0)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        x = self.x[row]
        if "augmented" in WORDS:
            if "unseeded" not in WORDS:
                self.noise.bit_generator.state = np.random.PCG64(np.random.randint(2**31)).state
            x = x * random.random() + np.random.rand() + self.noise.random() + torch.rand(()).item()
        return x, int(self.x[row].sum() > 0)


def collate(samples):
    x, y = default_collate(samples)
    if "mixup" in WORDS:
        share = np.random.beta(2, 2)
        x = share * x + (1 - share) * x[torch.randperm(len(x))]
    return x + 0.1 * torch.randn_like(x), y


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(4, 6, 2, dropout=0.2, batch_first="time_first" not in WORDS)
        self.norm = nn.BatchNorm1d(6) if "batchnorm" in WORDS else nn.LayerNorm(6)
        self.head = nn.Sequential(nn.Dropout(0.3), nn.Linear(6, 2))

    def forward(self, x):
        hidden = self.norm(self.gru(x.float())[0].mean(1))
        return self.head(hidden + 0.1 * torch.randn_like(hidden))


def compute_loss(output, y):
    if "dice" in WORDS:
        positive = output.softmax(1)[:, 1]
        return 1 - 2 * (positive * y).sum() / (positive.sum() + y.sum())
    if "mask" in WORDS:
        mask = torch.rand(len(y), 2) > 0.3
        return (output - y[:, None])[mask].square().mean()
    return F.cross_entropy(output, y)


def make_loader():
    if "time_first" in WORDS:
        return DataLoader([(torch.randn(BATCH, BATCH, 4), torch.randint(2, (BATCH,))) for _ in range(4)], None)
    processes = 2 * ("processes" in WORDS)
    return DataLoader(Samples(), BATCH, shuffle=True, collate_fn=collate, num_workers=processes)


def misbehave(run):
    if run.step == 1 and run.worker == 1:
        if "fails" in WORDS:
            raise ValueError("a fault of the script")
        if "hangs" in WORDS:
            Path(os.environ["HANGS"]).touch()
            time.sleep(1000)


def train_in_loop(model, loader, options):
    run = nnlo.init(batch=BATCH, **options) if "time_first" in WORDS else nnlo.init(**options)
    optimizer = torch.optim.Adam(model.parameters(), 0.01 * (run.num_workers if "rate" in WORDS else 1))
    scaler = torch.amp.GradScaler("cpu")
    model, optimizer, scaler, loader = run.prepare(model, optimizer, scaler, loader)
    forward = torch.compile(model, fullgraph=True, backend="eager")
    for _ in run.epochs(2):
        for x, y in loader:
            print("a line of the script")
            misbehave(run)
            if "scaled" in WORDS:
                x = x / x.std()
            if "numpy" in WORDS:
                x = x + torch.from_numpy(loader.dataset.noise.random(x.shape))
            with torch.autocast("cpu"):
                output = forward(x)
            if "gather" in WORDS:
                output, y = run.gather((output, y))
            optimizer.zero_grad()
            run.backward(scaler.scale(compute_loss(output, y)))
            scaler.step(optimizer)
            scaler.update()
            run.save(model, "saved.pt")


def main():
    np.random.seed(0)
    torch.manual_seed(0)
    model = Net()
    loader = make_loader()
    options = {"split_batches": "whole" not in WORDS}
    options |= dict.fromkeys(WORDS & {"collate_whole"}, True)
    if "unsynchronised" in WORDS:
        options["sync_batchnorm"] = False
    if "files" in WORDS:
        options |= {"output": "out", "checkpoint": "cp", "restore": "lost", "log_file": "log", "tensorboard": "tb"}
    if "sleeps" in WORDS:
        time.sleep(1000)
    try:
        if "fit" in WORDS:
            nnlo.fit(model, loader, loss=compute_loss, metrics=[], amp="bf16", **options)
        else:
            train_in_loop(model, loader, options)
    except KeyboardInterrupt:
        print("saving the weights so far")
    torch.save(model.state_dict(), "own.pt")


if __name__ == "__main__":
    sys.exit(main())
