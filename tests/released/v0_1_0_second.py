"""The calls of `nnlo.fit` behind the checkpoints in v0_1_0_second/. They run in a copy of format1/inputs.

All losses are smooth, so that another processor's rounding stays far below `trainings.TOLERANCE`.
"""

from pathlib import Path

import h5py
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.released.trainings import (
    ADAM,
    EPOCHS,
    FORMAT1,
    SGD,
    TRAIN_FILES,
    EpochCounter,
    Training,
    build_world,
    learning_curves,
)

FOLDER = FORMAT1.with_name("v0_1_0_second")


def read_arrays(*names):
    columns = {"features": [], "labels": []}
    for name in names:
        with h5py.File(name) as file:
            for key, arrays in columns.items():
                arrays.append(file[key][:])
    return tuple(np.concatenate(arrays) for arrays in columns.values())


def network(**options):
    """Its parameters begin at odd offsets too, so that a change in the layout of the flat vector shows."""
    torch.manual_seed(0)
    return {"model": nn.Sequential(nn.Linear(6, 3), nn.Tanh(), nn.Linear(3, 1)), "loss": "mse", **options}


def two_optimizers(model):
    return [torch.optim.Adam(model[0].parameters(), lr=0.02), torch.optim.SGD(model[2].parameters(), 0.01, 0.5)]


def alternate(model, batch, optimizers):
    for optimizer in optimizers:
        model.zero_grad()
        loss = nn.functional.mse_loss(model(batch[0]), batch[1])
        loss.backward()
        optimizer.step()
    return loss


def validate(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])


def manual_steps(**options):
    return {"model": network()["model"], "step": alternate, "validation_step": validate, **options}


def plain_torch():
    """A DataLoader, an optimizer with groups, a scheduler and a moving average."""
    return network(
        train_data=DataLoader(TensorDataset(*map(torch.from_numpy, read_arrays(*TRAIN_FILES))), 8, shuffle=True),
        optimizer=lambda model: torch.optim.AdamW(
            [{"params": model[0].parameters()}, {"params": model[2].parameters(), "lr": 0.05}], lr=0.02
        ),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5),
        ema=0.9,
    )


def keras_network(optimizer, settings, **options):
    import keras

    keras.utils.clear_session()  # which restarts the numbers in the names of layers
    keras.utils.set_random_seed(0)
    layers = keras.layers
    model = keras.Sequential([keras.Input((6,)), layers.BatchNormalization(), layers.Dense(3, "tanh"), layers.Dense(1)])
    model.compile(getattr(keras.optimizers, optimizer)(**settings), "mse")
    return {"model": model, "callbacks": [keras.callbacks.EarlyStopping(patience=5)], **options}


#: The number of ranks besides rank 0, and a function that makes the arguments of `fit`.
FITS = {
    "servers": (3, lambda: network(**ADAM, n_servers=2)),
    "servers_synchronous": (4, lambda: network(**ADAM, n_servers=3, synchronous=True, clip_norm=2.0, ema=0.9)),
    "servers_easgd": (3, lambda: network(mode="easgd", n_servers=2, elastic_lr=0.01, elastic_momentum=0.5)),
    "manual_allreduce": (2, lambda: manual_steps(mode="allreduce", optimizer=two_optimizers)),
    "manual_easgd": (2, lambda: manual_steps(mode="easgd", worker_optimizer=two_optimizers)),
    "plain_torch": (0, plain_torch),
    "local": (2, lambda: network(mode="local", worker_optimizer_params={"lr": 0.02}, outer_momentum=0.5)),
    "gossip": (3, lambda: network(**SGD, mode="dsgt")),
    "keras_one_process": (0, lambda: keras_network("Adam", {"learning_rate": 0.02})),
    "keras_downpour": (2, lambda: keras_network("RMSprop", {"learning_rate": 0.01})),
    "keras_allreduce": (2, lambda: keras_network("SGD", {"learning_rate": 0.01, "momentum": 0.5}, mode="allreduce")),
}


def fit(name, interrupt_at=0, **options):
    """Train in the current folder; returns the final weights and the part of the history that is repeatable."""
    ranks, make_arguments = FITS[name]
    arguments = {"train_data": read_arrays(*TRAIN_FILES), "val_data": read_arrays("val.h5"), **make_arguments()}
    arguments["callbacks"] = [EpochCounter(interrupt_at), *arguments.get("callbacks", [])]
    world = build_world(Training({}, workers=ranks), slow_worker=ranks)
    history = nnlo.fit(
        **arguments, **options, comm=world, batch=8, epochs=EPOCHS, metrics=[], seed=7, device="cpu", verbose=False
    )
    model = arguments["model"]
    weights = model.get_weights() if name.startswith("keras") else model.state_dict().values()
    return {
        "weights": [value for array in weights for value in array.flatten().tolist()],
        **learning_curves(history),
        "restored_at": [entry["samples"] for entry in history["restored"]],
    }


def measure(name, weights):
    """The validation loss of the model of this fit with the weights of a file."""
    Path("model.py").write_text(f"from {__name__} import FITS\ndef get_model(): return FITS[{name!r}][1]()['model']")
    builder = nnlo.ModelPytorch(None, "model.py", weights=weights)
    algo = nnlo.Algo(loss="mse", metrics=())
    manager = nnlo.MPIManager(None, nnlo.H5Data(8), algo, builder, 1, "train.list", "val.list", device="cpu")
    return manager.evaluate()["val_loss"]
