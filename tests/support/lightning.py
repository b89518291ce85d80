"""A module of Lightning's if that is installed, and else of a small double."""

import sys
from types import SimpleNamespace

import pytest
from torch import nn

import nnlo
from tests.support.script_objects import Batches


class _Double(nn.Module):
    logger = None
    loggers = ()
    on_train_epoch_start = on_train_end = validation_step = None
    trainer = property(lambda self: self._trainer)
    global_rank = property(lambda self: self._trainer.global_rank)
    local_rank = property(lambda self: self._trainer.local_rank)
    current_epoch = property(lambda self: self._trainer.current_epoch)
    global_step = property(lambda self: self._trainer.global_step)

    def __init__(self):
        super().__init__()
        self._trainer = None

    def __getstate__(self):
        return vars(self) | {"_trainer": None}

    def log(self, name, value):
        assert self._trainer.barebones


try:
    import pytorch_lightning as lightning
except ImportError:
    lightning = SimpleNamespace(LightningModule=_Double)


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = nn.Linear(3, 1).double()

    def training_step(self, batch, index):
        loss = (self.line(batch[0]) - batch[1]).square().mean()
        self.log("loss", loss)
        return loss

    validation_step = training_step

    def on_train_epoch_start(self):
        raise AssertionError("nnlo calls no hook")


def fit_recording(read=lambda model: (model.current_epoch, model.global_step), **options):
    """What `read` gives in each training step of this process; the trials come first."""
    seen = []

    def step(model, batch):
        if model.training:
            seen.append(read(model))
        return model.training_step(batch, 0)

    net = Net()
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "pytorch_lightning", lightning)
        try:
            nnlo.fit(net, Batches(), Batches(), step=step, optimizer="sgd", **options)
        finally:
            assert vars(net)["_trainer"] is None
    return seen
