"""A run that changes which parameters its model has resumes exactly, or is refused with the cause."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.model.local_state import LocalState

X = torch.randn(8, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
#: An epoch has two steps, so the model changes in the second epoch.
CHANGING_STEP = 3


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8))
        self.head = nn.Linear(8, 2)
        self.register_buffer("steps", torch.zeros((), dtype=torch.long))

    def forward(self, x):
        return self.head(self.body(x) * getattr(self, "gain", 1))


def prune_half(model):
    prune.l1_unstructured(model.body[0], "weight", 0.5)


def remove_layer(model):
    model.body[2] = nn.Identity()


def rename_layer(model):
    model.body.last = model.body.pop(2)


def add_parameter(model):
    model.gain = nn.Parameter(torch.full((8,), 2.0))


def add_frozen_parameter(model):
    model.gain = nn.Parameter(torch.full((8,), 2.0), requires_grad=False)


def add_buffer(model):
    model.register_buffer("gain", torch.full((8,), 2.0))


def replace_head(model):
    model.head = nn.Linear(8, 2)


def train(way, change, epochs, before=lambda model: None, repeats=False, **options):
    """The outputs of the trained model. With `repeats`, every later step makes the change too."""
    torch.manual_seed(0)
    model = Net()
    before(model)
    options |= {"split_batches": True, "verbose": False}

    def step(model, batch):
        model.steps += model.training
        if model.training and (model.steps == CHANGING_STEP or (repeats and model.steps > CHANGING_STEP)):
            change(model)
        return F.cross_entropy(model(batch[0]), batch[1])

    if way == "fit":
        nnlo.fit(model, (X, Y), step=step, epochs=epochs, batch=4, optimizer="sgd", lr=0.3, **options)
        return model(X)
    with nnlo.init(**options) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.3, momentum=0.5)
        model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(X, Y), 4))
        for _ in run.epochs(epochs):
            for batch in loader:
                optimizer.zero_grad()
                loss = step(model, batch)
                held = {one for group in optimizer.param_groups for one in group["params"]}
                if new := [one for one in model.parameters() if one.requires_grad and one not in held]:
                    optimizer.add_param_group({"params": new})
                run.backward(loss)
                optimizer.step()
    return model(X)


@pytest.fixture
def saved(tmp_path):
    return {"checkpoint": tmp_path, "restore": "auto"}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["loop", "fit"])
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (prune_half, "removed 'body.0.weight' and added 'body.0.weight_orig': .*prune.identity"),
        (lambda model: parametrizations.weight_norm(model.head), "added 'head.parametrizations.weight.original0'"),
        (lambda model: model.body.append(nn.Linear(8, 8)), "added 'body.3.bias', 'body.3.weight'"),
        (rename_layer, "removed 'body.2.bias', 'body.2.weight' and added 'body.last.bias'"),
        (lambda model: setattr(model, "head", nn.Linear(8, 3)), "resized 'head.bias', 'head.weight'"),
    ],
    ids=["pruned", "weight_norm", "added", "renamed", "resized"],
)
def test_what_only_the_script_can_build_is_named_when_it_is_saved_and_refused(way, change, cause, saved, monkeypatch):
    warnings = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: warnings.append(text % values))
    train(way, change, 2, **saved)
    assert sum("the checkpoints cannot be resumed" in text for text in warnings) == 1
    with pytest.raises(OptionsError, match=cause):
        train(way, change, 3, **saved)


def drop_spare(model):
    model.spare = None


@pytest.mark.sampled(2)
@pytest.mark.parametrize("epochs", [2, 3])
@pytest.mark.parametrize(("way", "is_trainable"), [("loop", False), ("fit", False), ("fit", True)])
def test_a_removed_layer_that_is_unused_may_stay_with_a_warning(way, is_trainable, epochs, saved, caplog):
    def add_spare(model):
        model.spare = nn.Linear(3, 3).requires_grad_(is_trainable)

    train(way, drop_spare, 2, add_spare, **saved)
    assert torch.equal(train(way, drop_spare, epochs, add_spare, **saved), train(way, drop_spare, epochs, add_spare))
    assert caplog.text.count("its run had removed 'spare.bias', 'spare.weight': make that change again") == 1


@pytest.mark.parametrize("way", ["loop", "fit"])
@pytest.mark.parametrize("lists_changes", [True, False])
def test_a_finished_run_that_has_pruned_opens_with_a_warning(way, lists_changes, saved, caplog, monkeypatch):
    with monkeypatch.context() as as_released:
        if not lists_changes:
            as_released.setattr(LocalState, "save", LocalState.state_dict)
        train(way, prune_half, 2, **saved)
    train(way, prune_half, 2, **saved)
    assert ("added 'body.0.weight_orig': make that change again" in caplog.text) == (lists_changes or way == "loop")


def test_a_finished_fit_names_a_removed_layer_that_the_script_keeps(saved, caplog):
    train("fit", remove_layer, 2, **saved)
    train("fit", remove_layer, 2, **saved)
    assert "its run had removed 'body.2.bias', 'body.2.weight': make that change again" in caplog.text


@pytest.mark.parametrize(("way", "epochs"), [("loop", 2), ("loop", 3), ("fit", 3)])
def test_a_removed_layer_that_the_script_keeps_is_refused(way, epochs, saved):
    train(way, remove_layer, 2, **saved)
    with pytest.raises(OptionsError, match=r"removed 'body\.2\.bias', 'body\.2\.weight': remove them in a resumed"):
        train(way, remove_layer, epochs, **saved)


def test_a_layer_that_the_optimizer_got_anew_is_refused(saved):
    train("loop", replace_head, 2, **saved)
    with pytest.raises(OptionsError, match=r"replaced 'head\.bias', 'head\.weight'"):
        train("loop", replace_head, 3, **saved)


def test_pruning_is_found_in_a_checkpoint_that_does_not_list_the_changed_parameters(saved, monkeypatch):
    with monkeypatch.context() as as_released:
        as_released.setattr(LocalState, "save", LocalState.state_dict)
        train("loop", prune_half, 2, **saved)
    with pytest.raises(OptionsError, match=r"added 'body\.0\.weight_orig': .*prune.identity"):
        train("loop", prune_half, 3, **saved)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["loop", "fit"])
@pytest.mark.parametrize(
    ("change", "script"),
    [
        (prune_half, {"before": lambda model: prune.identity(model.body[0], "weight")}),
        (remove_layer, {"repeats": True}),
        (add_parameter, {}),
        (add_frozen_parameter, {}),
        (add_buffer, {}),
    ],
)
def test_the_cures_and_late_tensors_resume_exactly(way, change, script, saved):
    train(way, change, 2, **script, **saved)
    assert torch.equal(train(way, change, 3, **script, **saved), train(way, change, 3, **script))
