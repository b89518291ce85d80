"""The passes before the first step keep what lazy layers initialise, and differentiate nothing in eval mode."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.model.inspect import state

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(16, 5, 4, generator=GENERATOR)
Y = torch.randn(16, 4, generator=GENERATOR)


def fit(model, data=(X, Y), **options):
    options = {"batch": 8, "epochs": 1, "split_batches": True, "verbose": False} | options
    return nnlo.fit(model, data, comm=VirtualWorld(3), **options)


class LateLinear(nn.Module):
    """As in torch_geometric, only the weight is lazy, but the first pass fills the other parameters too."""

    def __init__(self):
        super().__init__()
        self.weight = nn.UninitializedParameter()
        self.bias = nn.Parameter(torch.full((4,), torch.nan))
        self.norm = nn.LayerNorm(4)

    def forward(self, x):
        if nn.parameter.is_lazy(self.weight):
            self.weight.materialize((4, x.shape[-1]))
            for parameter in self.parameters():
                nn.init.constant_(parameter, 0.25)
        return self.norm(F.linear(x[:, 0], self.weight, self.bias))


def test_all_that_a_lazy_layer_initialises_stays():
    model, plain = LateLinear(), LateLinear()
    fit(model, loss="mse", optimizer="sgd", lr=0.01, batch=16)
    F.mse_loss(plain(X), Y).backward()
    torch.optim.SGD(plain.parameters(), 0.01).step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def refuse_backward(gradient):
    raise SystemExit("a backward pass in eval mode")  # which no trial takes for a failure of the model


class StrictLSTM(nn.LSTM):
    """As with cuDNN, it has no backward pass in eval mode."""

    def forward(self, x):
        output = super().forward(x)[0]
        if output.requires_grad and not self.training:
            output.register_hook(refuse_backward)
        return output


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = StrictLSTM(4, 4, 2, batch_first=True, dropout=0.5)
        self.head = nn.LazyLinear(4)
        self.unused = nn.Linear(1, 1)

    def forward(self, x):
        return self.head(F.dropout(self.rnn(x)[:, -1], training=self.training))


class RecurrentWithLoss(Recurrent):
    def forward(self, x, labels):
        return {"loss": F.mse_loss(super().forward(x), labels)}


def penalise_slopes(model, batch):
    x = batch[0].clone().requires_grad_()
    (slopes,) = torch.autograd.grad(model(x).sum(), x)
    return F.mse_loss(model(x + slopes), batch[1])


def step_manually(model, batch, optimizers):
    loss = F.mse_loss(model(batch[0]), batch[1])
    optimizers.zero_grad()
    loss.backward()
    optimizers.step()
    return loss


JOBS = {
    "unused weights": {"loss": "mse", "checkpoint": "saved", "restore": "auto"},
    "amp": {"loss": "mse", "amp": "bf16"},
    "own loss": {"data": {"x": X, "labels": Y}},
    "derivative": {"step": penalise_slopes},
    "manual": {"step": step_manually, "optimizer": lambda net: torch.optim.SGD(net.parameters()), "val_data": (X, Y)},
}


@pytest.mark.parametrize("name", JOBS)
def test_no_recurrent_layer_is_differentiated_in_eval_mode(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)  # whose LSTM needs a CPU with bfloat16
    model = RecurrentWithLoss() if name == "own loss" else Recurrent()
    before = model.rnn.weight_hh_l0.clone()
    fit(model, **JOBS[name])
    assert not torch.equal(model.rnn.weight_hh_l0, before)
    assert model.rnn.dropout == 0.5


def test_a_worker_copies_its_weights_once(monkeypatch):
    copied = []

    class Counted(state.SavedTensor):
        def __init__(self, tensor, **options):
            copied.append(tensor)
            super().__init__(tensor, **options)

    monkeypatch.setattr(state, "SavedTensor", Counted)
    fit(nn.Linear(4, 4, bias=False), (X[:, 0], Y), loss=lambda output, labels: (output - labels).abs().sum())
    assert len(copied) == 2


def test_a_hidden_write_to_large_weights_is_undone_at_the_end():
    model = nn.Linear(256, 256)
    before = model.weight.clone()
    with state.SavedState(model) as saved, saved.undoing():
        model.weight.data.mul_(2)
    assert torch.equal(model.weight, before)
