"""Programs that cross each cause for which a step is repeated or taken back with each kind of state."""

from __future__ import annotations

import copy

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

BATCH = 8
EPOCHS = 2
#: The batch in which a cause occurs, from 0.
ODD_BATCH = 4


# Each kind gets the new model. It returns what a training pass calls with the model and its input, for a factor.


def closure_counter(model):
    calls = 0

    def advance(model, x):
        nonlocal calls
        calls += 1
        return min(1, calls / 8)

    return advance


class WarmUp:
    def __init__(self):
        self.steps = 0

    def tick(self):
        self.steps += 1
        return self.steps


def counter_of_a_late_gate(model):
    warm_up = WarmUp()
    return lambda model, x: 2 if warm_up.tick() > 8 else 1


def number_attribute(model):
    model.steps = 0

    def advance(model, x):
        model.steps += 1
        return model.steps / 8

    return advance


def tensor_attribute(model):
    model.written, model.replaced = model.last.bias.new_zeros(()), model.last.bias.new_zeros(2)

    def advance(model, x):
        model.written += 0.05
        model.replaced = 0.9 * model.replaced + 0.1
        return model.written + model.replaced.sum()

    return advance


def buffers(model):
    model.register_buffer("steps", torch.tensor(0))
    model.register_buffer("level", model.last.bias.new_zeros(()))

    def advance(model, x):
        model.steps += 1
        model.level = 0.9 * model.level + 0.1
        return model.steps / 16 + model.level

    return advance


def teacher(model):
    network = copy.deepcopy(model.first).requires_grad_(False)

    def advance(model, x):
        for own, student in zip(network.parameters(), model.first.parameters(), strict=True):
            own.data.lerp_(student.data, 0.5)
        return 1 + 4 * (network.weight - model.first.weight.detach()).sum()

    return advance


def generator(model):
    own = torch.Generator().manual_seed(0)
    return lambda model, x: 0.5 + torch.rand((), generator=own)


def batch_in_place(model):
    def advance(model, x):
        x.mul_(0.5)
        return 1

    return advance


def frozen_layer(model):
    model.steps = 0

    def advance(model, x):
        model.steps += 1
        if model.steps in (1, 4, 7):
            model.first.requires_grad_(model.steps == 4)
        return 1

    return advance


def list_as_counter(model):
    seen = []

    def advance(model, x):
        seen.append(None)
        return len(seen) / 8

    return advance


KINDS = [
    closure_counter,
    counter_of_a_late_gate,
    number_attribute,
    tensor_attribute,
    buffers,
    teacher,
    generator,
    batch_in_place,
    frozen_layer,
    list_as_counter,
]
#: A skipped step advances these, as it does in a loop that leaves out only the optimizer's step.
COUNTING = [closure_counter, counter_of_a_late_gate, number_attribute, generator, frozen_layer]

#: The options of `fit` for each cause.
CAUSES = {
    "probes": {},
    "overflow": {"amp": "fp16"},
    "micro-batches": {"micro_batch": 2},
    "nan": {},
    "resume": {},
    "empty part": {},
    "new form": {},
    "other terms": {},
    "unjoinable": {},
    "other layers": {},
    "fullgraph": {},
}
ON_ONE_RANK = list(CAUSES)[:5]


def choose_dtype(cause):
    return torch.float32 if cause == "overflow" else torch.float64


def overflow(gradient):
    return gradient * torch.inf if gradient.abs().max() > 3000 else gradient


def root_of_mean(output, labels):
    return (output - labels).square().mean().sqrt()


def build(cause, kind, device="cpu"):
    """Return a model, and the arguments of `fit` that compute its loss."""

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.last = nn.Linear(4, 4), nn.Linear(4, 2)
            self.norm = nn.BatchNorm1d(4) if cause in ("other layers", "fullgraph") else nn.Identity()

        @torch.autocast(torch.device(device).type, enabled=False)
        def forward(self, x):
            is_flagged = x[:, 0] > 10
            factor = advance(self, x) if self.training else 1
            hidden = self.first(x).tanh()
            if cause == "fullgraph":
                hidden = torch.compile(self.norm, backend="eager", fullgraph=True)(hidden)
            if cause == "other layers" and is_flagged.any():
                hidden = hidden.index_put((is_flagged,), self.norm(hidden[is_flagged]))
            output = self.last(hidden) * factor
            if cause == "overflow" and output.requires_grad:
                output.register_hook(overflow)
            return output.repeat(1, 2) if cause == "unjoinable" and is_flagged.any() else output

    def step(model, batch):
        x, y = batch
        is_flagged = x[:, 0] > 10
        output = model(x)
        loss = F.mse_loss(output, y)
        if cause in ("new form", "other terms") and is_flagged.any():
            return loss + (output.abs().sum(1) * is_flagged).mean()
        return loss

    torch.manual_seed(0)
    model = Model().to(device, choose_dtype(cause))
    advance = kind(model)
    return model, {"loss": root_of_mean} if cause == "unjoinable" else {"step": step}


def make_loader(cause):
    numbers = torch.Generator().manual_seed(1)
    x = torch.randn(6 * BATCH + (2 if cause == "empty part" else 0), 4, generator=numbers).to(choose_dtype(cause))
    y = x[:, :1] * x[:, 1:2] if cause == "unjoinable" else x[:, :2] * x[:, 2:]
    first = ODD_BATCH * BATCH
    if cause == "nan":
        x[first + BATCH - 1, 1] = torch.nan
    if cause in ("new form", "other terms", "unjoinable", "other layers"):
        x[first : first + (BATCH if cause == "new form" else 3), 0] = 11
    return DataLoader(TensorDataset(x, y), BATCH)


def train_plainly(cause, kind):
    model, objective = build(cause, kind)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(EPOCHS):
        for x, y in make_loader(cause):
            if x.isnan().any() and kind not in COUNTING:
                continue
            optimizer.zero_grad()
            loss = objective["step"](model, (x, y)) if "step" in objective else root_of_mean(model(x), y)
            if loss.isfinite():
                loss.backward()
                optimizer.step()
    return model


def check(cause, kind, folder, **options):
    """Assert that `fit` gives the model of a plain loop, and return its history."""
    options |= {"optimizer": "sgd", "lr": 0.1, "verbose": False, **CAUSES[cause]}
    if cause == "resume":
        options |= {"checkpoint": folder, "restore": "auto"}
    for epochs in (1, EPOCHS) if cause == "resume" else (EPOCHS,):
        model, objective = build(cause, kind, options.get("device", "cpu"))
        history = nnlo.fit(model, make_loader(cause), epochs=epochs, **objective, **options)
    tolerance = 1e-5 if cause == "overflow" else 1e-9
    torch.testing.assert_close(
        model.cpu().state_dict(), train_plainly(cause, kind).state_dict(), rtol=0, atol=tolerance
    )
    assert [entry["refused"] for entry in history["epochs"]] == [cause == "nan"] * EPOCHS
    assert any("whole" in text for text in history.get("warnings", [])) == (cause == "unjoinable")
    if cause == "fullgraph":
        torch.compiler.reset()
    return history
