"""Workers that rest, since a batch is computed whole or has too few samples, do not change the result."""

from __future__ import annotations

import h5py
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.manager.setup import steps
from nnlo.manager.setup.whole import compute_whole
from tests.support.split_cases import Stream, assert_same_weights

X = torch.randn(35, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :2].cos()
SAMPLES = list(zip(X, Y, strict=True))


class Counting(nn.Module):
    """Scales by the number of its training calls, which is extra state."""

    calls = 0

    def forward(self, x):
        self.calls += self.training
        return x * (1 + self.calls / 100)

    def get_extra_state(self):
        return torch.tensor(self.calls)

    def set_extra_state(self, state):
        self.calls = int(state)


def root_step(model, batch):
    return (model(batch[0]) - batch[1]).square().mean().sqrt()


def manual_step(model, batch, optimizer):
    loss = root_step(model, batch)
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    with torch.no_grad():
        model[0].bias.add_(batch[0].mean() / 10)
    return loss


def fit(workers, data=None, layer=nn.Dropout, **changes):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6, bias=True), nn.Tanh(), nn.BatchNorm1d(6), layer(), nn.Linear(6, 2)).double()
    options = {"step": root_step, "optimizer": "adam", "lr": 0.01, "epochs": 2, "split_batches": True, "seed": 1}
    options |= {"comm": VirtualWorld(1 + workers), "verbose": False}
    history = nnlo.fit(model, DataLoader(SAMPLES, 11) if data is None else data, **options | changes)
    return model.state_dict(), history


@pytest.fixture
def whole(monkeypatch):
    """Has each batch computed whole, whatever the set-up finds."""

    async def follow_data(transport, job, data, findings):
        return compute_whole(job, "the cause: the cure")

    monkeypatch.setattr(steps, "follow_data", follow_data)


MANUAL = {"step": manual_step, "optimizer": lambda model: torch.optim.Adam(model.parameters(), 0.01), "lr": None}
OPTIONS = {
    "a step": {},
    "manual": MANUAL,
    "closure": {"optimizer": "lbfgs", "optimizer_params": {"max_iter": 2}},
    "arrays": {"data": (X, Y), "batch": 11, "train_split": 0.8},
    "stream": {"data": DataLoader(Stream(SAMPLES, shuffles=True), 11)},
    "micro-batches": {"micro_batch": 6, "sync_batchnorm": False},
    "sizes": {"sample_sizes": X[:, 0].abs()},
    "gather": {"step": lambda model, batch: root_step(model, nnlo.gather(batch))},
    "extra state": {"layer": Counting},
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", OPTIONS)
def test_whole_batches_give_the_weights_of_one_process(name, whole):
    found, history = fit(3, batch_shares=[1, 3, 2], **OPTIONS[name])
    assert_same_weights(found, fit(1, **OPTIONS[name])[0])
    assert sum("more ranks bring no speed: the cause: the cure" in text for text in history["warnings"]) == 1


@pytest.mark.parametrize("options", [{}, MANUAL, {"layer": Counting}], ids=["a step", "manual", "extra state"])
def test_a_resting_worker_takes_over_from_a_lost_one(options, whole):
    options = {"layer": nn.Identity, **options}
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 4, FaultKind.DIE)])
    found, history = fit(3, comm=world, **options)
    assert len(history["lost"]) == 1
    assert_same_weights(found, fit(1, **options)[0])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["loader", "stream", "file", "few samples"])
def test_more_workers_than_samples_give_the_weights_of_one_process(form, tmp_path):
    rows = 4 if form == "few samples" else 32
    with h5py.File(tmp_path / "samples.h5", "w") as file:
        file["features"], file["labels"] = X[:rows], Y[:rows]
    loaders = {"loader": DataLoader(SAMPLES[:rows], 4), "stream": DataLoader(Stream(SAMPLES[:rows]), 4)}
    options = {"data": loaders[form]} if form in loaders else {"data": tmp_path / "samples.h5", "batch": 4}
    options |= {"step": None, "loss": "mse", "layer": Counting}
    assert_same_weights(fit(5, **options)[0], fit(1, **options)[0])
