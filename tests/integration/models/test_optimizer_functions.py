"""Optimizer functions in Lightning's forms, and for TorchScript, against plain loops."""

import io

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.torchscript import needs_torchscript

X = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :2].sin())


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


def fit(optimizer, model=None, batch=4, **options):
    model = build() if model is None else model
    defaults = {"epochs": 4, "verbose": False} | ({} if "step" in options else {"loss": "mse"})
    nnlo.fit(model, DataLoader(DATA, batch), DATA, optimizer=optimizer, **defaults | options)
    return list(model.parameters())


def step(model, batch, optimizers):
    model.zero_grad()
    loss = mse_loss(model(batch[0]), batch[1])
    loss.backward()
    for optimizer in optimizers:
        optimizer.step()
    return loss


def train_plainly(model, optimizers, after_step=lambda number: None, after_epoch=lambda: None):
    for epoch in range(4):
        for number, batch in enumerate(DataLoader(DATA, 4), 3 * epoch + 1):
            step(model, batch, optimizers)
            after_step(number)
        after_epoch()
    return list(model.parameters())


def halving(model):
    optimizer = SGD(model.parameters(), 0.1, momentum=0.5)
    return optimizer, StepLR(optimizer, 1, 0.5)


@pytest.mark.parametrize(
    "form",
    [
        lambda optimizer, scheduler: (optimizer, scheduler),
        lambda optimizer, scheduler: ([optimizer], [scheduler]),
        lambda optimizer, scheduler: {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "unused"},
        lambda optimizer, scheduler: [{"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler}}],
    ],
)
def test_a_returned_scheduler_steps_after_each_epoch(form):
    model = build()
    optimizer, scheduler = halving(model)
    expected = train_plainly(model, [optimizer], after_epoch=scheduler.step)
    torch.testing.assert_close(fit(lambda model: form(*halving(model))), expected)


@pytest.mark.parametrize("options", [{"synchronous": True}, {"mode": "allreduce"}])
@pytest.mark.parametrize(
    "schedule",
    [lambda optimizer: OneCycleLR(optimizer, 0.1, 12), lambda optimizer: LambdaLR(optimizer, lambda step: step / 12)],
)
def test_two_workers_follow_the_interval_step(schedule, options):
    def configure(model):
        optimizer = Adam(model.parameters(), 0.05)
        return [optimizer], [{"scheduler": schedule(optimizer), "interval": "step"}]

    model = build()
    optimizers, (config,) = configure(model)
    expected = train_plainly(model, optimizers, lambda number: config["scheduler"].step())
    torch.testing.assert_close(fit(configure, batch=2, comm=VirtualWorld(3), **options), expected)


def test_the_default_mode_counts_steps_as_for_a_scheduler_function():
    def configure(model):
        optimizer, scheduler = halving(model)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    given = {"scheduler": lambda optimizer: StepLR(optimizer, 1, 0.5), "scheduler_interval": "step"}
    expected = fit(lambda model: SGD(model.parameters(), 0.1, momentum=0.5), comm=VirtualWorld(4), **given)
    torch.testing.assert_close(fit(configure, comm=VirtualWorld(4)), expected)


def test_several_schedulers_resume_with_their_frequency_and_monitor(tmp_path):
    def configure(model):
        optimizer, scheduler = halving(model)
        plateau = {"scheduler": ReduceLROnPlateau(optimizer, "max", 0.7, patience=1), "monitor": "val_loss"}
        return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": 4}, plateau]

    model = build()
    optimizers, (stepwise, plateau) = configure(model)
    expected = train_plainly(
        model,
        optimizers,
        lambda number: number % 4 or stepwise["scheduler"].step(),
        lambda: plateau["scheduler"].step(mse_loss(model(X), DATA.tensors[1]).item()),
    )
    fit(configure, epochs=2, checkpoint=tmp_path)
    torch.testing.assert_close(fit(configure, restore=tmp_path), expected)


def test_one_optimizer_of_a_manual_step_has_a_scheduler():
    def configure(model):
        second, scheduler = halving(model[2])
        return [Adam(model[0].parameters()), second], [scheduler]

    model = build()
    optimizers, (scheduler,) = configure(model)
    torch.testing.assert_close(fit(configure, step=step), train_plainly(model, optimizers, after_epoch=scheduler.step))


@pytest.mark.parametrize(
    ("entries", "options", "said"),
    [
        ({"monitor": "val/loss"}, {}, "'val/loss': choose one of loss, val_loss"),
        ({"intervall": "step"}, {}, "the key 'intervall'"),
        ({"interval": "batch"}, {}, "write 'epoch' or 'step'"),
        ({}, {"lr": 0.3}, "set the learning rate in that function"),
        ({}, {"schedule": "plateau"}, "the run has another"),
    ],
)
def test_what_would_have_no_effect_is_refused(entries, options, said):
    def configure(model):
        optimizer = Adam(model.parameters())
        return [optimizer], [{"scheduler": ReduceLROnPlateau(optimizer), **entries}]

    with pytest.raises(OptionsError, match=said):
        fit(configure, **options)


@pytest.mark.sampled(3)
@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("optimizer", [lambda model: torch.optim.NAdam(model.parameters()), "nadam"])
@pytest.mark.parametrize(
    "convert",
    [
        lambda model: torch.jit.script(model),
        lambda model: torch.jit.trace(model, X),
        lambda model: torch.jit.load(io.BytesIO(torch.jit.script(model).save_to_buffer())),
        lambda model: nn.Sequential(torch.jit.script(model)),
    ],
    ids=["scripted", "traced", "loaded", "part"],
)
def test_torchscript_trains_with_any_optimizer(convert, optimizer):
    model = build()
    expected = train_plainly(model, [torch.optim.NAdam(model.parameters())])
    torch.testing.assert_close(fit(optimizer, convert(build())), expected)
