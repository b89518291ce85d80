"""The calls behind the files in v0_3_0/, which version 0.3.0 wrote. They run in a copy of format1/inputs."""

import json
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import launch
from tests.released import v0_1_0_third
from tests.released.trainings import ADAM, FORMAT1, MOMENTUM, EpochCounter

FOLDER = FORMAT1.with_name("v0_3_0")
#: An epoch of 192 samples ends with a batch of 3, which leaves two of three workers nothing.
BATCH = 9


def dice_loss(output, labels):
    """Is no mean over samples. Version 0.3.0 computed it from each worker's part alone."""
    predicted = output.sigmoid()
    truth = (labels > 0).to(predicted.dtype)
    return 1 - (2 * (predicted * truth).sum() + 1) / (predicted.sum() + truth.sum() + 1)


def build_normalised_network():
    return nn.Sequential(nn.Linear(6, 3, bias=False), nn.SyncBatchNorm(3), nn.Tanh(), nn.Linear(3, 1))


def build_dataset(arrays):
    return TensorDataset(*map(torch.from_numpy, arrays))


def build_loader(arrays):
    return DataLoader(build_dataset(arrays), BATCH, shuffle=True, generator=torch.Generator().manual_seed(11))


class Stream(IterableDataset):
    def __init__(self, arrays):
        self.dataset = build_dataset(arrays)

    def __iter__(self):
        return (self.dataset[index] for index in torch.randperm(len(self.dataset)))


#: The number of workers, and options of `fit`. `model` builds the model, and `data` makes the data from arrays.
FITS = {
    "arrays": (3, ADAM),
    "files": (2, {**ADAM, "data": lambda arrays: "train.list", "shuffle_buffer": 40}),
    "shares": (3, {**ADAM, "data": build_loader, "batch_shares": [2, 1, 1]}),
    "stream": (2, {**ADAM, "data": Stream}),
    "dice": (3, {**ADAM, "loss": dice_loss}),
    "sync_batchnorm": (3, {**MOMENTUM, "model": build_normalised_network}),
}
#: The number of ranks, the kind of loop in v0_3_0_loop.py, and options of `init`.
LOOPS = {
    "split": (3, "loader", {"split_batches": True, "batch_shares": [2, 1, 1]}),
    "split_stream": (2, "stream", {"split_batches": True}),
    "split_drawn": (2, "drawn", {"split_batches": True}),
    "split_sync_batchnorm": (2, "normalised", {"split_batches": True}),
    "state": (2, "loader", {}),
}


def fit(name, interrupt_at=0, workers=None, **changes):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    stored_workers, options = FITS[name]
    options = {**v0_1_0_third.COMMON, "batch": BATCH, **options, **changes}
    options |= {"checkpoint": "stored", "restore": "auto", "keep": 1}
    train_data, val_data = v0_1_0_third.read_data()
    train_data = options.pop("data", tuple)(train_data)
    torch.manual_seed(5)
    model = options.pop("model", v0_1_0_third.Network)()
    world = VirtualWorld(1 + (workers or stored_workers))
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(model, train_data, val_data, comm=world, callbacks=callbacks, split_batches=True, **options)
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    return {"weights": weights, **v0_1_0_third.summarize(history)}


def launch_loop(name, interrupt_at=0, forks=True, ranks=None):
    """Start or resume v0_3_0_loop.py in the folder `stored`; returns how the job has ended."""
    stored_ranks, kind, options = LOOPS[name]
    script = Path(__file__).with_name("v0_3_0_loop.py")
    return launch(ranks or stored_ranks, [script, kind, json.dumps(options), str(interrupt_at)], forks=forks)


def read_loop_result():
    result = json.loads(Path("result.json").read_text())
    history = result.pop("history")
    return {**result, "restored_at": [entry["samples"] for entry in history["restored"]]}
