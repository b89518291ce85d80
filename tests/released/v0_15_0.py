"""The calls behind the files in v0_15_0/, which version 0.15.0 wrote. They run in a copy of format1/inputs.

Unless a call names a mode, the workers share each batch. A training has 3 epochs of 24 steps.
"""

import signal
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.optim import lr_scheduler

import nnlo
from tests.released import v0_13_0, v0_14_0
from tests.released.trainings import ADAM, EPOCHS, EXACT, FORMAT1, MID_EPOCH
from tests.released.v0_1_0_third import COMMON, read_data, summarize
from tests.released.v0_9_0 import CHECKPOINT
from tests.released.v0_13_0 import describe_model

FOLDER = FORMAT1.with_name("v0_15_0")


class ScaledLoss(nn.Module):
    """Has a constant buffer, and one that follows the labels throughout the training."""

    def __init__(self):
        super().__init__()
        self.register_buffer("weight", torch.tensor(0.5))
        self.register_buffer("scale", torch.tensor(1.0))

    def forward(self, output, labels):
        if self.training:
            self.scale = 0.9 * self.scale + 0.1 * labels.abs().mean()
        return self.weight * nn.functional.mse_loss(output, labels) / self.scale


def step_with_two_terms(model, batch):
    features, labels = batch
    output = model(features)
    return nn.functional.mse_loss(output, labels) + 0.1 * output.square().mean()


def step_with_masked_term(model, batch):
    """The second term is a mean over only some of the samples, so version 0.15.0 computed each batch whole."""
    features, labels = batch
    errors = (model(features) - labels).square().flatten()
    is_counted = features[:, 0] > 0
    return errors.mean() + (errors * is_counted).sum() / is_counted.sum().clamp(min=1)


def schedule(scheduler, **settings):
    return {"optimizer": "adam", "lr": 0.05, "scheduler": partial(scheduler, **settings)}


#: Options of `fit` on 3 ranks. Each run is stored twice: preempted within its second epoch, and finished.
#: Version 0.15.0 stepped all these schedulers after each batch, also the cosine whose length is only near the steps.
FITS = {
    "scheduler": schedule(lr_scheduler.CosineAnnealingLR, T_max=72),
    "scheduler_of_near_length": schedule(lr_scheduler.CosineAnnealingLR, T_max=78),
    "ema": {**ADAM, "ema": 0.9},
    "scheduler_and_ema": {**schedule(lr_scheduler.OneCycleLR, max_lr=0.05, total_steps=96), "ema": 0.9},
    "loss_with_buffers": {**ADAM, "make_loss": ScaledLoss},
    "two_terms": {**ADAM, "loss": None, "step": step_with_two_terms},
    "masked_term": {**ADAM, "loss": None, "step": step_with_masked_term},
    "summed_loss": {"optimizer": "sgd", "lr": 0.002, "make_loss": partial(nn.MSELoss, reduction="sum")},
    "skipped_nan": {**ADAM, "has_nan": True},
}
#: Runs without `checkpoint`, which a signal has stopped: further options of `fit`.
SIGNALLED = {"named": {"trial_name": "first"}, "unnamed": {}}
#: The number of ranks, and options of `fit`.
RECORDS = {"no_mode": (3, EXACT), "asynchronous": (3, v0_13_0.ASYNCHRONOUS)}
#: The loops of `v0_14_0.LOOPS` that version 0.15.0 has stored too.
LOOPS = ("within_pass_split", "finished")
TRIALS = 4
#: The epochs that the first job of a search begins until it is preempted: within its third trial, or never.
SEARCHES = {"preempted": 2 * EPOCHS + 2, "finished": 0}


def train(options, is_preempted):
    """Returns the model that a resume has begun with, the result, and the samples that this job has trained on."""
    options = {**COMMON, **options}
    (features, labels), val_data = read_data()
    if options.pop("has_nan", False):  # each epoch then skips one step
        labels[5] = torch.nan
    if make_loss := options.pop("make_loss", None):
        options["loss"] = make_loss()
    model = v0_14_0.Network()
    v0_14_0.TRAINED.clear()
    observer = v0_14_0.Observer(MID_EPOCH if is_preempted else 0)
    world = v0_13_0.build_world(3, False, None)
    history = nnlo.fit(model, (features, labels), val_data, comm=world, callbacks=[observer], **options)
    curves = {key: [entry[key] for entry in history["epochs"]] for key in ("lr", "refused")}
    result = {**describe_model(model), **summarize(history), **curves}
    return {"opened": getattr(observer, "opened", None), "result": result, "trained": observer.count_trained()}


def fit(name, is_preempted=False, **changes):
    """Start or resume a training in the folder `stored`."""
    return train({**CHECKPOINT, **FITS[name], **changes}, is_preempted)


def fit_without_checkpoints(name, is_preempted=False):
    """Start a training with the output folder `stored`, or go on from the checkpoint that a signal has left there."""
    restore = next(Path("stored").glob("*_checkpoint"), None)
    return train({**ADAM, **SIGNALLED[name], "output": "stored", "restore": restore}, is_preempted)


def train_exactly(name, **files):
    ranks, options = RECORDS[name]
    return v0_13_0.train(v0_13_0.ExactNetwork(), ranks, epochs=2, seed=7, **options, **files)


def search(preempt_at=0):
    """Start or resume a search of `batch` in the folder `stored`. Returns its trials, and this job's epochs."""
    epochs_begun = 0

    class Preemption(nnlo.Callback):
        """Counts outside itself, since each trial resets the attributes of callbacks."""

        def on_epoch_begin(self, epoch, logs):
            nonlocal epochs_begun
            epochs_begun += 1
            if epochs_begun == preempt_at:
                signal.raise_signal(signal.SIGUSR1)

    options = {key: value for key, value in COMMON.items() if key != "batch"}
    options |= {**ADAM, "hyper_opt": "grid", "checkpoint": "stored", "opt_restore": True}
    options |= {"comm": v0_13_0.build_world(3, False, None), "callbacks": [Preemption()]}
    result = nnlo.search(v0_13_0.build_network, {"batch": [12, 16, 24, 32]}, *read_data(), **options)
    keys = ("trial", "status", "value", "epochs", "batch")
    return {"trials": [{key: trial[key] for key in keys} for trial in result.trials], "epochs_begun": epochs_begun}
