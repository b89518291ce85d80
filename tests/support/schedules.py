"""Trainings that resume with another schedule, and the plain loop that they have to equal."""

import math
import signal
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.optim import lr_scheduler as torchs

import nnlo
from tests.support import loops
from tests.support.loops import Alone, classify, running, take_step

SAMPLES = 12
BATCH = 4
STEPS = SAMPLES // BATCH


def warm_up_then_cosine(optimizer, length):
    parts = [torchs.LinearLR(optimizer, 0.1, total_iters=1), torchs.CosineAnnealingLR(optimizer, length - 1)]
    return torchs.SequentialLR(optimizer, parts, [1])


def chain(optimizer, length):
    return torchs.ChainedScheduler([torchs.ExponentialLR(optimizer, 0.9), torchs.PolynomialLR(optimizer, length)])


#: Each of torch's schedulers, for a run of `n` steps of the scheduler.
SCHEDULERS = {
    "CosineAnnealingLR": lambda o, n: torchs.CosineAnnealingLR(o, n),
    "LambdaLR": lambda o, n: torchs.LambdaLR(o, lambda step: 1 - step / n),
    "MultiplicativeLR": lambda o, n: torchs.MultiplicativeLR(o, lambda step: 0.8),
    "StepLR": lambda o, n: torchs.StepLR(o, n // 3, 0.5),
    "MultiStepLR": lambda o, n: torchs.MultiStepLR(o, [n // 2, n - 1], 0.5),
    "ConstantLR": lambda o, n: torchs.ConstantLR(o, 0.5, n - 1),
    "LinearLR": lambda o, n: torchs.LinearLR(o, 1.0, 0.0, n),
    "ExponentialLR": lambda o, n: torchs.ExponentialLR(o, 0.1 ** (1 / n)),
    "PolynomialLR": lambda o, n: torchs.PolynomialLR(o, n, 2),
    "SequentialLR": warm_up_then_cosine,
    "ChainedScheduler": chain,
    "CyclicLR": lambda o, n: torchs.CyclicLR(o, 0.01, 0.1, n // 2),
    "OneCycleLR": lambda o, n: torchs.OneCycleLR(o, 0.1, n, pct_start=0.4),
    "CosineAnnealingWarmRestarts": lambda o, n: torchs.CosineAnnealingWarmRestarts(o, n // 3, 2),
    # No loss improves by the threshold, so each epoch but the first is a bad one.
    "ReduceLROnPlateau": lambda o, n: torchs.ReduceLROnPlateau(o, "min", 0.5, 1, 100, "abs"),
}
WITHOUT_HORIZON = {"MultiplicativeLR", "ReduceLROnPlateau"}


@dataclass
class Script:
    """A training of `epochs` epochs, with one of `SCHEDULERS`, or none, that is made for `horizon` epochs."""

    name: str | None
    epochs: int
    horizon: int | None = None
    lr: float = 0.1
    interval: str = "epoch"

    def make_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=self.lr, momentum=0.5)

    def make_scheduler(self, optimizer):
        length = (self.horizon or self.epochs) * (STEPS if self.interval == "step" else 1)
        return self.name and SCHEDULERS[self.name](optimizer, length)

    def fit(self, folder, has_objects=False, **options):
        """The weights after `fit`."""
        model = loops.network()
        given: dict[str, Any] = {"optimizer": "sgd", "lr": self.lr, "optimizer_params": {"momentum": 0.5}}
        if has_objects:
            given = {"optimizer": self.make_optimizer(model)}
        if self.name:
            given["scheduler"] = self.make_scheduler(given["optimizer"]) if has_objects else self.make_scheduler
            given["scheduler_interval"] = self.interval
        given |= {"checkpoint": folder, "restore": "auto", "verbose": False, "step": classify}
        nnlo.fit(model, loops.batches(BATCH, SAMPLES), epochs=self.epochs, **given, **options)
        return model.state_dict()

    def loop(self, folder, stop=None, **options):
        """The weights after a custom loop, which is preempted in the step `stop`."""
        model = loops.network()
        with running(checkpoint=folder, restore="auto", **options) as run:
            optimizer = self.make_optimizer(model)
            objects = run.prepare(model, optimizer, self.make_scheduler(optimizer), loops.batches(BATCH, SAMPLES))
            for _ in run.epochs(self.epochs):
                self._train_epoch(run, *objects, stop=stop)
            return model.state_dict()

    def _train_epoch(self, run, model, optimizer, scheduler, loader, stop=None):
        for batch in loader:
            take_step(run, model, optimizer, batch)
            if scheduler and self.interval == "step":
                scheduler.step()
            if stop is not None and run.step == stop:
                signal.raise_signal(signal.SIGUSR1)
        if scheduler and self.interval == "epoch":
            scheduler.step(*[1.0] * (self.name == "ReduceLROnPlateau"))

    def list_settings(self):
        """The rate and the momentum of each step in a plain loop."""
        model = loops.network()
        optimizer = self.make_optimizer(model)
        scheduler = self.make_scheduler(optimizer)
        group = optimizer.param_groups[0]
        settings = []
        optimizer.register_step_pre_hook(lambda *_: settings.append({key: group[key] for key in ("lr", "momentum")}))
        for _ in range(self.epochs):
            self._train_epoch(Alone(), model, optimizer, scheduler, loops.batches(BATCH, SAMPLES))
        return settings


def train_plainly(first: Script, second: Script, steps: float = math.inf) -> dict[str, torch.Tensor]:
    """The weights after the first script's steps, at most `steps`, and then the second script's from there on."""
    settings = [entry for step, entry in enumerate(first.list_settings()) if step < steps]
    settings += second.list_settings()[len(settings) :]
    model: nn.Module = loops.network()
    optimizer = first.make_optimizer(model)
    for entry, batch in zip(settings, loops.cycle(loops.batches(BATCH, SAMPLES)), strict=False):
        optimizer.param_groups[0].update(entry)
        take_step(Alone(), model, optimizer, batch)
    return model.state_dict()
