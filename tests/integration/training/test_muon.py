"""--optimizer muon, against a plain loop with torch's Muon and AdamW."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

import nnlo
from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.optim.muon import create_muon
from tests.support.jobs import Batches, cut, labelled, on_one_host, same_bits, train_here
from tests.support.versions import TORCH_MUON, needs_muon

pytestmark = needs_muon
BATCHES = cut(*labelled(24), [4] * 6)
MATRICES = ("line.weight", "plane.weight", "space.weight", "first.weight", "output.weight")


class Mixed(nn.Module):
    """Has every kind of parameter."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(2, 8)
        self.line = nn.Conv1d(2, 2, 3, padding=1)
        self.plane = nn.Conv2d(2, 2, 3, padding=1)
        self.space = nn.ConvTranspose3d(2, 2, (1, 1, 3), padding=(0, 0, 1))
        self.first = nn.Linear(8, 8)
        self.tied = nn.Linear(8, 8)
        self.tied.weight = self.first.weight
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.unused = nn.Linear(8, 8)
        self.output = nn.Linear(8, 4)
        self.gain = nn.Parameter(torch.tensor(1.0))

    def forward(self, x):
        x = self.line((x + self.table((x[:, 0] > 0).long())).view(-1, 2, 4))
        x = self.space(self.plane(x.view(-1, 2, 2, 2)).unsqueeze(2))
        return self.gain * self.output(self.frozen(self.tied(self.first(x.flatten(1)).tanh())))


def plain_loop(model, matrix_names, lr=0.004):
    matrices = {model.get_parameter(name): model.get_parameter(name).detach().flatten(1) for name in matrix_names}
    optimizers = [torch.optim.AdamW([each for each in model.parameters() if each not in matrices], lr)]
    if matrices:
        optimizers.append(torch.optim.Muon(matrices.values(), lr, 0.01, 0.8, adjust_lr_fn="match_rms_adamw"))
    for x, y in BATCHES * 2:
        model.zero_grad()
        functional.cross_entropy(model(torch.as_tensor(x)), torch.as_tensor(y)).backward()
        for parameter, matrix in matrices.items():
            matrix.grad = parameter.grad.flatten(1)
        for optimizer in optimizers:
            optimizer.step()
    return dict(model.state_dict())


@pytest.mark.parametrize(
    ("world", "settings", "options"),
    [
        (partial(VirtualWorld, 2), {"optimizer": "muon"}, {}),
        (partial(on_one_host, 2), {"optimizer": "muon"}, {}),
        (partial(VirtualWorld, 4), {"optimizer": "muon"}, {"num_servers": 3}),
        (partial(VirtualWorld, 2), {"optimizer": "muon", "mode": "allreduce"}, {}),
        (partial(VirtualWorld, 2), {"mode": "local", "worker_optimizer": "muon", "sync_every": 2}, {}),
    ],
    ids=["messages", "shared", "servers", "allreduce", "local"],
)
def test_it_trains_and_resumes_as_the_plain_loop(world, settings, options, tmp_path):
    def train(**more):
        return train_here(world(), Batches(BATCHES), Algo(**settings), Mixed, **options, **more).state

    train(checkpoint=tmp_path)
    torch.testing.assert_close(train(epochs=2, restore=tmp_path), plain_loop(Mixed(), MATRICES), rtol=0, atol=1e-4)


def test_fit_without_a_matrix_is_adamw():
    def make():
        return nn.LayerNorm(8)

    model = make()
    loader = torch.utils.data.DataLoader(list(zip(*labelled(24), strict=True)), batch_size=4)
    nnlo.fit(model, loader, optimizer="muon", lr=0.1, epochs=2, verbose=False)
    torch.testing.assert_close(dict(model.state_dict()), plain_loop(make(), (), lr=0.1))


def test_a_convolution_with_its_channels_last_takes_the_same_step():
    layers = [nn.Conv2d(3, 4, 2), nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)]
    layers[1].load_state_dict(layers[0].state_dict())
    for layer in layers:
        layer.weight.grad = layer.weight.detach().square()
        create_muon(layer, list(layer.parameters()), {}).step()
    assert same_bits(*(layer.state_dict() for layer in layers))


@pytest.mark.parametrize(
    ("algo", "message"),
    [(partial(Algo, "muon", momentum=-1), "momentum should be"), (partial(Algo, TORCH_MUON), "only supports 2D")],
)
def test_torch_refuses_bad_settings_and_its_own_class_stays_itself(algo, message):
    with pytest.raises(OptionsError, match=message):
        train_here(None, Batches(BATCHES), algo(), Mixed)
