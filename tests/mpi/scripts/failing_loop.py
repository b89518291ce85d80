"""A loop in which one worker does something at its fourth step: failing_loop.py FOLDER MODE WORKER EVENT."""

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import torch
import torch.nn.functional as F

import nnlo

folder, mode, worker, event = sys.argv[1:]
torch.manual_seed(0)
x = torch.randn(72, 6)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, x[:, :3].argmax(1)), 3, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 3))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

if event.endswith("layer"):
    model.extend([torch.nn.SyncBatchNorm(3), torch.nn.SyncBatchNorm(3)])
if event == "caught":
    with suppress(SystemExit):
        sys.exit(3)
is_wrapped = event == "break"
run = nnlo.init(mode=mode, checkpoint=f"{folder}/checkpoints", restore="auto", verbose=False, process_group=is_wrapped)
if event == "shape" and run.worker == int(worker):
    model[0] = torch.nn.Linear(5, 8)
if is_wrapped:
    model = torch.nn.parallel.DistributedDataParallel(model)
model, optimizer, loader = run.prepare(model, optimizer, loader)
is_chosen = run.worker == int(worker)
steps = 0
for epoch in run.epochs(3):
    for x, y in loader:
        steps += 1
        if is_chosen and steps == 4 and event == "raise":
            raise ValueError("a fault of the script")
        if is_chosen and steps == 4 and event == "exit":
            sys.exit(0)
        if is_chosen and steps == 4 and event == "break":
            break
        if is_chosen and steps == 4 and event == "mean":
            run.mean(1.0)
        if is_chosen and steps == 4 and event in ("other layer", "last layer"):
            model[-2 if event == "other layer" else -1].eval()
        if is_chosen and steps == 4 and event == "diverge":
            model[0].bias.data += 0.01
        if is_chosen and steps == 4 and event.startswith("SIG"):
            os.kill(os.getpid(), signal.Signals[event])
        if is_chosen and epoch == 2 and event == "late":
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        if is_chosen and steps == 4 and event == "no loss after a layer":
            loss = torch.zeros((), requires_grad=True)
        run.backward(loss)
        optimizer.step()
    if event == "evaluation":
        for _ in run.prepare(torch.utils.data.DataLoader(range(9)), train=False):
            if is_chosen:
                os.kill(os.getpid(), signal.SIGKILL)
        run.mean(1.0)
    if event != "exit":
        run.log(val_workers=len(run.gather(torch.ones(1))))
history = run.finish()
if run.is_main:
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
    Path(folder, "result.json").write_text(json.dumps({"epochs": history["epochs"], "weights": weights}))
if event == "code":
    sys.exit(3)
