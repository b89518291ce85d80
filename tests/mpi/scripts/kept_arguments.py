"""Keeps transformers' `TrainingArguments` for its options. It makes them "before" or "after" MPI has started."""

import copy
import sys

import torch
import torch.nn.functional as F
import transformers

import nnlo

if sys.argv[1] == "after":
    run = nnlo.init(split_batches=True, verbose=False)
arguments = transformers.TrainingArguments(learning_rate=0.1, use_cpu=True)
if sys.argv[1] == "before":
    run = nnlo.init(split_batches=True, verbose=False)

torch.manual_seed(0)
x, y = torch.randn(7, 3), torch.randn(7, 1)
model = torch.nn.Linear(3, 1)
plain = copy.deepcopy(model)
F.mse_loss(plain(x), y).backward()
torch.optim.SGD(plain.parameters(), arguments.learning_rate).step()

optimizer = torch.optim.SGD(model.parameters(), arguments.learning_rate)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), len(x))
model, optimizer, loader = run.prepare(model, optimizer, loader)
for _ in run.epochs(1):
    for features, labels in loader:
        run.backward(F.mse_loss(model(features), labels))
        optimizer.step()
assert torch.allclose(model.weight, plain.weight, atol=1e-6)
run.print("trained")
