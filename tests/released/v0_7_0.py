"""The calls behind the files in v0_7_0/, which version 0.7.0 wrote. They run in a copy of format1/inputs."""

from functools import partial
from pathlib import Path

import torch
from numpy.lib.recfunctions import unstructured_to_structured
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import launch
from tests.released import v0_1_0_third, v0_3_0
from tests.released.trainings import FORMAT1, MOMENTUM, SAMPLES, EpochCounter
from tests.released.v0_6_0_data import Network, SequenceDataset, pad_sequences
from tests.released.v0_7_0_parts import build_lazy_network, build_plateau, list_sizes, warm_up_and_decay

FOLDER = FORMAT1.with_name("v0_7_0")
BATCH = 16
EPOCHS = 4
RATE = 0.02
COLUMNS = ["pt", "eta", "phi", "mass", "charge", "time"]


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.5)


def build_sequences(arrays):
    dataset = SequenceDataset(*map(torch.from_numpy, arrays))
    return DataLoader(dataset, BATCH, shuffle=True, collate_fn=pad_sequences)


def build_table(arrays, names=COLUMNS):
    features, labels = arrays
    return unstructured_to_structured(features, names=names), labels


def late_weighted_loss(output, labels):
    """Weights each row by its place in the batch, so the weights depend on the order that the sizes give."""
    return ((output - labels).square().flatten() * torch.linspace(0, 1, len(output))).mean()


SEQUENCES = {**MOMENTUM, "data": build_sequences, "sample_sizes": list_sizes(SAMPLES)}
#: Options of `fit`. `model` builds the model, and `data` makes the training data from arrays.
FITS = {
    "sizes": {**SEQUENCES, "micro_batch": 4},
    "sizes_gathered": {**SEQUENCES, "loss": late_weighted_loss, "gather_loss": True},
    "gathered": {**MOMENTUM, "loss": v0_3_0.dice_loss},
    "lambda": {
        "optimizer": build_optimizer,
        "scheduler": partial(LambdaLR, lr_lambda=warm_up_and_decay),
        "scheduler_interval": "step",
    },
    "plateau": {"optimizer": build_optimizer, "scheduler": build_plateau},
    "columns": {**MOMENTUM, "data": build_table},
    "lazy": {**MOMENTUM, "model": build_lazy_network},
}
#: The number of ranks, by the kind of loop in v0_7_0_loop.py.
LOOPS = {"sizes": 3, "lazy": 2}
#: An epoch of a loop has 5 steps.
MID_LOOP = 12


def fit(name, interrupt_at=0, workers=3, **changes):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    options = {**v0_1_0_third.COMMON, "batch": BATCH, "epochs": EPOCHS, **FITS[name], **changes}
    options |= {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True}
    train_arrays, val_data = v0_1_0_third.read_data()
    train_data = options.pop("data", tuple)(train_arrays)
    torch.manual_seed(5)
    model = options.pop("model", Network)()
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(model, train_data, val_data, comm=VirtualWorld(workers + 1), callbacks=callbacks, **options)
    rates = [entry["lr"] for entry in history["epochs"]]
    return {"weights": v0_1_0_third.list_weights(model), "rates": rates, **v0_1_0_third.summarize(history)}


def launch_loop(name, interrupts=False):
    """Start or resume v0_7_0_loop.py in the folder `stored`; returns how the job has ended."""
    script = Path(__file__).with_name("v0_7_0_loop.py")
    root = {"PYTHONPATH": str(Path(__file__).parents[2])}
    return launch(LOOPS[name], [script, name, str(MID_LOOP if interrupts else 0)], env=root)
