"""The speed of a steady step on one device, through each of nnlo's interfaces, against a tuned plain loop.

    python benchmarks/step.py --device cuda
    python benchmarks/step.py --models trigger --ways tuned fit --extra scheduler

The tuned loop has its data on the device, a fused Adam and no `.item()`. All ways shuffle the same random data, each
in a process of its own. The clock is read after each lap of steps, once the device has ended them. The figure is that
of the fastest lap after the first two. With `--extra`, `tuned` and `fit` also have `OneCycleLR` or an EMA.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from helpers.launch import PYTHON, figures
from helpers.paired import interleaved, report
from helpers.quick import parse_with_quick
from helpers.step_models import MODELS
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.drivers import TrainingDriver

SPEED = "samples/s"
LAPS_IN_EPOCH = 4
LR = 1e-3
DECAY = 0.99


class Training:
    """One model's training, with a method for each way to run it."""

    def __init__(self, model: str, device: str, epochs: int, extra: str) -> None:
        torch.manual_seed(0)
        self.spec = MODELS[model]
        self.device = torch.device(device)
        self.epochs = epochs
        self.extra = extra
        self.data = self.spec.make_data(LAPS_IN_EPOCH * self.spec.lap * self.spec.batch)
        self.steps = 0
        self.times: list[float] = []

    def build(self) -> nn.Module:
        model = self.spec.build()
        model.register_forward_pre_hook(lambda *_: self.count_step())
        return model

    def count_step(self) -> None:
        self.steps += 1
        if self.steps % self.spec.lap == 0:
            torch.get_device_module(self.device).synchronize()
            self.times.append(time.perf_counter())

    def make_scheduler(self, optimizer: torch.optim.Optimizer) -> OneCycleLR:
        return OneCycleLR(optimizer, LR, total_steps=self.epochs * LAPS_IN_EPOCH * self.spec.lap)

    def make_loader(self) -> DataLoader[Any]:
        return DataLoader(TensorDataset(*self.data), self.spec.batch, True, pin_memory=self.device.type != "cpu")

    def tuned(self, wrap: Any = lambda model: model) -> None:
        model = wrap(self.build().to(self.device))
        x, y = (tensor.to(self.device) for tensor in self.data)
        optimizer = torch.optim.Adam(model.parameters(), LR, fused=True)
        scheduler = self.make_scheduler(optimizer) if self.extra == "scheduler" else None
        average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(DECAY)) if self.extra == "ema" else None
        for _ in range(self.epochs):
            for rows in torch.randperm(len(x), device=self.device).split(self.spec.batch):
                optimizer.zero_grad()
                F.cross_entropy(model(x.index_select(0, rows)), y.index_select(0, rows)).backward()
                optimizer.step()
                if scheduler:
                    scheduler.step()
                if average:
                    average.update_parameters(model)

    def loader(self) -> None:
        model = self.build().to(self.device)
        optimizer = torch.optim.Adam(model.parameters(), LR)
        for _ in range(self.epochs):
            for batch in self.make_loader():
                x, y = (tensor.to(self.device, non_blocking=True) for tensor in batch)
                optimizer.zero_grad()
                F.cross_entropy(model(x), y).backward()
                optimizer.step()

    def ddp(self) -> None:
        dist.init_process_group(store=dist.HashStore(), rank=0, world_size=1)
        self.tuned(nn.parallel.DistributedDataParallel)
        dist.destroy_process_group()

    def lightning(self) -> None:
        import pytorch_lightning

        class Module(pytorch_lightning.LightningModule):
            def training_step(self, batch: Any) -> Any:
                return F.cross_entropy(self.model(batch[0]), batch[1])

            def configure_optimizers(self) -> Any:
                return torch.optim.Adam(self.parameters(), LR, fused=True)

        module = Module()
        module.model = self.build()
        trainer = pytorch_lightning.Trainer(
            accelerator=self.device.type, devices=1, max_epochs=self.epochs, barebones=True
        )
        trainer.fit(module, self.make_loader())

    def fit(self) -> None:
        extra = {"scheduler": {"scheduler": self.make_scheduler}, "ema": {"ema": DECAY}}.get(self.extra, {})
        options = {"batch": self.spec.batch, "epochs": self.epochs, "device": str(self.device), "verbose": False}
        nnlo.fit(self.build(), self.data, loss="cross_entropy", metrics=[], optimizer="adam", lr=LR, **options, **extra)

    def loop(self) -> None:
        model = self.build()
        with nnlo.init(device=str(self.device), verbose=False) as run:
            model.to(run.device)
            optimizer = torch.optim.Adam(model.parameters(), LR, fused=True)
            model, optimizer, loader = run.prepare(model, optimizer, self.make_loader())
            for _ in run.epochs(self.epochs):
                for x, y in loader:
                    optimizer.zero_grad()
                    run.backward(F.cross_entropy(model(x), y))
                    optimizer.step()

    def driver(self) -> None:
        vars(sys.modules["__main__"])["training"] = self
        with tempfile.TemporaryDirectory() as folder:
            with h5py.File(f"{folder}/data.h5", "w") as file:
                file["features"], file["labels"] = (tensor.numpy() for tensor in self.data)
            Path(folder, "net.py").write_text("import __main__\ndef get_model():\n    return __main__.training.build()")
            flags = (
                f"--batch {self.spec.batch} --epochs {self.epochs} --device {self.device} --optimizer adam --lr {LR}"
            )
            files = ["--model", f"{folder}/net.py", "--train-data", f"{folder}/data.h5", "--output", folder]
            TrainingDriver.train([*flags.split(), "--loss", "cross_entropy", *files])

    def measure(self, way: str) -> dict[str, float]:
        getattr(self, way)()
        found = {SPEED: self.spec.lap * self.spec.batch / np.diff(self.times[1:]).min()}
        if self.device.type == "cuda":
            found["MiB"] = torch.cuda.max_memory_allocated() / 2**20
        return found


WAYS = ("tuned", "loader", "ddp", "lightning", "fit", "loop", "driver")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=list(MODELS), default=list(MODELS))
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS, help="the first is the baseline")
    parser.add_argument("--extra", choices=("none", "scheduler", "ema"), default="none")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, models=["trigger"], ways=["tuned", "fit", "driver"], rounds=1, epochs=1)
    if arguments.measure:
        model, way = arguments.measure
        print(json.dumps(Training(model, arguments.device, arguments.epochs, arguments.extra).measure(way)))
        return
    for model in arguments.models:
        command = [PYTHON, __file__, *sys.argv[1:], "--measure", model]
        contenders = {f"{model}, {way}": partial(figures, [*command, way]) for way in arguments.ways}
        report(interleaved(contenders, arguments.rounds), next(iter(contenders)), SPEED, None)


if __name__ == "__main__":
    main()
