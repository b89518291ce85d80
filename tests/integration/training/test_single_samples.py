"""Batches of one sample with several inputs or labels train as in plain torch."""

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld

VOLUMES = torch.randn(3, 7, 1, 4, generator=torch.Generator().manual_seed(0))
FORMS = {
    "two and two": lambda a, b, c: ([a, b], [c, 0 * c]),
    "tuples": lambda a, b, c: ((a, b), c),
    "three": lambda a, b, c: ([a, b, c], c),
}


class Volumes(nnlo.Data):
    def generate_data(self):
        for start in range(0, 7, self.batch_size):
            yield self.form(*VOLUMES[:, start : start + self.batch_size].numpy())


class Counted(Volumes):
    def count_data(self):
        return 7


class Registration(nn.Linear):
    def forward(self, moving, *fixed):
        return super().forward(moving - sum(fixed))


def step(model, batch):
    x, y = batch
    return (model(*x) - (y if torch.is_tensor(y) else y[0])).square().mean()


def build():
    torch.manual_seed(0)
    model = Registration(4, 4)
    return model, torch.optim.SGD(model.parameters(), 0.1)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("kind", [Volumes, Counted])
@pytest.mark.parametrize(("ranks", "options"), [(None, {}), (3, {}), (None, {"micro_batch": 1})])
def test_a_batch_size_of_one_is_believed(form, kind, ranks, options, caplog):
    batches = [form(*sample) for sample in VOLUMES.split(1, dim=1)]
    plain, optimizer = build()
    for batch in batches:
        optimizer.zero_grad()
        step(plain, batch).backward()
        optimizer.step()
    data = kind(batch_size=1)
    data.form = form
    model, optimizer = build()
    options = {"step": step, "optimizer": optimizer, "epochs": 1, "comm": ranks and VirtualWorld(ranks), **options}
    history = nnlo.fit(model, data, data, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    loss = pytest.approx(sum(step(plain, batch).item() for batch in batches) / 7)
    assert history["epochs"][-1]["val_loss"] == loss
    assert nnlo.evaluate(model, data)["loss"] == loss
    torch.testing.assert_close(nnlo.predict(model, data), torch.cat([plain(*x) for x, _ in batches]))
    assert "may hold" not in caplog.text
