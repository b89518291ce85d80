"""`fit` goes on with a script's optimizer and scheduler, also where a move to the device makes new parameters."""

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from tests.support import loops


def train_plainly(model, optimizer, scheduler, loader):
    for batch in loader:
        optimizer.zero_grad()
        loops.classify(model, batch).backward()
        optimizer.step()
    scheduler.step()


@pytest.mark.parametrize(
    "options", [{"split_batches": True}, {"mode": "downpour"}, {"mode": "downpour", "synchronous": True}], ids=str
)
def test_two_fits_between_plain_epochs(options, device):
    def fit(model, optimizer, scheduler, loader):
        objects = {"optimizer": optimizer, "scheduler": scheduler, "step": loops.classify}
        nnlo.fit(model, loader, epochs=1, device=str(device), verbose=False, **objects, **options)

    results = []
    for middle in (fit, train_plainly):
        model = loops.network()
        model[0].bias.requires_grad = False
        groups = [{"params": model[2].parameters(), "lr": 0.02}, {"params": model[0].parameters()}]
        optimizer = torch.optim.AdamW(groups, lr=0.01)
        scheduler = loops.halving(optimizer)
        for train in (train_plainly, middle, middle, train_plainly):
            train(model, optimizer, scheduler, DataLoader(loops.dataset(12), 8))
        states = [optimizer.state[parameter] for parameter in model.parameters()]
        results.append((model.state_dict(), states, scheduler.get_last_lr()))
    torch.testing.assert_close(*results)
