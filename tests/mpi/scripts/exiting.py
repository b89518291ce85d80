"""A loop that is left in the second of its three passes, and then ends its script: exiting.py KIND WAY.

It checkpoints to "cp". If it gets past its loop, the first worker saves its weights to "weights.pt".
"""

import argparse
import sys
import threading
import unittest
from contextlib import suppress

import torch

import nnlo

KIND, WAY = sys.argv[1:]


class Failing(unittest.TestCase):
    def test_fails(self):
        self.fail()


def train(run):
    model = torch.nn.Linear(2, 1)
    loader = torch.utils.data.DataLoader(torch.ones(18, 2), 6)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in range(3) if KIND == "range" else run.epochs(3):
        for x in loader:
            if run.step == 4 and WAY == "alone" and run.worker == 1:
                sys.exit(3)
            if run.step == 4 and WAY == "raise alone" and run.worker == 1:
                raise SystemExit(3)
            if run.step == 4 and WAY not in ("alone", "backward", "raise alone", "raise at the end"):
                return model
            optimizer.zero_grad()
            output = model(x)
            if run.step == 4 and WAY == "backward" and run.worker == 1:
                output.register_hook(lambda _: sys.exit(3))
            run.backward(output.square().mean())
            optimizer.step()
        if WAY != "raise alone":  # the others follow only an exit whose code they know
            run.mean(1.0)
    return model


def main():
    run = nnlo.init(split_batches=True, checkpoint="cp", output="out", verbose=False)
    model = train(run)
    if run.is_main:
        torch.save(model.state_dict(), "weights.pt")
    if WAY == "raise":
        raise SystemExit(3)
    if WAY == "raise at the end":
        raise SystemExit(0)
    if WAY == "zero":
        sys.exit(0)
    if WAY == "builtin":
        exit(85)
    if WAY == "text":
        sys.exit("no data")
    if WAY == "argparse":
        argparse.ArgumentParser().parse_args(["--unknown"])
    if WAY == "unittest":
        unittest.main(argv=["exiting.py"])
    if WAY == "except":
        try:
            raise OSError("a file cannot be read")
        except OSError:
            sys.exit(3)
    if WAY == "thread":
        thread = threading.Thread(target=sys.exit, args=[3])
        thread.start()
        thread.join()
    if WAY == "caught":
        with suppress(SystemExit):
            sys.exit(3)
    return 3 if WAY == "code" or (WAY == "first" and run.is_main) else 0


if code := main():
    sys.exit(code)
