"""A training with sparse gradients for `nnlo check`. Its arguments: fit or loop, the optimizer, and any defect."""

import sys
from contextlib import suppress

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import nnlo
from nnlo.check import reading, recorder

way, optimizer_name, *defects = sys.argv[1:]
if "broken_step" in defects:
    recorder.sketch = lambda _: 1 / 0
if "broken_reading" in defects:
    reading.digest_samples = lambda _: 1 / 0

torch.manual_seed(0)
model = torch.nn.EmbeddingBag(11, 4, sparse=True)
optimizer = getattr(torch.optim, optimizer_name)(model.parameters(), lr=0.1)
samples = list(zip(torch.randint(11, (30, 2)), torch.randint(4, (30,)), strict=True))
loader = DataLoader(samples, 10, num_workers=int("broken_reading" in defects))

if way == "fit":
    nnlo.fit(model, loader, loss="cross_entropy", optimizer=optimizer, split_batches=True)
else:
    run = nnlo.init(split_batches=True)
    model, optimizer, loader = run.prepare(model, optimizer, loader)
    for _ in run.epochs(1):
        for x, y in loader:
            with suppress(ZeroDivisionError):  # a script may hide the error
                optimizer.zero_grad()
                run.backward(F.cross_entropy(model(x), y))
                optimizer.step()
