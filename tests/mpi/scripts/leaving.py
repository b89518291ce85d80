"""A loop that is left in its second epoch or step, and exits with 3: leaving.py epochs|steps WAY PLACE.

It checkpoints to "cp". If it gets past its loop, the first worker saves its weights to "weights.pt".
"""

import sys

import torch

import nnlo

KIND, WAY, PLACE = sys.argv[1:]


def leaves(number, place):
    if (number, place) != (1, PLACE):
        return False
    if WAY == "exit":
        sys.exit(3)
    if WAY in ("exit_in_except", "return_in_except"):
        raise OSError("a file cannot be read")
    return True


def train(run):
    model = torch.nn.Linear(2, 1)
    loader = torch.utils.data.DataLoader(torch.ones(12, 2), 4)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for number in getattr(run, KIND)(3, finish=PLACE != "exhausted"):
        if PLACE == "validated":
            with torch.no_grad():
                run.log(val_loss=sum(model(x).square().mean() for x in loader))
        if leaves(number, "start") or leaves(number, "validated"):
            break
        for x in loader if KIND == "epochs" else [run.split(torch.ones(4, 2))]:
            leaves(number, "batch")
            optimizer.zero_grad()
            run.backward(model(x).square().mean())
            leaves(number, "backward")
            optimizer.step()
        for x in loader if PLACE == "second_pass" else []:
            optimizer.zero_grad()
            run.backward(model(x).square().mean())
            optimizer.step()
            leaves(number, "second_pass")
        if leaves(number, "end"):
            break
    return model


def main():
    run = nnlo.init(split_batches=True, checkpoint="cp", restore="auto", verbose=False)
    try:
        model = train(run)
    except OSError:
        if WAY == "exit_in_except":
            sys.exit(3)
        return 3
    if run.is_main:
        torch.save(model.state_dict(), "weights.pt")
    return 3


sys.exit(main())
