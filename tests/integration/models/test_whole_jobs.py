"""Random jobs go the whole way: train, validate, save, load and predict equal plain torch and scikit-learn.

A seed draws a container, a form of sample, a model, a loss and a form of optimizer. NNLO_TEST_JOBS=500 runs more seeds.
"""

import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from sklearn import metrics
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError
from nnlo.model.weight_files import load_weights
from tests.support.data_forms import CONTAINERS, FORMS, make_data
from tests.support.torchscript import HAS_TORCHSCRIPT

TRAIN_SAMPLES = 20
VAL_SAMPLES = 13  # which leaves a last batch of one
EPOCHS = 2


class OneInput(nn.Module):
    inputs = 1

    def __init__(self, outputs, activation):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, outputs), activation)

    def forward(self, x):
        return self.body(x)


class Scripted(OneInput):
    """Is trained as TorchScript, where torch has that."""


class Keywords(OneInput):
    def forward(self, x, **_):
        return self.body(x)


class Squeezed(OneInput):
    def forward(self, x):
        return self.body(x).squeeze()


class Derivative(OneInput):
    def forward(self, x):
        x = x.requires_grad_()
        [slope] = torch.autograd.grad(self.body[:2](x).sum(), x, create_graph=True)
        return self.body(x) * slope[:, :1].sigmoid()


class ExtraState(OneInput):
    def get_extra_state(self):
        return {"units": "eV", "modes": (4, 4)}

    def set_extra_state(self, state):
        assert state == self.get_extra_state()


class WholeDict(OneInput):
    def forward(self, batch):
        return self.body(batch["image"])


class TwoInputs(OneInput):
    inputs = 2

    def forward(self, x, v):
        return self.body(x) * v[:, :1].sigmoid()


class OptionalInput(TwoInputs):
    def forward(self, x, v=None):
        return self.body(x) if v is None else super().forward(x, v)


MODELS = (OneInput, Scripted, Keywords, Squeezed, Derivative, ExtraState, WholeDict, TwoInputs, OptionalInput)


class Task(NamedTuple):
    """The loss to give, the same in plain torch, the kind of labels, and the prediction that an output stands for."""

    loss: Any
    plain_loss: Callable
    labels: str
    decide: Callable
    activation: type = nn.Identity


def own_cross_entropy(output, y):
    return -(y * output.flatten().log() + (1 - y) * (1 - output.flatten()).log()).mean()


def binary_cross_entropy(output, y):
    return F.binary_cross_entropy_with_logits(output.flatten(), y)


TASKS = {
    "default": Task(None, F.cross_entropy, "classes", lambda output: output.argmax(1)),
    "torch's class": Task(nn.CrossEntropyLoss(), F.cross_entropy, "classes", lambda output: output.argmax(1)),
    "named binary": Task("binary_crossentropy", binary_cross_entropy, "binary", lambda output: output.flatten() > 0),
    "own, logits": Task(binary_cross_entropy, binary_cross_entropy, "binary", lambda output: output.flatten() > 0),
    "own, sigmoid": Task(own_cross_entropy, own_cross_entropy, "binary", lambda p: p.flatten() > 0.5, nn.Sigmoid),
    "mse": Task("mse", F.mse_loss, "values", torch.clone),
    "huber": Task(F.huber_loss, F.huber_loss, "values", torch.clone),
    "default for values": Task(None, F.mse_loss, "values", torch.clone),
}


class Job:
    """All that a seed draws."""

    def __init__(self, seed):
        choose = random.Random(seed).choice
        self.seed = seed
        self.container = CONTAINERS[seed % len(CONTAINERS)]
        self.form = choose(FORMS[-2:] if self.container == "file" else FORMS)
        self.kind = choose([kind for kind in MODELS if kind is not WholeDict or self.form == "image"])
        self.task_name = choose(list(TASKS))
        self.task = TASKS[self.task_name]
        self.batch = TRAIN_SAMPLES if self.kind is Scripted else choose([4, 6])  # no hook shows TorchScript's batches
        self.predicts_with_labels = choose([False, True])
        self.predicting_ranks = choose([1, 3])
        self.gives_instances = choose([False, True])

    def __str__(self):
        return f"{self.seed}-{self.container}-{self.form}-{self.kind.__name__}-{self.task_name}"

    def make_model(self):
        torch.manual_seed(self.seed)
        model = self.kind({"classes": 3, "binary": 1, "values": 2}[self.task.labels], self.task.activation())
        return torch.jit.script(model) if self.kind is Scripted and HAS_TORCHSCRIPT else model

    def make_samples(self, count):
        rng = np.random.default_rng([self.seed, count])
        inputs = list(rng.normal(size=(self.kind.inputs, count, 3)).astype(np.float32))
        x = inputs[0]
        labels = {"classes": x.argmax(1), "binary": (x[:, 0] > 0).astype(np.float32), "values": 2 * x[:, :2]}
        return inputs, labels[self.task.labels]

    def make_data(self, inputs, labels):
        return make_data(self.container, self.form, inputs, labels, self.batch)

    def call(self, model, inputs):
        tensors = list(map(torch.tensor, inputs))
        return model({"image": tensors[0]}) if self.kind is WholeDict else model(*tensors)


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


def record_batches(job, model, x):
    """A list that gets the rows of `x` in each batch that the model is trained on."""
    if job.kind is Scripted:
        return [np.arange(len(x))] * EPOCHS
    batches = []

    def record(body, arguments, _):
        if body.training:
            batches.append(torch.cdist(arguments[0].detach(), torch.tensor(x)).argmin(1).numpy())

    model.body.register_forward_hook(record)
    return batches


def train_plainly(job, inputs, labels, batches):
    """The model, optimizer and scheduler after the last `batches`; those before them are of nnlo's checks."""
    model = job.make_model()
    [optimizer], [scheduler] = make_optimizer(model)
    steps = -(-TRAIN_SAMPLES // job.batch)
    for epoch in range(-EPOCHS, 0):
        own = batches[epoch * steps :][:steps]
        assert sorted(np.concatenate(own)) == list(range(TRAIN_SAMPLES))
        for rows in own:
            optimizer.zero_grad()
            job.task.plain_loss(job.call(model, [x[rows] for x in inputs]), torch.tensor(labels[rows])).backward()
            optimizer.step()
        scheduler.step()
    return model, optimizer, scheduler


@pytest.mark.sampled(4)
@pytest.mark.filterwarnings("ignore:`torch.jit.script`")
@pytest.mark.parametrize("job", list(map(Job, range(int(os.environ.get("NNLO_TEST_JOBS", "42"))))), ids=str)
def test_each_stage_equals_the_plain_one(job, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    inputs, labels = job.make_samples(TRAIN_SAMPLES)
    val_inputs, val_labels = job.make_samples(VAL_SAMPLES)
    data = job.make_data(inputs, labels), job.make_data(val_inputs, val_labels)
    model = job.make_model()
    batches = record_batches(job, model, inputs[0])
    classifies = job.task.labels != "values"
    score = metrics.balanced_accuracy_score if classifies else metrics.r2_score
    options = {"loss": job.task.loss, "optimizer": make_optimizer, "batch": job.batch, "epochs": EPOCHS}
    options |= {"metrics": ["acc", score] if classifies else [score], "verbose": False}
    if job.gives_instances:
        [options["optimizer"]], [options["scheduler"]] = make_optimizer(model)
    if job.container == "batches":
        del options["batch"]
    names = {}
    if job.form.startswith("extra"):
        names = {"features_name": ["image", "v"][: len(inputs)], "labels_name": "truth"}

    if job.form == "extra":
        with pytest.raises((OptionsError, DataError), match=r"features.name"):
            nnlo.fit(model, *data, **options)
    if job.task_name == "default for values":
        with pytest.raises(OptionsError, match="mse"):
            nnlo.fit(model, *data, **options, **names)
        options["loss"] = "mse"
    figures = nnlo.fit(model, *data, output="out", **options, **names)["epochs"][-1]
    plain, optimizer, scheduler = train_plainly(job, inputs, labels, batches)
    if job.gives_instances:
        torch.testing.assert_close(options["optimizer"].state_dict(), optimizer.state_dict())
        assert options["scheduler"].state_dict() == scheduler.state_dict()
    torch.testing.assert_close(list(model.parameters()), list(plain.parameters()))

    output = job.call(plain, val_inputs).detach()
    expected = {"val_loss": job.task.plain_loss(output, torch.tensor(val_labels)).item()}
    expected[f"val_{score.__name__}"] = score(val_labels, job.task.decide(output).numpy())
    if classifies:
        expected["val_acc"] = metrics.accuracy_score(val_labels, job.task.decide(output).numpy())
    assert {name: figures[name] for name in expected} == pytest.approx(expected, abs=1e-5)

    [path] = Path("out").glob("*_weights.pt")
    loaded = job.make_model()
    loaded.load_state_dict(torch.load(path, weights_only=True))
    built = job.make_model()
    load_weights(built, path)
    torch.testing.assert_close(list(built.parameters()), list(plain.parameters()))

    unseen = job.make_data(val_inputs, val_labels if job.predicts_with_labels else None)
    comm = VirtualWorld(job.predicting_ranks)
    predictions = nnlo.predict(loaded, unseen, batch=job.batch, comm=comm, **names)
    if job.kind is OptionalInput and job.form == "tuple" and not job.predicts_with_labels:
        assert "step=lambda model, batch: model(*batch)" in caplog.text
        predictions = nnlo.predict(loaded, unseen, step=lambda model, batch: model(*batch))
    torch.testing.assert_close(predictions, output)
