"""Steps of the user's, models with a loss of their own, and batches of any structure, against plain torch."""

from types import SimpleNamespace

import h5py
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from nnlo import Algo, Data, H5Data, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.model import check_fit, get_loss
from tests.support.hdf5 import copy_file
from tests.support.jobs import Built, on_one_host, train_here

IDS = torch.randint(0, 7, (16, 5), generator=torch.Generator().manual_seed(0))
LABELS = IDS.masked_fill(torch.arange(5) > torch.tensor([1, 2, 4, 4, 3, 1, 1, 2] * 2)[:, None], -100)
LABELS[8:10] = -100
X = torch.randn(16, 3, generator=torch.Generator().manual_seed(1))


class Given(Data):
    def __init__(self, batches):
        super().__init__(2)
        self.batches = batches

    def generate_data(self):
        yield from self.batches


class Causal(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(7, 7)

    def forward(self, input_ids, labels=None):
        logits = self.table(input_ids)
        if labels is None:
            return logits
        return {"loss": F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()), "logits": logits}


def linear():
    torch.manual_seed(0)
    return nn.Linear(3, 3)


def token_step(model, batch):
    ids, labels = batch
    loss = model(ids, labels)["loss"]
    return {"loss": loss, "twice": 2 * loss, "samples": (labels[:, 1:] != -100).sum()}


def pairs(size):
    return list(zip(IDS.split(size), LABELS.split(size), strict=True))


def dicts(size):
    return [{"labels": labels, "input_ids": ids} for ids, labels in pairs(size)]


def assert_trained_as(run, model, losses):
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for loss in losses(model):
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    torch.testing.assert_close(run.state, dict(model.state_dict()), rtol=0, atol=1e-6)


def assert_trained_on_joined_tokens(run):
    assert_trained_as(run, Causal(), lambda model: (model(*pair)["loss"] for pair in pairs(8)))


LAYOUTS = [
    (lambda: None, 8, {}, {}),
    (lambda: None, 2, {"sync_every": 4}, {}),
    (lambda: VirtualWorld(5), 2, {"synchronous": True}, {}),
    (lambda: VirtualWorld(7), 2, {"synchronous": True}, {"num_masters": 3}),
    (lambda: on_one_host(3), 4, {"synchronous": True}, {}),
    (lambda: VirtualWorld(5), 2, {"mode": "allreduce"}, {}),
    (lambda: on_one_host(3), 2, {"mode": "allreduce", "sync_every": 2}, {}),
    (lambda: VirtualWorld(5), 4, {"synchronous": True}, {"num_processes": 2}),
]


@pytest.mark.parametrize(("world", "size", "settings", "options"), LAYOUTS)
def test_gradients_are_averaged_by_the_weight_that_a_step_gives(world, size, settings, options):
    run = train_here(world(), Given(pairs(size)), Algo("sgd", lr=0.5, step=token_step, **settings), Causal, **options)
    assert_trained_on_joined_tokens(run)
    assert run.last["samples"] == 16
    assert run.last["twice"] == pytest.approx(2 * run.last["loss"])
    assert "acc" not in run.last


@pytest.mark.parametrize(("world", "size", "settings", "options"), [LAYOUTS[0], LAYOUTS[2], LAYOUTS[5]])
def test_the_loss_of_a_causal_model_is_a_mean_over_its_predicted_tokens(world, size, settings, options):
    run = train_here(
        world(), Given(dicts(size)), Algo("sgd", lr=0.5, **settings), Causal, val=Given(dicts(2)), **options
    )
    assert_trained_on_joined_tokens(run)
    assert run.last["val_loss"] == pytest.approx(run.model(IDS, LABELS)["loss"].item())


def test_a_loss_object_with_ignored_labels_trains_as_on_the_joined_batch():
    y = LABELS[:, 2].clamp(max=2)
    data = Given(list(zip(X.split(4), y.split(4), strict=True)))
    run = train_here(VirtualWorld(3), data, Algo("sgd", lr=0.5, loss=nn.CrossEntropyLoss(), mode="allreduce"), linear)
    assert_trained_as(run, linear(), lambda model: map(F.cross_entropy, map(model, X.split(8)), y.split(8)))


def test_a_loss_over_nodes_is_averaged_by_nodes():
    class Graphs(nn.Linear):
        def forward(self, graph):
            return super().forward(graph.x)

    class Graph(SimpleNamespace):
        num_graphs = 1

        def to(self, device):
            return self

    data = Given([Graph(x=x, y=x.flip(1)) for x in X.split([3, 5, 6, 2])])
    algo = Algo("sgd", lr=0.5, loss=lambda output, y: (output - y).square().mean(), synchronous=True)
    run = train_here(VirtualWorld(3), data, algo, lambda: (torch.manual_seed(0), Graphs(3, 3))[1])
    assert_trained_as(run, linear(), lambda model: (F.mse_loss(model(x), x.flip(1)) for x in X.split(8)))


def test_batches_without_labels_are_validated_by_their_own_step():
    def validation_step(model, x):
        assert not model.training
        return {"loss": F.l1_loss(model(x), x), "first": x[:, 0].mean(), "output": model(x), "labels": x}

    algo = Algo("sgd", lr=0.5, step=lambda model, x: F.mse_loss(model(x), x), validation_step=validation_step)
    data = Given(X.split(8))
    run = train_here(None, data, algo, linear, val=Given(X.split(6)), early_stopping="val_first,<,3")
    assert_trained_as(run, linear(), lambda model: (F.mse_loss(model(x), x) for x in X.split(8)))
    assert run.last["val_loss"] == pytest.approx(F.l1_loss(run.model(X), X).item())
    assert run.last["val_first"] == pytest.approx(X[:, 0].mean().item())


def test_the_checks_leave_no_trace_in_a_model_that_its_step_changes():
    def counting():
        model = linear()
        model.register_buffer("calls", torch.zeros(()))
        return model

    def step(model, x):
        model.calls += 1
        return F.mse_loss(model(x), x)

    assert train_here(None, Given(X.split(4)), Algo(step=step, amp="bf16"), counting).state["calls"] == 4


def mean_output(model, x):
    return model(x).mean()


def calls_backward(model, x):
    loss = mean_output(model, x)
    loss.backward()
    return loss


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "the batch has no labels"),
        ({"step": mean_output, "loss": "mse"}, "--loss mean_squared_error is not used"),
        ({"step": mean_output, "metrics": ["mae"]}, "return 'output' and 'labels' from the step"),
        ({"step": calls_backward}, r"the step calls backward\(\)"),
        ({"step": lambda model, x: model(x)}, "expected a scalar tensor with the mean"),
        ({"step": lambda model, x: mean_output(model, x).detach()}, "the step's loss has no gradient"),
        ({"step": lambda model, x: model(x.missing)}, "the step fails on a first batch"),
        ({"step": lambda model, x: {"cost": mean_output(model, x)}}, "add the entry 'loss'"),
        ({"step": lambda model, x: {"loss": mean_output(model, x), "lr": 1}}, "'lr', which has another meaning"),
        ({"step": lambda model, x: {"loss": mean_output(model, x), f"n{len(x) > 1}": 1}}, "return the same for all"),
    ],
)
def test_a_step_that_cannot_train_is_refused(settings, message):
    with pytest.raises(OptionsError, match=message):
        train_here(None, Given(X.split(5)), Algo(**settings), linear)


class Masked(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = linear()

    def forward(self, values, mask):
        return self.layer(values) * mask


def manager_of_group(tmp_path, mask_name):
    path = str(tmp_path / "group.h5")
    with h5py.File(path, "w") as file:
        file.update({"features/values": X, f"features/{mask_name}": np.ones((16, 1)), "labels": X})
    return MPIManager(
        None, H5Data(16), Algo("sgd", lr=0.0, loss="mse"), Built(Masked), 1, [path], [copy_file(path)], output=None
    )


def test_members_of_a_group_go_to_the_parameters_of_their_names(tmp_path):
    expected = pytest.approx(F.mse_loss(linear()(X), X).item())
    assert manager_of_group(tmp_path, "mask").train()["epochs"][0]["loss"] == expected
    assert manager_of_group(tmp_path, "mask").evaluate()["val_loss"] == expected
    assert "WRONG" not in "".join(manager_of_group(tmp_path, "mask").check_data())


def test_a_group_whose_names_match_in_part_is_refused(tmp_path):
    with pytest.raises(OptionsError, match="under the wrong names"):
        manager_of_group(tmp_path, "attention").train()


@pytest.mark.parametrize(
    ("name", "labels"),
    [
        ("categorical_crossentropy", F.one_hot(IDS[:2] % 3, 3)),
        ("CrossEntropyLoss", F.one_hot(IDS[:2] % 3, 3).float()),
        ("sparse_categorical_crossentropy", IDS[:2, :3] % 3),
    ],
)
def test_a_named_loss_refuses_classes_that_may_be_on_the_last_axis(name, labels):
    with pytest.raises(OptionsError, match="cannot tell which axis"):
        check_fit(linear(), torch.ones(2, labels.shape[1], 3), labels, get_loss(name))
