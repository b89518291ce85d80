"""A training whose callback saves the optimizer's state, and the plain loop to compare that with."""

from __future__ import annotations

import copy
from functools import partial

import torch
from torch import nn
from torch.optim import SGD, Adam, NAdam

import nnlo

X = torch.randn(14, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :2].square()
EPOCHS = 3


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))


def with_groups(model):
    return Adam([{"params": model[3].parameters(), "lr": 0.1}, {"params": model[1].parameters()}])


OPTIMIZERS = {"adam": Adam, "nadam": NAdam, "momentum": partial(SGD, lr=0.1, momentum=0.9), "groups": with_groups}
HOOKS = ("on_train_batch_end", "on_test_end", "on_epoch_end", "on_train_end")


def save_in_hook(hook, given, changes_training=None, **options):
    """What `manager.optimizer.state_dict()` gives in each call of the hook; each epoch is one step."""
    saved = []

    def save(self, *_):
        saved.append(self.manager.optimizer.state_dict())

    saver = type("Saver", (nnlo.Callback,), {hook: save, "changes_training": changes_training})()
    options |= {"loss": "mse", "optimizer": given, "batch": len(X), "epochs": EPOCHS, "verbose": False}
    nnlo.fit(make_model(), (X, Y), (X, Y), callbacks=[saver], **options)
    return saved


def save_in_plain_loop(given):
    model = make_model()
    optimizer = given(model if given is with_groups else model.parameters())
    saved = []
    for _ in range(EPOCHS):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(X), Y).backward()
        optimizer.step()
        saved.append(copy.deepcopy(optimizer.state_dict()))
    return saved


def assert_same_dicts(saved, expected):
    torch.testing.assert_close([one["state"] for one in saved], [one["state"] for one in expected])
    assert [one["param_groups"] for one in saved] == [one["param_groups"] for one in expected]


def check_hook(hook, given, is_rank_zero=True, **options):
    """Assert that the hook gets the state dicts of the plain loop."""
    saved = save_in_hook(hook, given, **options)
    if is_rank_zero:
        expected = save_in_plain_loop(given)
        assert_same_dicts(saved, expected[-1:] if hook == "on_train_end" else expected)


def check_watcher(is_rank_zero=True, **options):
    """Assert that a hook for which training does not wait gets the state of its epoch, or of the next."""
    saved = save_in_hook("on_epoch_end", Adam, changes_training=False, **options)
    if is_rank_zero:
        steps = [int(one["state"][2]["step"]) for one in saved]
        assert steps[0] in (1, 2) and steps[1] in (2, 3) and steps[2] == 3
        expected = save_in_plain_loop(Adam)
        assert_same_dicts(saved, [expected[step - 1] for step in steps])
