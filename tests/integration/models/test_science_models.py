"""Models that take derivatives or end in squeeze() train, validate and predict as in plain torch."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError

X = torch.randn(9, 3, generator=torch.Generator().manual_seed(0))
SIGNS = (X[:, 0] > 0).float()


class Potential(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))


class Forces(Potential):
    def forward(self, positions):
        positions.mul_(2).requires_grad_()
        return -torch.autograd.grad(super().forward(positions).sum(), positions, create_graph=self.training)[0]


class Squeezing(nn.Linear):
    def forward(self, x):
        return super().forward(x).squeeze()


def fit(model, y, batch=4, **options):
    loader = DataLoader(TensorDataset(X, y), batch)
    return nnlo.fit(model, loader, loader, optimizer="sgd", lr=0.1, epochs=2, verbose=False, **options)["epochs"][-1]


def train_plainly(model, y, step):
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        for batch in DataLoader(TensorDataset(X, y), 4):
            optimizer.zero_grad()
            step(model, batch).backward()
            optimizer.step()
    return model


@pytest.mark.parametrize("workers", [1, 2])
def test_forces_are_validated(workers):
    model = Forces()
    plain = train_plainly(model, -X, lambda model, batch: F.mse_loss(model(batch[0]), batch[1]))
    options = {"comm": VirtualWorld(3), "mode": "allreduce"} if workers == 2 else {}
    last = fit(model, -X, 4 // workers, loss="mse", metrics=["mae"], **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert last["val_mae"] == pytest.approx(F.l1_loss(plain(X.clone()), -X).item(), rel=1e-5)


def test_forces_are_predicted_from_inputs_that_are_scaled_once():
    model = Forces()
    forces = nnlo.predict(model, X.clone(), batch=4)
    torch.testing.assert_close(forces, model(X.clone()))
    assert not forces.requires_grad


def residual(model, batch):
    points = batch[0].requires_grad_()
    slopes = torch.autograd.grad(model(points).sum(), points, create_graph=True)[0]
    return F.mse_loss(slopes, batch[1])


def residual_by_backward(model, batch):
    model(batch[0].requires_grad_()).sum().backward()
    return F.mse_loss(batch[0].grad, batch[1])


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
@pytest.mark.parametrize("validation_step", [None, residual_by_backward])
def test_a_step_with_derivatives_is_validated(validation_step, mode):
    model = Potential()
    plain = train_plainly(model, -X, residual)
    last = fit(model, -X, step=residual, validation_step=validation_step, mode=mode)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert last["val_loss"] == pytest.approx(residual(plain, (X.clone(), -X)).item(), rel=1e-5)


@pytest.mark.parametrize(
    ("outputs", "y", "options", "reference"),
    [
        (1, X[:, 0], {"loss": "mse", "metrics": ["mae"]}, F.mse_loss),
        (1, X[:, :1], {"loss": "mse", "sample_weights": [2.0] * 9}, F.mse_loss),
        (3, -X, {"loss": "mae"}, F.l1_loss),
        (3, X.argmax(1), {}, F.cross_entropy),
        (1, SIGNS, {"loss": nn.BCEWithLogitsLoss(), "metrics": ["auc"]}, F.binary_cross_entropy_with_logits),
        (
            1,
            SIGNS,
            {"loss": lambda output, y: F.binary_cross_entropy_with_logits(output, y.squeeze()), "metrics": ["mae"]},
            F.binary_cross_entropy_with_logits,
        ),
    ],
)
def test_a_squeezed_output_takes_a_last_batch_of_one(outputs, y, options, reference):
    model = Squeezing(3, outputs)
    plain = train_plainly(model, y, lambda model, batch: reference(model(batch[0]), batch[1].squeeze()))
    last = fit(model, y, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert last["val_loss"] == pytest.approx(reference(plain(X), y.squeeze()).item(), rel=1e-5)


@pytest.mark.parametrize(("trains", "start"), [(False, ""), (True, "in validation, with eval mode, ")])
def test_an_exception_in_the_model_is_not_blamed_on_an_option(trains, start):
    class Faulty(Potential):
        def forward(self, x):
            return super().forward(x) if trains and self.training else {}["gain"]

    said = rf"^{start}the model fails on .*'gain' in test_science_models.py, line \d+\): correct the model"
    with pytest.raises(OptionsError, match=said):
        fit(Faulty(), SIGNS, loss="mse")
