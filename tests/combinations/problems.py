"""Turns a case into a call of `fit`: a tiny model, 26 numbered rows, and the user's code that the case names."""

from __future__ import annotations

import random
import sys
from pathlib import Path

import h5py
import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

import nnlo
from tests.support.batch_losses import dice

ROWS = 26
CLASS_WEIGHTS = torch.tensor([1.0, 4.0, 0.25])
WITH_BUFFERS = ("norm", "large")
_TRAITS = ("ranks", "source", "net", "objective", "scheduler", "callback", "validates", "collate", "augments")

#: The numbers of the rows in each batch that this process has trained on.
TRAINED = []


def make_rows(count, seed):
    """Features, whose first is the row's number over 32, labels, and weights."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 5, generator=generator)
    x[:, 0] = torch.arange(count) / 32
    return x, x[:, 1:4].argmax(1), torch.rand(count, generator=generator) + 0.5


class Net(nn.Module):
    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(5, 8).requires_grad_(kind != "frozen")
        self.middle = nn.Sequential()
        if kind == "dropout":
            self.middle.append(nn.Dropout(0.3))
        if kind in WITH_BUFFERS:  # over four values of each row, so that a batch may have one row
            self.middle.extend([nn.Unflatten(1, (2, 4)), nn.BatchNorm1d(2), nn.Flatten()])
        if kind == "large":  # long enough to be summed in slices
            self.middle.extend([nn.Linear(8, 370), nn.Tanh(), nn.Linear(370, 370), nn.Linear(370, 8)])
        self.expert = nn.Linear(8, 3) if kind in ("experts", *WITH_BUFFERS) else None  # most batches leave it out
        self.gain = 1.0
        self.last = nn.Linear(8, 3)

    def forward(self, x):
        numbers = (x[:, 0] * 32).round()
        if self.training and _is_in_a_role():
            TRAINED.append(numbers.long().tolist())
        hidden = self.middle(self.first(x).tanh())
        output = self.last(hidden) * self.gain
        is_routed = ((numbers == 1) | (numbers == 14)).unsqueeze(1)
        if self.expert is not None and is_routed.any():
            output = output + is_routed * self.expert(hidden)
        return output


def _is_in_a_role():
    """Whether the caller is a worker that trains, rather than one of the trials before training."""
    frame = sys._getframe()
    while frame and "/roles/compute/" not in frame.f_code.co_filename:
        frame = frame.f_back
    return frame is not None


class Stream(IterableDataset):
    def __init__(self, x, y):
        self.x, self.y = x, y

    def __iter__(self):
        return zip(self.x, self.y, strict=True)


class Augmented(TensorDataset):
    """Adds noise from all three global generators to each row, except for its number."""

    def __getitem__(self, key):
        x, y = super().__getitem__(key)
        noise = random.random() + np.random.normal() + torch.randn(4)
        return torch.cat([x[:1], x[1:] + 0.1 * noise]), y


class Generator(nnlo.Data):
    def __init__(self, x, y, batch):
        super().__init__(batch)
        self.x, self.y = x.numpy(), y.numpy()

    def generate_data(self):
        for start in range(0, len(self.x), self.batch_size):
            yield self.x[start : start + self.batch_size], self.y[start : start + self.batch_size]


def mix(samples):
    """Mixes each row with its mirror in the batch, except for its number."""
    x, y = default_collate(samples)
    x[:, 1:] = 0.7 * x[:, 1:] + 0.3 * x[:, 1:].flip(0)
    return x, y


def counting_step(model, batch):
    """The mean over the labels that are no padding, with their number."""
    x, y = batch
    samples = (y >= 0).sum()
    loss = functional.cross_entropy(model(x), y, reduction="sum") / samples.clamp(min=1)
    return {"loss": loss, "samples": samples}


def manual_step(model, batch, optimizers):
    loss = functional.cross_entropy(model(batch[0]), batch[1])
    for optimizer in optimizers:
        optimizer.zero_grad()
    loss.backward()
    for optimizer in optimizers:
        optimizer.step()
    return loss


def two_optimizers(model):
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return [torch.optim.SGD(part, lr=0.05) for part in (parameters[:1], parameters[1:])]


class HalveRate(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.lr /= 2


class Freeze(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.model.last.weight.requires_grad_(False)


class Stop(nnlo.Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.stop("enough")


class LowerRateOften(nnlo.Callback):
    def on_train_batch_end(self, batch, logs):
        self.manager.lr *= 0.9


class Anneal(nnlo.Callback):
    def on_epoch_begin(self, epoch, logs):
        self.manager.model.gain = 1 + epoch / 2


class Worsen(nnlo.Callback):
    def on_test_end(self, logs):
        logs["val_loss"] = logs["samples"]


_CALLBACKS = {
    "worsen": Worsen,
    "rate": HalveRate,
    "anneal": Anneal,
    "freeze": Freeze,
    "stop": Stop,
    "batches": LowerRateOften,
}


class Problem:
    """A case with its rows; `folder` is where its files go, and `dtype` is that of the model and the features."""

    dtype = torch.float32

    def __init__(self, case, folder):
        defaults = {"mode": "downpour", "source": "loader", "ranks": 3, "batch": 4, "epochs": 2}
        if "rounds" in case:
            del defaults["epochs"]
        has_optimizer = case.get("mode", "downpour") in ("downpour", "allreduce")
        if has_optimizer and case.get("objective") != "manual":
            defaults |= {"optimizer": "sgd", "lr": 0.01 if "optimizer" in case else 0.05}
        self.case = defaults | case
        self.folder = Path(folder)
        self.train = make_rows(ROWS, 1)
        self.validation = make_rows(9, 2)
        if case.get("objective") in ("padding", "samples"):
            self.train[1][[0, 1, 9, 22]] = -100
            self.validation[1][3] = -100

    def write_files(self):
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.case["source"] != "files":
            return
        parts = {"train0": [part[:11] for part in self.train], "train1": [part[11:] for part in self.train]}
        for name, (x, y, weights) in (parts | {"val": self.validation}).items():
            with h5py.File(self.folder / f"{name}.h5", "w") as file:
                file.update(features=x, labels=y, weights=weights, other_labels=y.where(y < 0, 2 - y))
                file["other_features"] = x * torch.tensor([1, -1, 1, 1, 1])

    def rows_in_use(self, rows):
        """Features and labels as the options choose them, and the weight of each row in the loss."""
        case = self.case
        x, y, sample_weights = rows
        if "features_name" in case and case["source"] == "files":
            x = x * torch.tensor([1, -1, 1, 1, 1])
        if "labels_name" in case and case["source"] == "files":
            y = y.where(y < 0, 2 - y)
        weights = ((y >= 0) & (y != case.get("ignore_label", -1))).float()
        y = y.clamp(min=0)
        if "sample_weights_name" in case:
            weights = weights * sample_weights
        if case.get("objective") == "class weights":
            weights = weights * CLASS_WEIGHTS[y]
        if "class_weights" in case:
            weights = weights * torch.tensor([float(weight) for weight in case["class_weights"]])[y]
        return x, y, weights

    def fit(self, comm, **changes):
        """Returns the trained model and the history; a change to None drops an option."""
        case = {name: value for name, value in (self.case | changes).items() if value is not None}
        options = {name: self._in_folder(value) for name, value in case.items() if name not in _TRAITS}
        if "checkpoint" in options:
            options = {"checkpoint_interval": 1, "keep": 9} | options
        if "split_batches" in case:  # so that real ranks have as many workers as virtual ones
            options.setdefault("master_trains", False)
        if "sample_weights" in case:
            options["sample_weights"] = self.train[2]
        if case["source"] == "sampler" and case["batch"] != "all":
            del options["batch"]
        if "scheduler" in case:
            options["scheduler"] = lambda optimizer: StepLR(optimizer, 1, 0.5)
        if "callback" in case:
            options["callbacks"] = [_CALLBACKS[case["callback"]]()]
        objectives = {
            None: {},
            "class weights": {"loss": nn.CrossEntropyLoss(CLASS_WEIGHTS)},
            "padding": {"loss": nn.CrossEntropyLoss()},
            "dice": {"loss": dice},
            "samples": {"step": counting_step},
            "manual": {"step": manual_step, "optimizer": two_optimizers},
        }
        options |= objectives[case.get("objective")]
        train = self._data(self.train, "train*.h5", mix if "collate" in case else None, "augments" in case)
        validation = self._data(self.validation, "val.h5") if case.get("validates", True) else None
        model = Net(case.get("net")).to(self.dtype)
        TRAINED.clear()
        return model, nnlo.fit(model, train, validation, comm=comm, verbose=False, **options)

    def _in_folder(self, value):
        return value.replace("@", str(self.folder)) if isinstance(value, str) else value

    def _data(self, rows, files, collate=None, augments=False):
        x, y, _ = rows
        x = x.to(self.dtype)
        batch = self.case["batch"]
        dataset = (Augmented if augments else TensorDataset)(x, y)
        match self.case["source"]:
            case "loader":
                return DataLoader(dataset, 4 if batch == "all" else batch, collate_fn=collate)
            case "sampler":
                batches = torch.arange(len(x)).split(4 if batch == "all" else batch)
                keys = [rows.tolist() for rows in batches]
                return DataLoader(dataset, batch_sampler=keys, collate_fn=collate)
            case "arrays":
                return x.numpy(), y.numpy()
            case "dataset":
                return dataset
            case "stream":
                return Stream(x, y)
            case "generator":
                return Generator(x, y, batch)
        return str(self.folder / files)
