"""The loops behind checkpoints in v0_6_0/: v0_6_0_loop.py KIND STEP_THAT_IS_PREEMPTED.

Both have split batches, micro-batches and a short last batch. The kinds are:

- "padded": a collate_fn pads sequences.
- "augmented": the dataset draws random numbers for each sample.
"""

import json
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

import nnlo
from tests.released.v0_6_0_data import AugmentedDataset, Network, SequenceDataset, pad_sequences

BATCH = 16
SAMPLES = 71
EPOCHS = 3
KINDS = {"padded": (SequenceDataset, pad_sequences), "augmented": (AugmentedDataset, None)}


def compute_loss(batch):
    features, labels = batch
    return nn.functional.mse_loss(model(features), labels)


kind, interrupt_at = sys.argv[1:]
dataset_class, collate = KINDS[kind]
options = {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True, "seed": 3}
run = nnlo.init(device="cpu", verbose=False, micro_batch=4, **options)
torch.manual_seed(5)
all_features = torch.randn(SAMPLES, 6)
dataset = dataset_class(all_features, all_features.sum(1, keepdim=True))
loader = DataLoader(dataset, BATCH, shuffle=True, collate_fn=collate)
model = Network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
scheduler = ExponentialLR(optimizer, 0.95)
model, optimizer, scheduler, loader = run.prepare(model, optimizer, scheduler, loader)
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
