"""`fit` trains the object that it is given, and hands it back as a plain loop would leave it."""

import io
import threading
import time

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo import logs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.jobs import labelled

X, Y = map(torch.from_numpy, labelled(24))
BATCHES = DataLoader(TensorDataset(X, Y), 6)


class Entangled(nn.Module):
    """Cannot be copied, reaches a layer through a closure, and has complex weights at an odd offset."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.scale = nn.Parameter(torch.ones(1))
        self.modes = nn.Parameter(torch.randn(8, 2))
        self.first, self.norm, self.last = nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 4)
        self.embed = lambda x: self.norm(self.first(x))
        self.lock = threading.Lock()
        self.last.weight.register_hook(lambda gradient: 2 * gradient)

    def forward(self, x):
        return self.last(self.scale * self.embed(x).tanh() * torch.view_as_complex(self.modes).abs())


class PenalisedLoss:
    def __init__(self, model):
        self.model = model

    def __call__(self, output, labels):
        return F.cross_entropy(output, labels) + 0.1 * self.model.last.weight.square().sum()


def momentum(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def fit(model, data=BATCHES, **options):
    return nnlo.fit(model, data, **{"epochs": 2, "verbose": False, **options})


def owns_memory(model):
    return all(tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in model.state_dict().values())


@pytest.mark.parametrize("options", [{}, {"mode": "allreduce"}, {"transport": "mpi", "synchronous": True}], ids=str)
def test_closures_hooks_and_the_outer_model_work_as_in_a_plain_loop(options):
    reference = Entangled()
    optimizer = momentum(reference)
    for x, y in [*BATCHES] * 2:
        optimizer.zero_grad()
        PenalisedLoss(reference)(reference(x), y).backward()
        optimizer.step()
    model = Entangled()
    parameters = list(model.parameters())
    alias = model.first.weight.detach()
    loss = PenalisedLoss(model)

    def step(_, batch):
        return loss(model(batch[0]), batch[1])

    history = fit(model, val_data=BATCHES, step=step, optimizer=momentum, **options)
    torch.testing.assert_close(model.state_dict(), reference.state_dict())
    expected = PenalisedLoss(reference)(reference.eval()(X), Y).item()
    assert history["epochs"][-1]["val_loss"] == pytest.approx(expected, rel=1e-5)
    assert all(now is before for now, before in zip(model.parameters(), parameters, strict=True))
    assert torch.equal(alias, model.first.weight)
    assert owns_memory(model)


def test_after_an_error_the_model_is_fit_for_a_plain_loop():
    model = nn.Sequential(nn.Linear(8, 1 << 13), nn.Linear(1 << 13, 4)).eval()
    calls = []

    def step(model, batch):
        calls.append(None)
        return F.cross_entropy(model(batch[0]), batch[1]) * (1 / (6 - len(calls)))

    with pytest.raises(ZeroDivisionError):
        fit(model, step=step)
    assert owns_memory(model)
    assert not model.training
    assert all(parameter.grad is None for parameter in model.parameters())
    model(X).sum().backward()
    assert all(parameter.grad is not None for parameter in model.parameters())


def test_a_refusal_leaves_the_model_as_it_was():
    model = nn.Sequential(nn.Embedding(1 << 13, 8, max_norm=0.1).requires_grad_(False), nn.BatchNorm1d(8))
    model[1].weight.grad = gradient = torch.ones(8)
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    with pytest.raises(OptionsError, match="no gradient"):
        fit(model, (Y, Y), step=lambda model, batch: model(batch[0]).detach().mean())
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert model[1].weight.grad is gradient


def test_frozen_weights_stay_in_their_memory_and_the_model_is_tried_once():
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 4))
    sizes = io.StringIO()  # a probe would take its entry out of a list
    model.register_forward_pre_hook(lambda _, inputs: print(len(inputs[0]), end=" ", file=sizes))
    fit(model, epochs=1, comm=VirtualWorld(2))
    assert sizes.getvalue() == "2 6 6 6 6 "
    addresses = {model[0].requires_grad_(False).weight.data_ptr()}
    model[0].register_forward_pre_hook(lambda layer, _: addresses.add(layer.weight.data_ptr()))
    fit(model, val_data=BATCHES)
    assert addresses == {model[0].weight.data_ptr()}


def test_a_step_that_needs_the_whole_batch_is_tried_with_it():
    history = fit(nn.Linear(8, 4), val_data=BATCHES, step=lambda model, batch: model(batch[0].view(6, 8)).mean())
    assert history["outcome"] == "done"


def test_virtual_ranks_refuse_what_copies_would_lose():
    model = nn.Linear(8, 4)
    with pytest.raises(OptionsError, match=r"reaches the original.*ModelBuilder"):
        fit(model, step=lambda _, batch: model(batch[0]).mean(), comm=VirtualWorld(3))
    with pytest.raises(OptionsError, match=r"deepcopy fails.*ModelBuilder"):
        fit(Entangled(), comm=VirtualWorld(3))


def test_a_later_fit_draws_anew_on_the_same_split(tmp_path):
    def record(model, **options):
        draws = []

        def step(model, batch):
            if model.training:
                draws.append((batch[1].tolist(), torch.rand(()).item()))
            return model(batch[0]).mean()

        fit(model, (X, torch.arange(24)), step=step, batch=6, train_split=0.75, **options)
        return draws[-3:]

    def rows(draws):
        return sorted(row for batch, _ in draws for row in batch)

    model, twin = nn.Linear(8, 4), nn.Linear(8, 4)
    first, second = record(model), record(model)
    assert all(one[0] != other[0] and one[1] != other[1] for one, other in zip(first, second, strict=True))
    assert rows(first) == rows(second)
    assert record(model, seed=0) == record(twin) == first
    record(twin, epochs=1, checkpoint=tmp_path)
    assert record(nn.Linear(8, 4), restore=tmp_path) == second


def test_a_slow_start_says_what_it_is_doing(monkeypatch, capsys):
    monkeypatch.setattr(logs, "PATIENCE_SECONDS", 0.01)
    monkeypatch.setattr(logs.LOG, "isEnabledFor", lambda level: False)
    pauses = [0.2]

    def step(model, batch):
        time.sleep(pauses.pop() if pauses else 0)
        return model(batch[0]).mean()

    fit(nn.Linear(8, 4), step=step, verbose=True)
    assert "nnlo: trying the model on a few samples ..." in capsys.readouterr().err


def scale_gradient(weight):
    weight.grad.mul_(weight.factor)


def build_special(kind):
    """A model of which `copy.deepcopy` alone makes one that trains otherwise."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 4)).double()
    model[0].bias.requires_grad_(False)
    if kind == "scripted":
        return torch.jit.script(model)
    if kind == "traced":
        return torch.jit.trace(model, X.double())
    if kind == "scripted layer":
        model[0] = torch.jit.script(model[0])
    elif kind == "masked gradient":
        mask = torch.rand(6, 8) < 0.5
        model[0].weight.register_hook(lambda gradient: gradient * mask)
    elif kind == "clamped gradient":
        model[2].weight.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))
    elif kind == "accumulation hook":
        model[2].weight.register_post_accumulate_grad_hook(scale_gradient)
        model[2].weight.factor = 0.25
    return model


@pytest.mark.parametrize(
    "kind", ["scripted", "traced", "scripted layer", "masked gradient", "clamped gradient", "accumulation hook"]
)
def test_virtual_ranks_train_what_deepcopy_alone_would_change(kind):
    batches = DataLoader(TensorDataset(X.double(), Y), 6)
    plain, model = build_special(kind), build_special(kind)
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for x, y in batches:
        optimizer.zero_grad()
        F.cross_entropy(plain(x), y).backward()
        optimizer.step()
    nnlo.fit(model, batches, optimizer="sgd", lr=0.1, epochs=1, comm=VirtualWorld(4), verbose=False)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_virtual_ranks_refuse_a_gradient_hook_that_reads_the_original():
    model = nn.Linear(8, 4)
    model.weight.register_hook(lambda gradient: gradient + 0.1 * model.weight.detach())
    with pytest.raises(OptionsError, match=r"reaches the original.*ModelBuilder"):
        fit(model, comm=VirtualWorld(3))


def test_virtual_ranks_refuse_a_weight_that_a_scripted_layer_shares():
    model = nn.Sequential(torch.jit.script(nn.Linear(8, 8)), nn.Linear(8, 8))
    model[1].weight = model[0].weight
    with pytest.raises(OptionsError, match=r"'1.weight' is no longer tied.*ModelBuilder"):
        fit(model, comm=VirtualWorld(3))
