"""Loops that fetch the batches of a step together."""

import itertools
import signal

import torch

from tests.support import loops


def train_on_groups(run, loader, size, joins=False, counts_steps=False, stop=None):
    """Two epochs or nine steps, with a loss for each batch or, if it `joins` them, for each group."""
    model = loops.network()
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), loader)

    def fetch_by_epochs():
        for _ in run.epochs(2):
            batches = iter(loader)
            while group := list(itertools.islice(batches, size)):
                yield group

    def fetch_by_steps():
        batches = loops.cycle(loader)
        for _ in run.steps(9):
            yield list(itertools.islice(batches, size))

    for step, group in enumerate(fetch_by_steps() if counts_steps else fetch_by_epochs()):
        optimizer.zero_grad()
        for batch in [list(map(torch.cat, zip(*group, strict=True)))] if joins else group:
            run.backward(loops.classify(model, batch) / len(group), batch=group[-1] if joins else batch)
        optimizer.step()
        if step == stop:
            signal.raise_signal(signal.SIGUSR1)
    return model.state_dict()
