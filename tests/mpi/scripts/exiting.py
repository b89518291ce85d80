"""A loop whose last worker exits in its second step, or after a pass: exiting.py WAY. It checkpoints to "cp"."""

import sys
import threading
from contextlib import nullcontext, suppress

import torch

import nnlo

WAY = sys.argv[1]
OPTIONS = {"split_batches": True, "checkpoint": "cp", "restore": "auto", "verbose": False}


def leave():
    if WAY == "thread":
        thread = threading.Thread(target=sys.exit, args=[3])
        thread.start()
        thread.join()
    elif WAY == "caught":
        with suppress(SystemExit):
            sys.exit(3)
    elif WAY in ("text", "zero", "code", "with"):
        sys.exit({"text": "no data", "zero": 0}.get(WAY, 3))


def loop():
    model = torch.nn.Linear(2, 1)
    run = nnlo.init(**OPTIONS, **({"epochs": 2} if WAY == "epoch_left" else {}))
    with run if WAY == "with" else nullcontext():
        loader = torch.utils.data.DataLoader(torch.ones(12, 2), 4)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
        if WAY == "no_loader":
            loader = map(run.split, torch.ones(3, 4, 2))
        for step, x in enumerate(loader):
            if step == 1 and run.worker == run.num_workers - 1:
                if WAY == "returned":
                    return 3
                leave()
            optimizer.zero_grad()
            run.backward(model(x).square().mean())
            optimizer.step()
    if WAY == "finished":
        run.finish()
    if WAY == "caught_later":
        with suppress(SystemExit):
            sys.exit(3)
        raise SystemExit(0)  # as pytest ends; nnlo cannot see this
    return 3


if WAY in ("returned", "finished", "after_pass", "epoch_left", "no_loader"):
    sys.exit(loop())
else:
    loop()
