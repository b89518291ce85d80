"""A model and steps for the tests of `micro_batch`, and their training in plain torch."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

#: Batches of 16 have unequal parts on three workers, and the last batch of 3 leaves two of them nothing.
SAMPLES = 35
BATCH = 16


def batches(size=BATCH):
    x = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    return DataLoader(TensorDataset(x, x[:, :3].argmax(1), torch.arange(SAMPLES)), size)


class Network(nn.Module):
    """Notes the most samples that it has got at once. Only some samples reach `rare`, and none `unused`."""

    def __init__(self, *layers):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 8), *layers, nn.Tanh(), nn.Linear(8, 3))
        self.rare = nn.Linear(3, 3)
        self.unused = nn.Linear(3, 3)
        self.temperature = nn.Parameter(torch.zeros(()))
        self.double()
        self.register_forward_pre_hook(_note_size)

    def forward(self, x):
        return self.layers(x)


SIZES = []


def _note_size(_, inputs):
    SIZES.append(len(inputs[0]))


def dice(output, y):
    scores = output.softmax(1)
    truth = F.one_hot(y, 3)
    return 1 - ((2 * (scores * truth).sum(0) + 1) / ((scores + truth).sum(0) + 1)).mean()


def mean(model, batch):
    output = model(batch[0])
    return {"loss": F.cross_entropy(output, batch[1]), "size": output.abs().mean()}


def masked(model, batch):
    """Whole micro-batches have no counted label."""
    labels = batch[1].masked_fill(batch[2] % 8 >= 3, -100)
    return {"loss": F.cross_entropy(model(batch[0]), labels), "samples": (labels != -100).sum()}


def branched(model, batch):
    output = model(batch[0])
    is_rare = batch[2] % 16 == 0
    if is_rare.any():
        output = torch.where(is_rare[:, None], model.rare(output), output)
    return F.cross_entropy(output, batch[1])


def gathered(model, batch):
    """Has a learnt temperature, a mean over the worker's own rows, and a number beside the gather."""
    own = model(batch[0])
    output, labels, scale = nnlo.gather((own, batch[1], model.temperature.exp()))
    return {"loss": dice(scale * output, labels) + 0.1 * own.square().mean(), "size": own.abs().mean()}


def two_gathers(model, batch):
    first = nnlo.gather(model(batch[0]))
    second = nnlo.gather(model(batch[0].flip(1)))
    return F.cross_entropy(first @ second.T, torch.arange(len(first))) + dice(first, nnlo.gather(batch[1]))


def centred(model, batch):
    output = model(batch[0])
    output = model.rare(output - nnlo.gather(output).square().mean(0))
    return dice(*nnlo.gather((output, batch[1])))


def counted(model, batch):
    """Gathers only what has no gradient."""
    share = nnlo.gather(batch[1] == 0).double().mean()
    return F.cross_entropy(model(batch[0]), batch[1]) * (1 + share)


def forces(model, batch):
    x = batch[0].requires_grad_()
    (slopes,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
    return nnlo.gather(slopes).norm()


STEPS = {step.__name__: step for step in (mean, masked, branched, gathered, two_gathers, centred, counted, forces)}


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.01)


def train_plainly(model, step, epochs=2):
    """Returns the means of the last epoch's numbers."""
    optimizer = make_optimizer(model)
    for _ in range(epochs):
        totals = {}
        weights = 0
        for batch in batches():
            optimizer.zero_grad()
            result = step(model, batch)
            result = dict(result) if isinstance(result, dict) else {"loss": result}
            result["loss"].backward()
            optimizer.step()
            weight = int(result.pop("samples", len(batch[0])))
            weights += weight
            totals = {name: totals.get(name, 0) + weight * value.item() for name, value in result.items()}
    SIZES.clear()
    return {name: total / weights for name, total in totals.items()}


def assert_exact(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-9, rtol=1e-9)
