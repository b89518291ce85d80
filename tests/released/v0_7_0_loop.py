"""The loops behind checkpoints in v0_7_0/: v0_7_0_loop.py KIND STEP_THAT_IS_PREEMPTED.

Both have split batches and a short last batch. The kinds are:

- "sizes": padded sequences with `sample_sizes`, a loss of gathered rows, and a LambdaLR that goes by steps.
- "lazy": a lazy layer, and a plateau scheduler that has lowered the rate before the checkpoint.
"""

import json
import signal
import sys
from pathlib import Path

import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.released.v0_6_0_data import Network, SequenceDataset, pad_sequences
from tests.released.v0_7_0_parts import build_lazy_network, build_plateau, list_sizes, warm_up_and_decay

BATCH = 16
SAMPLES = 71
EPOCHS = 4


def take_step(loss):
    if run.is_main and run.step + 1 == int(interrupt_at):
        signal.raise_signal(signal.SIGUSR1)
    optimizer.zero_grad()
    run.backward(loss)
    optimizer.step()


kind, interrupt_at = sys.argv[1:]
run = nnlo.init(device="cpu", verbose=False, checkpoint="stored", restore="auto", keep=1, split_batches=True, seed=3)
torch.manual_seed(5)
all_features = torch.randn(SAMPLES, 6)
tensors = all_features, all_features.sum(1, keepdim=True)
model = Network() if kind == "sizes" else build_lazy_network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
if kind == "sizes":
    loader = DataLoader(SequenceDataset(*tensors), BATCH, shuffle=True, collate_fn=pad_sequences)
    objects = model, optimizer, LambdaLR(optimizer, warm_up_and_decay), loader
    model, optimizer, scheduler, loader = run.prepare(*objects, sample_sizes=list_sizes(SAMPLES))
    for _ in run.epochs(EPOCHS):
        for features, labels in loader:
            errors = nnlo.gather(model(features) - labels).flatten()
            take_step((errors * torch.linspace(0, 1, len(errors))).norm())  # which depends on the order of the rows
            scheduler.step()
else:
    loader = DataLoader(TensorDataset(*tensors), BATCH, shuffle=True)
    model, optimizer, scheduler, loader = run.prepare(model, optimizer, build_plateau(optimizer), loader)
    for _ in run.epochs(EPOCHS):
        for features, labels in loader:
            take_step((model(features) - labels).square().mean())
        with torch.no_grad():
            scheduler.step((model(all_features) - tensors[1]).square().mean().item())
history = run.finish()
if run.is_main:
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    result = {"history": history, "weights": weights, "rate": optimizer.param_groups[0]["lr"]}
    Path("result.json").write_text(json.dumps(result))
