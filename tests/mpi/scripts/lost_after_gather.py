"""Worker 1 of three dies after a gather, and the others notice it before they differentiate the gathered rows."""

import os
import signal

import torch

import nnlo

model = torch.nn.Linear(1, 1, bias=False)
run = nnlo.init(verbose=False)
model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in run.steps(4):
    optimizer.zero_grad()
    rows = run.gather(model(torch.full((1, 1), 10.0**run.worker)))
    if step == 2 and run.worker == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    run.mean(1.0)
    run.backward(rows.sum())
    if run.is_main:
        print(round(model.weight.grad.item()), end=" ")
    optimizer.step()
run.finish()
