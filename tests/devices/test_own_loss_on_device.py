"""On a device too, the terms of a loss count by their divisors."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.model.global_batch.terms.reading import read_form
from nnlo.model.global_batch.terms.shares import Summariser
from tests.support import loss_terms


class Positions(nn.Linear):
    """Ignores the position 3, which lies behind the text."""

    def forward(self, x, position):
        return {"loss": F.cross_entropy(super().forward(x), position, ignore_index=3)}


def test_a_label_is_first_ignored_in_the_last_batch(device):
    positions = [0, 1, 2] * 13 + [0]
    positions[-3] = 3
    loader = DataLoader([{"x": torch.randn(4), "position": position} for position in positions], 8)
    model = Positions(4, 3)
    plain = copy.deepcopy(model)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for batch in loader:
        optimizer.zero_grad()
        plain(**batch)["loss"].backward()
        optimizer.step()
    options = {"mode": "allreduce", "split_batches": True, "optimizer": "sgd", "lr": 0.1, "epochs": 1, "verbose": False}
    nnlo.fit(model, loader, device=device.type, comm=VirtualWorld(4), **options)
    torch.testing.assert_close(model.cpu().state_dict(), plain.state_dict())


@pytest.mark.parametrize("name", loss_terms.TERMS | loss_terms.ALONE | loss_terms.IN_DOUBT | loss_terms.OF_ONE_ROW)
@pytest.mark.parametrize("rows", [slice(16, 23), slice(27, 32)], ids=["one label", "none"])
def test_a_device_draws_the_conclusions_of_a_cpu(device, name, rows):
    criterion = (loss_terms.TERMS | loss_terms.ALONE | loss_terms.IN_DOUBT | loss_terms.OF_ONE_ROW)[name]

    def summarise(place):
        batch = [array[rows].to(place) for array in loss_terms.make_sparse_loader().dataset.tensors]
        form = read_form(criterion(loss_terms.look(loss_terms.Heads().to(place), batch)), len(batch[0]))
        summary = Summariser()(form.read_devices(), 1.0, 1.0)._replace(is_finite=1.0, layout=len(form.terms))
        return [*summary[:-1], *summary.numbers]

    assert summarise(device) == pytest.approx(summarise("cpu"), nan_ok=True)


def assert_divided_as_plain(device, step, loss_tolerance):
    expected, loss = loss_terms.train_plainly(step)
    model = loss_terms.Heads()
    options = {"optimizer": "sgd", "lr": 0.05, "epochs": 1, "verbose": False}
    history = nnlo.fit(model, loss_terms.make_loader(), step=step, device=device.type, comm=VirtualWorld(4), **options)
    torch.testing.assert_close(loss_terms.as_vector(model), expected)
    assert history["epochs"][0]["loss"] == pytest.approx(loss, abs=loss_tolerance)
    assert not [text for text in history.get("warnings", []) if "whole" in text]


@pytest.mark.parametrize("name", ["clamp", "label smoothing", "learned weights", "nanmean"])
def test_each_term_counts_by_its_divisor(device, name):
    step = loss_terms.as_step(lambda v: loss_terms.COUNTED[name](v) + v.errors.mean())
    assert_divided_as_plain(device, step, 1e-9)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("seed", range(12))
def test_random_sums_of_terms(device, seed):
    criterion, names = loss_terms.draw_sum(seed)
    assert_divided_as_plain(device, loss_terms.as_step(criterion), loss_terms.choose_loss_tolerance(names))
