"""The calls behind the files in v0_4_0/, which version 0.4.0 wrote. They run in a copy of format1/inputs."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, LRScheduler

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import OptimizationDriver
from nnlo.logs import LOG
from nnlo.optimize.journal import read_trial_journal
from tests.mpi.launch import launch
from tests.released import v0_1_0_third, v0_3_0
from tests.released.trainings import ADAM, FORMAT1, MOMENTUM, EpochCounter
from tests.support.wrappers import Lookahead

FOLDER = FORMAT1.with_name("v0_4_0")
IGNORED = -100.0
WARNING = "the first epoch has ended"
KERAS_FILE = """
import numpy as np

def get_model(pace=0.5):
    import keras
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(pace), "mse")
    return model

def get_datasets():
    ones = np.ones((4, 1), "float32")
    return (ones, ones), (ones, ones)

get_model.parameter_range = {"pace": [0.1, 0.2]}
"""


class WideNetwork(v0_1_0_third.Network):
    """Has few weights, and outputs of more than 1 MiB for a batch."""

    def forward(self, features):
        return super().forward(features).repeat(1, 2**15)


class WarnOnce(nnlo.Callback):
    """Warns before the checkpoint, which therefore has to bring the text back."""

    def on_epoch_end(self, epoch, logs):
        if epoch == 0:
            LOG.warning(WARNING)


class WarmUp(LRScheduler):
    """Holds the scheduler that takes over after three steps."""

    def __init__(self, optimizer):
        self.later = ExponentialLR(optimizer, 0.95)
        super().__init__(optimizer)

    def get_lr(self):
        if self.last_epoch > 3:
            self.later.step()
        return [rate * min(1, (1 + self.last_epoch) / 4) / (1 + self.later.last_epoch / 9) for rate in self.base_lrs]


def masked_loss(output, labels):
    """Version 0.4.0 took it for a plain mean, and computed it from each worker's part if the outputs were large."""
    is_kept = labels != IGNORED
    errors = (output.mean(1, keepdim=True) - labels).square()
    return errors[is_kept].sum() / is_kept.sum().clamp(min=1)


def mask_later_labels(arrays):
    features, labels = arrays
    numbers = np.arange(len(labels)).reshape(labels.shape)
    return features, np.where((numbers >= 40) & (numbers % 3 > 0), IGNORED, labels).astype(labels.dtype)


def build_normalised_network():
    return nn.Sequential(nn.Linear(6, 3, bias=False), nn.BatchNorm1d(3), nn.Tanh(), nn.Linear(3, 1))


#: Options of `fit` for three workers. `model` builds the model, and `data` makes the data from arrays.
FITS = {
    "gathered": {**MOMENTUM, "model": build_normalised_network, "loss": v0_3_0.dice_loss, "sync_batchnorm": True},
    "large_outputs": {**ADAM, "model": WideNetwork, "loss": masked_loss, "data": mask_later_labels},
    "in_order": {
        "shuffle": False,
        "optimizer": lambda model: Lookahead(model.parameters(), 0.02),
        "scheduler": WarmUp,
        "scheduler_interval": "step",
    },
}
#: The number of ranks, the step that is preempted, and options of `init`, by the kind of loop in v0_4_0_loop.py.
LOOPS = {
    "gathered": (3, 11, {"sync_batchnorm": True}),
    "dropout": (2, 11, {}),
    "dropout_drawn": (2, 11, {}),
    "lists": (2, 6, {"collate_whole": True}),
    "groups": (2, 11, {}),
}


def fit(name, interrupt_at=0, **changes):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    options = {**v0_1_0_third.COMMON, "batch": v0_3_0.BATCH, **FITS[name], **changes}
    options |= {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True}
    train_data, val_data = v0_1_0_third.read_data()
    train_data = options.pop("data", tuple)(train_data)
    torch.manual_seed(5)
    model = options.pop("model", v0_1_0_third.Network)()
    callbacks = [EpochCounter(interrupt_at), WarnOnce()]
    history = nnlo.fit(model, train_data, val_data, comm=VirtualWorld(4), callbacks=callbacks, **options)
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    return {"weights": weights, "warned": history["warnings"].count(WARNING), **v0_1_0_third.summarize(history)}


def search_batch(trials):
    """The model takes `batch`, which also stays an option: the journal has `keeps_options`."""
    options = {name: value for name, value in v0_1_0_third.COMMON.items() if name != "batch"}
    options |= {"epochs": 1, "hyper_opt": "grid", "checkpoint": "stored", "opt_restore": True, "trials": trials}
    torch.manual_seed(5)
    nnlo.search(lambda batch: v0_1_0_third.Network(), {"batch": [12, 48]}, *v0_1_0_third.read_data(), **options)


def search_keras_file(trials):
    """The model trains with its own optimizer: the journal has `compiled_optimizer`."""
    Path("net.py").write_text(KERAS_FILE)
    flags = f"--model net.py --epochs 1 --hyper-opt grid --num-iterations {trials} --checkpoint stored --opt-restore"
    with pytest.raises(SystemExit) as ending:
        OptimizationDriver.main([*flags.split(), "--device", "cpu", "--no-verbose", "--overwrite"])
    assert not ending.value.code


SEARCHES = {"batch": search_batch, "keras": search_keras_file}


def finish_search(name):
    """Add a second trial to the search in the folder `stored`; returns the figures of both."""
    SEARCHES[name](trials=2)
    return {"figures": [trial.figure for trial in read_trial_journal(Path("stored")).trials]}


def launch_loop(name, interrupts=False, forks=True):
    """Start or resume v0_4_0_loop.py in the folder `stored`; returns how the job has ended."""
    ranks, step, options = LOOPS[name]
    script = Path(__file__).with_name("v0_4_0_loop.py")
    return launch(ranks, [script, name, json.dumps(options), str(step if interrupts else 0)], forks=forks)
